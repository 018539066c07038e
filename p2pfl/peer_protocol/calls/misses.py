"""Tells a member's user that a mean was made without it, as soon as the member learns of that mean."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.calls.own_pace import WorkTimer
from p2pfl.peer_protocol.calls.results import GroupState, StepResult
from p2pfl.peer_protocol.calls.tally import MeanTally
from p2pfl.sums.absences.exchange import exchange_of

if TYPE_CHECKING:  # A site with a server loads no votes.
    from p2pfl.peer_protocol.calls.commits import Commits

__all__ = ["MeanMissed", "MissReason", "MissWatch", "ScriptStanding", "last_means"]

MissReason = Literal[
    "late", "cut off", "not running", "catching up", "cancelled", "policy", "absence", "spent", "failed"
]
ScriptStanding = Literal["starting", "joining", "taking part", "staying out"]
"""A script that is `staying out` knows it: it has left the loop, or its last call has raised an error."""

_PATIENCE = "pass patience=SECONDS to Group"
_WORDS: dict[MissReason, str] = {
    "late": "its script took far longer than the others expected. They adapt to its speed after its next call. To "
    f"make them wait from the start, {_PATIENCE}",
    "cut off": "it lost its link to the others. Check its network, and that nothing blocks its event loop. To make "
    f"the others wait, {_PATIENCE}",
    "not running": f"it was not running, or still starting; to make the others wait for a restart, {_PATIENCE}",
    "catching up": f"it was still catching up with the group; to make the others wait for that, {_PATIENCE}",
    "cancelled": "its script has cancelled the call; give the call a longer timeout",
    "policy": "its policy asks for a sum of more sites; start more sites, or lower min_cohort in the policy",
    "absence": "it adds to no sum that would show a site without that site's consent. The others have left a site "
    "out, or admitted one; to rejoin, run the same `p2pfl leave-out` here",
    "spent": "its update was in a masked sum that failed, and a second sum could reveal it. Its next update counts",
    "failed": "it failed or stopped answering during the aggregation. The leader's log names the cause",
}


@dataclass(frozen=True, slots=True)
class MeanMissed(Trouble):
    """The group has gone on without this member. The misses that follow directly are not reported again."""

    missed: str
    """Such as "the mean of round 3"."""
    reason: MissReason

    def __str__(self) -> str:
        return f"WARNING: the group computed {self.missed} without this site, because {_WORDS[self.reason]}"


class MissWatch:
    """Compares each tally with the one before, and finds the reason for a miss."""

    def __init__(self, node: Node, commits: Commits, timer: WorkTimer, fewest: int) -> None:
        """`fewest`: the members of the smallest sum that this member's policy accepts."""
        self._node = node
        self._commits = commits
        self._timer = timer
        self._fewest = fewest
        self._tally: MeanTally | None = None  # at the last look, like the next one
        self._links: dict[Peer, object] = {}
        self._is_told = False  # since this member was last counted
        self._setback: MissReason = "catching up"  # the event that has put it behind since then
        self._has_had_weight = False  # in any mean
        self._is_spectator = False  # whether its last call had no weight, and neither had any mean
        self._has_loop = False  # whether its script has begun one
        self._is_endless = False
        self._held: MeanMissed | None = None  # a newcomer's first miss, until the script shows which loop it has

    def note_call(self, call: GroupCall, *, is_endless: bool) -> None:
        """`is_endless`: see CallHistory."""
        self._is_endless = is_endless
        self._has_loop |= call.id.position.is_in_loop
        if self._held is not None and self._has_loop:
            self._tell(self._held)
        self._has_had_weight |= call.id.is_mean and call.id.is_step and not call.is_watching
        self._is_spectator = call.is_watching and not self._has_had_weight

    def note_end(self, call: GroupCall) -> None:
        if call.outcome is None:
            self._setback = "cancelled"
        elif isinstance(call.outcome, StepResult) and call.is_in(call.outcome, self._node.seat):
            self._setback = "catching up"

    def look(self, standing: ScriptStanding, call: GroupCall | None) -> None:
        """Warn if a new state was made without this member. `call`: its open one."""
        state = self._commits.state
        reason = None if standing == "staying out" or self._is_spectator else self._reason(standing, call)
        if reason in ("cut off", "late"):
            self._setback = reason
        if self._tally is not None:
            missed = self._count_misses(self._tally, state.tally)
            if call is not None and call.is_watching:  # that explains one miss
                missed -= 1
            self._is_told |= missed > 0 and self._is_newcomer and reason != "policy"
            if missed > 0 and reason is not None and not self._is_told:
                self._is_told = True
                miss = MeanMissed(_latest(state, state.tally.stage, missed), reason)
                if state.has_loops and not (self._has_loop or state.tally.count_of(self._node.id)):
                    self._held = miss
                else:
                    self._tell(miss)
        self._tally = state.tally
        self._links = {peer: peer.active for peer in self._commits.consensus.members()}

    def _tell(self, miss: MeanMissed) -> None:
        self._held = None
        # An endless loop rightly goes on while a site starts.
        if not (self._is_endless and miss.reason in ("not running", "catching up")):
            self._node.emit(miss)

    @property
    def _is_newcomer(self) -> bool:
        """Whether this member has been in no masked sum, and can enter none. NewcomerWaits tells it that."""
        exchange = exchange_of(self._node)
        return exchange is not None and not (exchange.rule.stance.founders or exchange.rule.has_consented)

    def _count_misses(self, before: MeanTally, tally: MeanTally) -> int:
        if before.stage != tally.stage:
            before = MeanTally()
        counted = tally.count_of(self._node.id) - before.count_of(self._node.id)
        if counted > 0:
            self._is_told = False
        return tally.total - before.total - counted

    def _reason(self, standing: ScriptStanding, call: GroupCall | None) -> MissReason:
        """The reason, in case the newest sum lacks this member."""
        newest = self._commits.state.newest
        if standing == "starting":
            return "not running"
        if self._commits.is_masked and newest is not None and self._fewest > len(newest.seats) + 1:
            return "policy"
        exchange = exchange_of(self._node)
        if exchange and newest and exchange.rule.objection({self._node.id, *self._commits.ids_in(newest)}):
            return "absence"
        if self._was_cut_off:
            return "cut off"
        if standing == "joining":
            return "catching up"
        if call is not None and call.is_used:
            return "spent"
        if call is not None and call.given_at is not None:
            return "failed"
        return "late" if self._timer.is_overdue(is_calling=call is not None) else self._setback

    @property
    def _was_cut_off(self) -> bool:
        """Whether the link to the present leader has ended since the last look."""
        consensus = self._commits.consensus
        if consensus.leads:
            return False
        leader = None if consensus.leadership is None else self._node.at(consensus.leadership.seat)
        return leader is None or self._links.get(leader, leader.active) is not leader.active


def _latest(state: GroupState, stage: int, count: int) -> str:
    """Words for the last means of a loop, or else for the last steps."""
    if (common := state.common(stage)) is None:
        return f"step {state.step}" if count == 1 else f"steps {state.step - count + 1} to {state.step}"
    return last_means(common.rounds, count)


def last_means(last: int, count: int) -> str:
    """Words for so many means, up to that of the round `last`, which counts from 1."""
    return f"the mean of round {last}" if count == 1 else f"the means of rounds {last - count + 1} to {last}"
