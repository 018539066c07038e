"""Decides when a member gives up its call without the word of a leader."""

import asyncio

from p2pfl.consensus.founding import SETTLE_SECONDS
from p2pfl.node.events import WaitKind
from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.calls.grace import Grace
from p2pfl.peer_protocol.member.member import GroupMember

__all__ = ["CallWatch"]


class CallWatch:
    """The condition and the deadline for the wait of one call.

    It is the leader that ends a call for which too few members are left. But too few may be left to elect one, and then
    the member has to give the call up by itself.
    """

    def __init__(self, member: GroupMember, call: GroupCall) -> None:
        self._member = member
        self._caller = member.caller
        self._call = call
        self._clock = asyncio.get_running_loop().time
        self._grace = Grace()
        self._settled = member.began + SETTLE_SECONDS  # until then, a new process may only lack its first links

    def is_over(self) -> bool:
        """Whether the call has its outcome. One that is hopeless gets it here."""
        if self._call.outcome is not None:
            return True
        if not self._is_hopeless():
            return False
        self._caller.settle()  # an outcome in the state is better, and `give_up_call` then finds no open call
        self._caller.give_up_call()
        return True

    @property
    def kind(self) -> WaitKind:
        """The kind of the present wait. With enough sites, an endless loop waits only for data, which may take days."""
        is_endless = self._caller.history.waits_for_ever(self._call, self._member.state)
        return "quiet" if is_endless and not self._is_alone() else "other"

    def ends_wait(self, kind: WaitKind) -> bool:
        """Whether a wait of this kind is over."""
        return self.is_over() or self.kind != kind

    def deadline(self) -> float:
        """The next time at which `is_over` may change by the clock alone, which no write announces."""
        if self._clock() < self._settled:
            return min(self._grace.end, self._settled)
        return self._grace.end

    def _is_hopeless(self) -> bool:
        member = self._member
        caller = self._caller
        if caller.history.waits_for_ever(self._call, member.state):
            return False
        # A committed state that this member has yet to fetch may have the call's result.
        is_deserted = caller.departures.is_deserted and member.commits.is_current
        # The grace period must hear of every look, since it runs only while the group is deserted without a break.
        is_grace_over = self._grace.is_over(is_deserted, caller.steps.patience)
        # A call that the stored state can answer needs nobody to return, so it does not wait for that period. This is
        # how one host reads a finished run alone.
        if self._is_answered_by_state():
            if is_deserted:
                return True
            if member.has_finished and self._clock() >= self._settled and self._is_alone():
                return True
        return is_grace_over or (is_deserted and member.is_left_behind)

    def _is_answered_by_state(self) -> bool:
        history = self._caller.history
        state = self._member.state
        call = self._call
        return call.has_ended or history.is_unseen(call.id, state) or history.is_lost_for_good(call.id, state)

    def _is_alone(self) -> bool:
        member = self._member
        if self._caller.planner.awaited:
            return True
        return member.commits.consensus.lacks_quorum or len(member.ids) < self._caller.steps.members.fewest
