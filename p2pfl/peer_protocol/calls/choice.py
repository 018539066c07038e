"""The leader's rules for members that make different calls. There is no I/O here.

Members that *follow* have had the newest result, so their call is the group's next one. The others have started late or
fallen behind. They get stored results until their program reaches that call.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property

from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.calls.identity import NO_ROUND, CallId
from p2pfl.peer_protocol.calls.results import GroupState
from p2pfl.peer_protocol.calls.step_messages import CallStatus, Phase, ReportStatus
from p2pfl.sums.trees.digits import MOST_MEMBERS

__all__ = ["CallChoice", "LoopEntry", "can_sum", "overtaken"]

Reports = Mapping[Peer, ReportStatus]
"""The reports for the present state, in the order of the seats."""
_NOBODY: frozenset[str] = frozenset()


def overtaken(reports: Reports) -> list[Peer]:
    """The members whose calls have a stored result, and lie behind a member that follows."""
    statuses = {peer: report.status for peer, report in reports.items()}
    front = max((status.position for status in statuses.values() if status.follows), default=None)
    if front is None:  # as after a restart of all, when no member's position shows where the group is
        return []
    return [peer for peer, each in statuses.items() if each.is_unseen and each.position < front]


def can_sum(wishes: Iterable[int]) -> bool:
    """Whether some members can make a sum, if each accepts only one with so many members.

    >>> can_sum([3, 3, 3, 9]), can_sum([3, 3, 4])
    (True, False)
    """
    # If any members can make a sum of some size, then so can as many of those with the smallest wishes.
    return any(wish <= count for count, wish in enumerate(sorted(wishes), 1))


@dataclass(frozen=True)
class CallChoice:
    """Chooses the next step among the open calls of one stage."""

    calls: Reports
    """The reports of the members whose open calls have a tree."""
    state: GroupState
    fewest: int
    """The members that any step needs; 1 without masks."""
    needs_all: bool = False
    """Whether the members that are ready have turned out to be too few."""
    accepted: Callable[[Collection[str]], Collection[str]] = frozenset
    """Gives those of some ids that the rule on absences allows in one sum; see `MemberPlan.members`."""

    @cached_property
    def _callers(self) -> dict[CallId, dict[Peer, ReportStatus]]:
        """The members that make each call."""
        callers: dict[CallId, dict[Peer, ReportStatus]] = {}
        for peer, report in self.calls.items():
            if report.status.call is not None:
                callers.setdefault(report.status.call, {})[peer] = report
        return callers

    @cached_property
    def call(self) -> CallId:
        """The group's next call. Among calls with the same support, the one with the lowest seat wins."""
        return max(self._callers, key=self._support)

    def _support(self, call: CallId) -> tuple[int, ...]:
        """The rank of a call in the choice. Each entry only breaks a tie of those before it.

        Followers count first, so that no number of latecomers can take the group back to an earlier call.
        """
        statuses = [report.status for report in self._callers[call].values()]
        followers = sum(status.follows for status in statuses)
        is_possible = not call.is_start and bool(self._willing(call, ("ready", "unsure")))
        is_ready = any(status.phase == "ready" for status in statuses)
        return followers, is_possible, is_ready, len(statuses), call.key in self.state.results

    @property
    def callers(self) -> Reports:
        """The members that make the next call."""
        return self._callers[self.call]

    @property
    def meanings(self) -> dict[str, str]:
        """The meanings for the terms of a new loop.

        One that the loop's callers do not name is taken from other members, so that these are compared too.
        """
        found: dict[str, str] = {}
        # Later entries replace earlier ones, so the chosen call comes last.
        for call in sorted(self._callers, key=lambda call: (call == self.call, self._support(call))):
            terms = next(iter(self._callers[call].values())).terms
            if terms is not None and call.layout == self.call.layout:
                found |= terms.meanings
        return found

    @property
    def mistaken(self) -> list[Peer]:
        """The members that make another call in place of the next one, and not one of their program's other calls."""
        others = [call for call in self._callers if call != self.call and call.position == self.call.position]
        return [peer for call in others if self._is_mistaken(call) for peer in self._callers[call]]

    def _is_mistaken(self, call: CallId) -> bool:
        """Whether another call at the position of the next one shows that its member's program differs."""
        if call.operation == "buffers":  # a latecomer gets the start that follows the others' mean
            return self.call.operation != "rounds"
        if call.is_start and self.call.is_start and (call.operation == "rounds" or call.scope == self.call.scope):
            return False  # the committed start tells its member what differs
        # The same mean with other bits has the same key, so the last rule would take it for a call of the program.
        if call.key == self.call.key and call.is_mean and self.call.is_mean and call.bits != self.call.bits:
            return True
        # Within a round, a position has only one call. Outside of rounds, all calls of a stage have the same position,
        # and one with a stored result is known to be part of the program.
        return call.is_in_round or call.is_start or call.key not in self.state.results

    def contributors(self, avoided: frozenset[str] | set[str]) -> list[Peer]:
        """The members of the next step; none if they are too few. `avoided`: the ids of those to do without."""
        if self.needs_all:
            return self._willing(self.call, ("ready", "unsure"))
        # The first of four selections that gives a sum is taken. Unsure values come last, since they may be wrong for
        # this call, whereas an avoided member has only failed before.
        for phases in (("ready",), ("ready", "unsure")):
            for excluded in (avoided, _NOBODY):
                chosen = self._willing(self.call, phases, excluded)
                if chosen:
                    return chosen
        return []

    def _willing(
        self, call: CallId, phases: tuple[Phase, ...], avoided: frozenset[str] | set[str] = _NOBODY
    ) -> list[Peer]:
        """As many members as accept a sum of that size, by seat.

        A start takes the lowest seat, unless another has given its weights to an earlier leader. With masks, members
        refuse to show a second set of first weights; see `CallAdder._claim_start`.
        """
        reports = self._callers[call]
        able = [peer for peer, report in reports.items() if report.status.phase in phases and peer.id not in avoided]
        if call.is_start:
            return sorted(able, key=lambda peer: not reports[peer].status.has_given)[:1]
        if self.fewest == 1:
            return able
        willing = sorted(able, key=lambda peer: reports[peer].fewest)
        while willing:
            accepted = self.accepted([peer.id for peer in willing])
            if len(accepted) < len(willing):
                willing = [peer for peer in willing if peer.id in accepted]
            elif len(willing) > MOST_MEMBERS or max(reports[willing[-1]].fewest, self.fewest) > len(willing):
                willing.pop()  # it asks for the largest sum
            else:
                break
        return [peer for peer in able if peer in willing]

    @property
    def on_their_way(self) -> list[Peer]:
        """The members that repeat a call that the others have passed. Once it ends, they can reach the next one."""
        return [peer for peer, report in self.calls.items() if self._is_passed(report.status)]

    def _is_passed(self, status: CallStatus) -> bool:
        """Whether a member's call is an `average` or a `sum` that lies before the group's next call."""
        call = status.call
        if call is None or call == self.call or call.operation not in ("average", "sum"):
            return False
        if call.is_in_round:
            return call.position < self.call.position
        # Outside of rounds, positions do not order the calls, so only a result that the member has missed shows it.
        return status.is_unseen and not status.follows

    @property
    def out_of_step(self) -> list[Peer]:
        """The members that must go on in their program before a step can be made."""
        statuses = {peer: report.status for peer, report in self.calls.items()}
        front = max(status.position for status in statuses.values())
        return [peer for peer, each in statuses.items() if each.position < front or self._must_go_on(each)]

    def _must_go_on(self, status: CallStatus) -> bool:
        """Whether a call must end for the sake of the next step, although no member is at a later position."""
        if status.phase == "stale":  # its value can enter no sum, but the member's next one may
            return True
        if status.call is None or status.call.is_in_round or status.call.is_start or status.call == self.call:
            return False
        are_split = len(self.calls) >= self.fewest  # as after a cancelled call; otherwise somebody is missing
        return status.is_unseen or not status.follows or are_split


