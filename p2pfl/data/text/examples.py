"""Reads instructions as examples of tokens, with notes on all that does not reach the model."""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from p2pfl.data.arrays.streams import Given
from p2pfl.data.limits import SizeLimit
from p2pfl.data.specs import DataSpec
from p2pfl.data.text.chat_template import ChatTemplate
from p2pfl.data.text.conversations import Chat, Columns, has_answer
from p2pfl.data.text.formats import FormerColumns, FormerRecords, FormerTemplate
from p2pfl.data.text.messages import ROLES
from p2pfl.data.text.preferences import refuse_preferences
from p2pfl.data.text.records import Record, RecordReader, Split
from p2pfl.errors import ConfigError, require
from p2pfl.text import joined

__all__ = ["Example", "ExampleReader"]

_NO_STOP = (
    "have an answer that does not teach the model to stop, as no stop token follows it (in the folder of "
    "data.tokenizer, list the next speaker's mark under eos_token_id in generation_config.json, or end each answer "
    "with eos_token in the chat template)"
)


class Example(NamedTuple):
    """A chat as the model gets it."""

    tokens: Sequence[int]  # one more than data.window at most, because the last is only a target
    answer: Sequence[bool]  # whether each token belongs to an answer
    is_cut: bool
    group: str
    for_test: bool
    place: int  # among the records of the source


class _Entry(NamedTuple):
    chat: Chat
    group: str
    place: int


