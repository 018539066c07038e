"""Decides when a sum is lost, and among whom a pooled call is then made again.

A leader may have unmasked a sum that it calls lost. A second sum of the same values among other members would show it
the values by which the two differ. Among exactly the same members, it shows nothing new. So each member saves the
members of the sum with its pledge, and adds the value of that call only among these, also after a restart.

The leader hears of these promises in the reports. If it cannot keep one, it commits that the call is given up. So all
members raise SumLost at the same call, also one that is cut off.
"""

import hashlib
from collections.abc import Collection
from dataclasses import replace

import msgspec

from p2pfl.errors import AggregationAborted, InvalidTree, P2pflError, SumOverflow
from p2pfl.node.node import Node
from p2pfl.node.spread.grid import numbers_in, runs_of
from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.history import CallHistory, Outcome
from p2pfl.peer_protocol.calls.refusals import lost_step
from p2pfl.peer_protocol.calls.results import MAX_REASON, GroupState, LostSum
from p2pfl.peer_protocol.calls.step_members import GroupStep, StepMembers, report_again
from p2pfl.sums.masked.pledges import Pledges, Promise
from p2pfl.sums.secagg import digest_of
from p2pfl.text import plain

__all__ = ["CallPromises", "LostSums", "is_promised_to", "promise_name"]

_KEPT = 16  # each crash leaves at most one behind
_RENAME = "; if a restart makes this call again, it needs the same sites, or another name in name="


class CallPromises:
    """A member's side: it knows among whom its values are masked, and what a lost sum means for its call."""

    def __init__(self, pledges: Pledges, history: CallHistory) -> None:
        self._pledges = pledges
        self._history = history
        self._saved = pledges.promises

    def make(self, call: GroupCall, step: int, members: Collection[str], seats: Collection[int]) -> None:
        """Note the members of a sum that a value enters. Raises AggregationAborted if it is bound to others."""
        if call.promise is not None:
            if not is_promised_to(call, members):
                raise AggregationAborted("this site has given that value to a lost sum of other sites")
        elif call.promise_name and not call.is_closed:
            assert call.given_at is not None, "its value is in a session"
            self._saved[call.promise_name] = Promise(step, call.given_at, digest_of(members).hex(), runs_of(seats))
            for name in [*self._saved][:-_KEPT]:
                del self._saved[name]

    def bind(self, call: GroupCall, state: GroupState) -> None:
        """Give a call its promise, if the group is past the step of that without a result of the call.

        Within one step, the attempts may have different members, since only one of them can be revealed.
        """
        promise = self._saved.get(call.promise_name)
        if promise is None or promise.step >= state.sums:
            return
        result = state.results.get(call.id.key)
        # A start has the key of its means, and a leader can make one up.
        if result is None or result.call.is_start or result.version <= promise.version:
            call.promise = promise

    def release(self, call: GroupCall) -> None:
        """Forget the promise of a call that its script has left. The next one of that name has a new value."""
        self._saved.pop(call.promise_name, None)

    def loss(self, call: GroupCall, state: GroupState) -> Outcome | None:
        """The end of a call whose value can enter no further sum, since a leader may have unmasked one with it."""
        loss = state.loss_of(call.sessions)  # the group has committed that the sum is lost, and why
        if loss is not None and loss.is_invalid:
            return InvalidTree(plain(loss.reason))
        if (reason := _reason_to_give_up(call, state)) is not None:
            return lost_step(state.step, plain(reason), _RENAME)
        if not self.is_lost(call, state):
            return None
        if loss is not None and not call.id.is_pooling:
            return lost_step(state.step, plain(loss.reason))
        # If the others have made the call since, their result serves.
        result = state.results.get(call.id.key)
        if result is not None and call.given_at is not None and result.version > call.given_at:
            return self._history.stored(call, state)
        if call.id.is_pooling:  # `GroupCaller.settle` offers it again
            return None
        return lost_step(state.step, "sites that are missing may have unmasked it")

    def is_lost(self, call: GroupCall, state: GroupState) -> bool:
        """Whether the group is past a step whose sum may have been revealed with this call's value."""
        if state.loss_of(call.sessions) is not None:
            return True
        # The value is spent as soon as this member helps to reveal its sum. But while that step is the group's next
        # one, this leader or the next can still commit its result.
        is_being_revealed = self._pledges.revealed_step == state.sums
        return call.given_at is not None and not is_being_revealed and self._pledges.is_spent(call.basis, state.sums)


