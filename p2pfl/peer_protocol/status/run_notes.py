"""The notes for a script that finds its run further on than its user may expect."""

from p2pfl.bounds import ENDLESS
from p2pfl.node.events import Note

__all__ = ["finished_note", "joined_note"]

_NEW_RUN = "another name in --run to begin a new run"


def joined_note(run: str, point: str) -> Note:
    """For a new member, or one that had left in order, that gets earlier results. `point`: such as "step 3"."""
    return Note(f"{run} was at {point} already when this site joined, so it gets those results; pass {_NEW_RUN}")


def finished_note(run: str, rounds: int, count: int, *, is_in_place: bool, can_grow: bool) -> Note:
    """For a loop that was over before this site had run a round. `is_in_place`: whether the user's model was loaded."""
    model = "its model is loaded" if is_in_place else "its model is in `rounds.state`, not in your pytree"
    can_grow = can_grow and count != ENDLESS
    cure = f"pass a count above {count} to train further, or {_NEW_RUN}" if can_grow else f"pass {_NEW_RUN}"
    if rounds >= count or not can_grow:
        return Note(f"{run} has finished after {rounds} rounds, so the loop is skipped and {model}; {cure}")
    return Note(
        f"{run} was stopped after {rounds} of {count} rounds as far as this host knows, so the loop is skipped and "
        f"{model}. If other hosts ran more rounds, start them too; otherwise {cure}"
    )
