"""Recognizes files of preferences. Read as chats, they would teach bad answers, or leave out the good ones."""

from collections.abc import Collection, Sequence

from p2pfl.data.text.conversations import ANSWERS, CHATS
from p2pfl.data.text.messages import message_of
from p2pfl.data.text.records import Record
from p2pfl.data.text.values import is_empty, parsed
from p2pfl.errors import ConfigError

__all__ = ["refuse_preferences"]

_PREFERRED = ("chosen", "preferred_output")  # of TRL and LLaMA-Factory; of OpenAI
_RATED = (*CHATS, "response", "output")
_BAD = {"false", "0", "0.0"}
_GOOD = {"true", "1", "1.0"}


def refuse_preferences(source: str, records: Sequence[Record], names: Collection[str]) -> None:
    """Raise ConfigError for a file that is meant for DPO or KTO. `names`: the columns that are read."""
    columns = {str(name).strip().lower(): name for name in names}
    for name in (columns[key] for key in _PREFERRED if key in columns):
        for number, record in enumerate(records, 1):
            where = f"{source}, example {number}"
            if not is_empty(record.get(name)) and not _ends_with_answer(record, columns, where):
                raise ConfigError(
                    f"{where} has a preference in {name}, as for DPO, but p2pfl only does supervised tuning",
                    remedy="to learn the preferred answers, save each as the last message of a column messages",
                )
    for key in sorted(columns.keys() & {"kto_tag", "label"}):
        name = columns[key]
        ratings = {str(record[name]).strip().lower() for record in records if not is_empty(record.get(name))}
        # Many files have a class in `label`. It rates the answer only in forms like those of TRL and LLaMA-Factory.
        is_rating = key == "kto_tag" or "completion" in columns or ("false" in ratings and columns.keys() & _RATED)
        if is_rating and ratings & _BAD and ratings <= _BAD | _GOOD:
            raise ConfigError(
                f"{source} marks answers as bad in {name}, as for KTO, but p2pfl would train the model to give them",
                remedy="rename the column if it is a class; if it rates the answers, remove the bad examples",
            )


def _ends_with_answer(record: Record, columns: dict[str, str], where: str) -> bool:
    """Some files, such as UltraFeedback, have a whole chat for supervised tuning beside each preference."""
    for key in CHATS:
        if key in columns and isinstance(messages := parsed(record.get(columns[key])), list) and messages:
            return bool(message_of(messages[-1], where)["role"] == "assistant")
    return any(not is_empty(record.get(columns[key])) for key in ANSWERS if key in columns)