class LostSums:
    """The leader's side: it commits sums as lost, and repeats a call only among the promised members."""

    def __init__(self, node: Node, commits: Commits, members: StepMembers) -> None:
        self._node = node
        self._commits = commits
        self._members = members
        self._unfinished = -1  # the `GroupState.sums` of the last revealed sum that was left to a later attempt

    @property
    def is_reveal_held_up(self) -> bool:
        """Whether a revealed sum could not be finished, and the run waits for a site that may still have its shares."""
        return self._unfinished == self._commits.state.sums and self._members.lacks_needed_site

    def as_promised(self, step: GroupStep) -> GroupStep | None:
        """The step among exactly the members of its call's lost sum, if there is one; None if it lacks any of them."""
        reports = self._members.reports
        promises = {frozenset(numbers_in(reports[peer.id].promised)) for peer in step.calls} - {frozenset()}
        if not promises:
            return step
        seat_of = self._members.seat_of
        calls = {peer: ticket for peer, ticket in step.calls.items() if all(seat_of(peer) in p for p in promises)}
        if promises != {frozenset(map(seat_of, calls))}:
            return None
        return replace(step, calls=calls, is_repeated=True)

    async def give_up(self, step: GroupStep, nonce: str, error: P2pflError, *, is_final: bool = False) -> None:
        """Commit the session of a step as lost, unless a later attempt may still finish it.

        `is_final`: whether the answers are at fault, and no absence. The same members would only fail again.
        """
        loss = LostSum(nonce, step.call, str(error)[:MAX_REASON], isinstance(error, SumOverflow))
        if is_final or loss.is_invalid:
            await self.lose(replace(loss, given_up_at=self._commits.state.version))
            return
        # A member whose link has broken still has its shares. The wait for one that the run needs costs no more time.
        if not (self._members.has_new_link or self._members.lacks_needed_site):
            await self.lose(loss)
            return
        self._unfinished = self._commits.state.sums
        # Only new reports name the revealed session. Without them, the next pass would begin another one.
        await self._members.dismiss(dict.fromkeys(step.calls, report_again()))

    async def lose(self, loss: LostSum) -> None:
        """Commit a sum without a result. Raises Deposed and JournalError."""
        await self._commits.propose(self._node, self._commits.state.losing(loss))


def promise_name(call: GroupCall, state: GroupState) -> str:
    """The name that a pooled call has again after a restart, whichever types and bits it then has."""
    # After a lost mean, the round's later calls are made once with the old global model, and once with the new one.
    common = state.common(call.id.position.stage)
    rounds = 0 if common is None else common.rounds
    facts = msgspec.json.encode([call.widened.key, call.id.position, rounds])
    return hashlib.blake2b(facts, digest_size=8).hexdigest()


def is_promised_to(call: GroupCall, members: Collection[str]) -> bool:
    """Whether a call is bound to exactly these members."""
    return call.promise is not None and call.promise.members == digest_of(members).hex()


def _reason_to_give_up(call: GroupCall, state: GroupState) -> str | None:
    """The leader's words, if it has given up a bound call since that was made."""
    if call.promise is None:
        return None
    alike = (loss for loss in state.lost if loss.call is not None and loss.call.key == call.id.key)
    final = (loss for loss in alike if loss.given_up_at is not None and loss.given_up_at >= call.opened_at)
    return next((loss.reason for loss in final), None)