@dataclass(frozen=True)
class LoopEntry:
    """Finds the round for members that enter a loop, or have fallen behind in it."""

    statuses: list[CallStatus]
    """The statuses of all members that have a say; see `StepLeader._heeded`."""
    stage: int
    rounds: int
    """The number of the loop's rounds whose means are committed."""

    @cached_property
    def _inside(self) -> list[CallStatus]:
        """The statuses of the members that are in a round of this loop, and stay."""
        inside = (each for each in self.statuses if each.position.stage == self.stage)
        return [each for each in inside if each.position.round != NO_ROUND and each.phase != "leaving"]

    @property
    def is_last_round_open(self) -> bool:
        """Whether the others are still in the round whose mean is committed. They may need the newcomer in it."""
        rounds = {status.position.round for status in self._inside}
        return self.rounds - 1 in rounds and self.rounds not in rounds

    @property
    def is_undecided(self) -> bool:
        """Whether a member has left the loop before its restart, and others have yet to say whether they have too."""
        if self._inside or not any(each.has_ended for each in self.statuses):
            return False
        # A member tells whether it has left the loop only when it asks for its round. If it counted as one that goes on
        # before that, a run that had stopped early would make another round.
        is_any_entering = any(each.position.stage == self.stage and not each.is_joining for each in self.statuses)
        earlier = (each for each in self.statuses if each.position.stage < self.stage)
        return is_any_entering or any(each.phase not in ("away", "leaving") for each in earlier)

    @property
    def is_over(self) -> bool:
        """Whether the loop has ended. After a restart of all, it has if most had left it, and none wanted to go on."""
        if self.is_undecided:
            return False
        # Members that follow set the course. One inside counts first, since another may have left the loop alone.
        if any(each.follows for each in self._inside):
            return False
        beyond = [each for each in self.statuses if each.position.stage > self.stage]
        if any(each.follows for each in beyond):
            return True
        # Without a follower, the majority decides. A member that has abandoned the loop did not want it to end.
        here = [each for each in self.statuses if each.position.stage == self.stage]
        ended = len(beyond) + sum(each.has_ended for each in here)
        return 2 * ended > len(beyond) + len(here) and not any(each.has_abandoned for each in here)