class ExampleReader:
    """The examples in a file or folder, or in what a function of the user has returned.

    Notes have counts and the names of files and fields, but never a value.
    """

    def __init__(self, spec: DataSpec, given: Given | None = None) -> None:
        """Raises ConfigError for missing columns, for examples without an answer, and if there is no chat template."""
        self._spec = spec
        self._counts: Counter[str] = Counter()  # of examples, by what is to say about them
        self._unused: Counter[str] = Counter()  # by the field of a record
        self._ignored: Counter[str] = Counter()  # by what the template leaves out
        reader = FormerRecords() if "plain-chats" in spec.reading else RecordReader()
        if given is None:
            path = Path(spec.source).expanduser()
            self.name = path.stem
            self._source = str(path)
            self.parts = _of_path(reader, path)
        else:
            self.name = given.name.rpartition(":")[2]
            self._source = given.name
            self.parts = _of_given(reader, given)
        require(bool(self.parts[0]), f"{self._source} has no examples; check the file")
        self._notes = reader.notes
        self._entries = [*self._read_entries()]
        if given is None:
            SizeLimit.of(path).require_tokens(_characters(each.chat) for each in self._entries)
        template = FormerTemplate if "plain-chats" in spec.reading else ChatTemplate
        self.template = template(spec.tokenizer)

    def examples(self) -> Iterator[Example]:
        """The examples with a token to train on, in their order. Raises ConfigError if there is none."""
        window = self._spec.window
        long = lost = kept = 0
        for chat, group, place in self._entries:
            found = self.template.encode(chat, window, f"{self._source}, example {place + 1}")
            self._ignored.update(found.ignored)
            if not any(found.is_answer):
                self._counts["are left out, as each answer has weight 0 or is not in the template's text"] += 1
                continue
            is_cut = len(found.tokens) > window + 1
            long += is_cut
            if not any(found.is_answer[1 : window + 1]):
                lost += 1
                continue
            kept += 1
            if found.lacks_stop:
                self._counts[_NO_STOP] += 1
            for_test = place >= len(self.parts[0])
            yield Example(found.tokens[: window + 1], found.is_answer[: window + 1], is_cut, group, for_test, place)
        if not kept:
            raise self._nothing_to_learn(is_cut=lost > 0)
        if long:
            note = f"{long} of {kept + lost} examples are longer than data.window ({window} tokens) and are cut off"
            if lost:
                note += f"; {lost} of them lose their whole answer and are left out"
            self._notes.append(note)

    def notes(self) -> list[str]:
        """The notes for the user, once all examples are read."""
        total = sum(map(len, self.parts))
        notes = [*self._notes, *(f"{count} of {total} examples {what}" for what, count in self._counts.items())]
        lost = []
        if self._unused:
            lost.append(f"these fields are not used: {_counted(self._unused)}")
        if self._ignored:
            lost.append(f"the chat template of {self.template.name} leaves out {_counted(self._ignored)}")
        if lost:
            notes.append("; ".join(lost))
        return notes

    def _nothing_to_learn(self, *, is_cut: bool) -> ConfigError:
        if is_cut:
            late = f"all answers begin after the first {self._spec.window} tokens"
            return ConfigError(f"{self._source}: {late}; raise data.window")
        if self._ignored:
            cause = f"the chat template of {self.template.name} leaves out {_counted(self._ignored)}"
            remedy = "in data.tokenizer, name a model whose template has them"
            return ConfigError(f"{self._source} has no answer to train on, because {cause}", remedy=remedy)
        return ConfigError(f"{self._source} has no answer to train on", remedy="give some with a text and weight 1")

    def _read_entries(self) -> Iterator[_Entry]:
        spec, source = self._spec, self._source
        records = [*self.parts[0], *self.parts[1]]
        names = dict.fromkeys(name for record in records for name in record)
        read = [name for name in names if name not in spec.drop]
        columns = self._columns(records, read)
        if spec.group and spec.group not in names:
            raise ConfigError(
                f"data.group is {spec.group!r}, but {source} has no such column; it has {', '.join(names)}"
            )
        for place, record in enumerate(records):
            where = f"{source}, example {place + 1}"
            chat = columns.chat(record, place + 1)
            if chat is None:
                sentence = f"{where} has no prompt or no answer; complete it, or set data.missing to 'drop'"
                require(spec.missing == "drop", sentence)
                self._counts["have no prompt or no answer, and are left out"] += 1
                continue
            group = record.get(spec.group) if spec.group else ""
            require(group is not None, f"{where} has no {spec.group}, which data.group names; fill it in")
            self._count(chat)
            yield _Entry(chat, str(group), place)

    def _columns(self, records: list[Record], read: list[str]) -> Columns:
        if "plain-chats" in self._spec.reading:
            return FormerColumns(self._source, read)
        refuse_preferences(self._source, records, read)
        columns = Columns(self._source, read)
        if not self._spec.is_apart:  # under DP-SGD, no record may change another
            self._notes += columns.compare_answers(records)
        return columns

    def _count(self, chat: Chat) -> None:
        self._unused.update(name or "one without a name" for name in chat.unused if not self._is_group(name))
        if any(each["role"] == "assistant" and not has_answer(each) for each in chat.messages):
            self._counts["have an empty answer, which is not trained on"] += 1
        if any(each["role"] not in ROLES for each in chat.messages):
            self._counts[f"have a role other than {joined(ROLES)}, which is not trained on"] += 1
        if chat.messages[-1]["role"] != "assistant":
            self._counts["have messages after their last answer, which are left out"] += 1

    def _is_group(self, field: str) -> bool:
        return bool(field) and field == self._spec.group.strip().lower()


def _counted(counts: Counter[str]) -> str:
    return joined([f"{name} (in {count})" for name, count in sorted(counts.items())], 40)


def _characters(chat: Chat) -> int:
    in_messages = sum(len(str(value)) for message in chat.messages for value in message.values())
    return in_messages + len(str(chat.tools))


def _of_given(reader: RecordReader, given: Given) -> Split:
    try:
        return reader.take(given.name, given.value)
    except ConfigError:
        raise
    except Exception as error:  # the user's own code may still run
        raise ConfigError(f"{given.name} cannot be read: {given.describe(error)}") from error


def _of_path(reader: RecordReader, path: Path) -> Split:
    """The records of a file or folder. A .txt file without instructions gets the advice for plain text."""
    require(path.exists(), f"data.source: there is no file or folder {path}; the path is relative to {Path.cwd()}")
    if path.suffix.lower() != ".txt":
        return reader.read(path)
    try:
        parts = reader.read(path)
        Columns(str(path), parts[0][0] if parts[0] else ())
    except ConfigError as error:
        raise ConfigError(
            f"with data.tokenizer, data.source is read as a table of instructions ({error.problem}); "
            'if it is plain text, save it in a .jsonl file with a line {"text": "..."} for each passage, and set '
            "data.text to 'text'"
        ) from error
    return parts
