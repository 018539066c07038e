"""Tells a member's user that a mean was made without it, as soon as the member learns of that mean."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from p2pfl.group.calls.results import GroupState
from p2pfl.node.events import Trouble

__all__ = ["MeanMissed", "MissReason", "MissWatch"]

MissReason = Literal["late", "cut off", "not running", "catching up", "cancelled", "policy", "spent", "failed"]

_PATIENCE = "pass patience=SECONDS to Group"
_WORDS: dict[MissReason, str] = {
    "late": "its script took far longer than the others expected; they learn its pace from its next call, and to make "
    f"them wait from the start, {_PATIENCE}",
    "cut off": "it lost its link to the leader; check its network and that nothing blocks its event loop, and to make "
    f"the others wait, {_PATIENCE}",
    "not running": f"it was not running, or still starting; to make the others wait for a restart, {_PATIENCE}",
    "catching up": f"it was still catching up with the group; to make the others wait for that, {_PATIENCE}",
    "cancelled": "its script has cancelled the call; give the call a longer timeout",
    "policy": "its policy asks for a sum of more members; start more members, or lower min_cohort in the policy",
    "spent": "the same update was in a sum that was lost, and must not enter another; the next one counts again",
    "failed": "it has failed or not answered within the sum; the leader's log names the cause",
}


@dataclass(frozen=True, slots=True)
class MeanMissed(Trouble):
    """The group has gone on without this member. The misses that follow directly are not reported again."""

    missed: str
    """Such as "the mean of round 3"."""
    reason: MissReason

    def __str__(self) -> str:
        return f"WARNING: this member is not in {self.missed}, because {_WORDS[self.reason]}"


class MissWatch:
    """Compares each tally with the one before."""

    def __init__(self, own_id: str) -> None:
        self._own_id = own_id
        self._before: tuple[int, int, int] | None = None  # the tally's stage and total, and this member's count
        self._is_told = False  # since this member was last counted

    def look(self, state: GroupState, reason: MissReason | None, *, is_watching: bool) -> MeanMissed | None:
        """The news in a state, if any.

        `reason`: why this member would be missing; None if it means to be. `is_watching`: whether its open call has no
        weight, which explains one miss.
        """
        if (tally := state.tally) is None:
            return None
        own = tally.count_of(self._own_id)
        before = self._before
        self._before = tally.stage, tally.total, own
        if before is None:
            return None
        total_before, own_before = before[1:] if before[0] == tally.stage else (0, 0)
        if own > own_before:
            self._is_told = False
        missed = (tally.total - total_before) - (own - own_before) - is_watching
        if missed <= 0 or reason is None or self._is_told:
            return None
        self._is_told = True
        return MeanMissed(_latest(state, tally.stage, missed), reason)


def _latest(state: GroupState, stage: int, count: int) -> str:
    """Words for the last means of a loop, or else for the last steps."""
    if (common := state.common(stage)) is None:
        return f"step {state.step}" if count == 1 else f"steps {state.step - count + 1} to {state.step}"
    last = common.rounds - 1
    return f"the mean of round {last}" if count == 1 else f"the means of rounds {last - count + 1} to {last}"
