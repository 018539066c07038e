"""Migrates the states of a course's roles.

Peers sign the state of an elected server, and only its role knows what a missing part stands for. So most of these
converters are called by the `resume` of their role, and leave the file as it is.
"""

from collections.abc import Collection, Container, Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from p2pfl.errors import JournalError
from p2pfl.formats.draft import Draft

if TYPE_CHECKING:
    from p2pfl.journal.state import State

__all__ = [
    "STEPS", "contributor_record", "first_sum_bases", "left_out_record", "mixture_weights", "was_given_unnamed",
]  # fmt: skip

_ROWS = "kept-rows.safetensors"
_ROW_COUNT = "kept-row-count.safetensors"
_MOST_COUNT_BYTES = 1024  # a count takes about 200; the hashes of a table can take gigabytes, and need not be read


def _rename_row_count(draft: Draft) -> None:
    """Up to format 7, a node of gossip kept its number of rows under the name that the hashes of its rows have."""
    try:
        if (draft.path / _ROW_COUNT).exists() or (draft.path / _ROWS).stat().st_size > _MOST_COUNT_BYTES:
            return
        from p2pfl.journal.state import parse  # noqa: PLC0415 - loads numpy, which most readers do not need

        state, _ = parse(draft.read(_ROWS))
    except OSError, JournalError:  # there is none, or its reader reports the damage
        return
    if "rows" in state:
        draft.rename(_ROWS, _ROW_COUNT)


def contributor_record(stored: State, first: State, seats: Collection[int], rounds: int) -> State:
    """The record of the clients in a server's summed state, such as the control of SCAFFOLD, after so many rounds.

    The first formats have none. Their sum has the last update of each of the `seats`. `first`: a new record.
    """
    if stored:
        return stored
    counted = " ".join(f"{seat}:{rounds - 1}" for seat in seats)
    return {**first, "counted": counted}


def left_out_record(state: Mapping[str, object], name: str, rounds: int) -> str:
    """The JSON of the seats that a node of masked gossip leaves out of its sums, after so many rounds.

    The first formats have none. Their nodes have left nobody out, and may have added to a sum in their last round.
    """
    if name in state:
        return str(state[name])
    return msgspec.json.encode({"last": rounds - 1}).decode()


def mixture_weights(stored: Any) -> Any:
    """The tensor of a FedEM client's weights. The first formats had no lower bound for them, and so may hold NaN."""
    if stored.isfinite().all():
        return stored
    return stored.new_full(stored.shape, 1 / len(stored))


def first_sum_bases(basis: str, model: str) -> tuple[str, ...]:
    """The names under which a client may have recorded that it has revealed the first sum of a round.

    Up to format 8, a script's site recorded the model, as other clients do, and not its own basis.
    """
    return basis, model


def was_given_unnamed(given: Container[str], round: int, digest: str) -> bool:
    """Whether a client's pledges have this update in the way of format 4, which does not name its model."""
    return f"{round}/{digest}" in given


STEPS = (_rename_row_count,)
