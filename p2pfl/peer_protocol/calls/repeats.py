"""Decides among whom a pooled call is made again after its sum was lost. There is no I/O here.

A leader may have unmasked a sum that it calls lost. A second sum of the same values among other members would show it
the values by which the two differ. Among exactly the same members, it shows nothing new. So each member saves the
members of the sum with its pledge, and adds the value of that call only among these, also after a restart.

The leader hears of these promises in the reports. If it cannot keep one, it commits that the call is given up. So all
members raise SumLost at the same call, also one that is cut off.
"""

import hashlib
from collections.abc import Collection

import msgspec

from p2pfl.errors import AggregationAborted
from p2pfl.node.spread.grid import runs_of
from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.calls.results import GroupState
from p2pfl.sums.masked.pledges import Promise
from p2pfl.sums.secagg import digest_of

__all__ = ["CallPromises", "is_promised_to", "promise_name", "reason_to_give_up"]

_KEPT = 16  # each crash leaves at most one behind


class CallPromises:
    """The members among whom this one has masked the values of its pooled calls."""

    def __init__(self, saved: dict[str, Promise]) -> None:
        """`saved`: see `Pledges.promises`."""
        self._saved = saved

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


def reason_to_give_up(call: GroupCall, state: GroupState) -> str | None:
    """The leader's words, if it has given up a bound call since that was made."""
    if call.promise is None:
        return None
    alike = (loss for loss in state.lost if loss.call is not None and loss.call.key == call.id.key)
    final = (loss for loss in alike if loss.given_up_at is not None and loss.given_up_at >= call.opened_at)
    return next((loss.reason for loss in final), None)
