"""A masked sum of trees, and the result that follows from its total."""

from collections.abc import Callable
from dataclasses import dataclass

from p2pfl.consensus.held_sums import SumResult
from p2pfl.peer_protocol.calls.identity import CallId
from p2pfl.peer_protocol.calls.results import GroupState
from p2pfl.sums.encoding import WordSource
from p2pfl.sums.secagg import AggregationSession
from p2pfl.sums.thresholds import Resilience
from p2pfl.sums.trees.encoding import TreeEncoding
from p2pfl.sums.vectors import Vector
from p2pfl.system.offload import offload, on_thread_if

__all__ = ["RESILIENCE", "TreeSum", "outer_step"]

RESILIENCE = Resilience(adversaries=0.05, dropouts=0.1, active=False)  # the defaults of a course
_LONG = 1 << 18  # words or entries of a sum that is worked on in a thread


@dataclass(frozen=True, slots=True)
class TreeSum:
    """One masked sum of trees, as all of its members know it."""

    call: CallId
    session: AggregationSession
    encoding: TreeEncoding
    base: Vector | None
    """The last result of this mean, if the values are encoded as differences from it."""

    @property
    def is_long(self) -> bool:
        """Whether work on it would hold up the event loop."""
        return max(self.encoding.words, self.encoding.layout.numel) >= _LONG

    async def result(
        self, total: WordSource, ranges: bytes, state: GroupState, note_weight: Callable[[float], None]
    ) -> SumResult:
        """The result that follows `state`, for the total without masks; see `TreeEncoding.result`."""
        unpacked = self.encoding.ranges(ranges)
        content = await on_thread_if(self.is_long, self.encoding.result, total, self.base, unpacked, note_weight)
        velocity = await outer_step(state, self.call, content)
        return SumResult(content, velocity)


async def outer_step(state: GroupState, call: CallId, mean: Vector) -> Vector | None:
    """Give a round's mean the momentum of its loop, in place. Returns the next velocity; None without a momentum."""
    before = state.results.get(call.key)
    momentum = None if before is None else before.momentum
    if before is None or momentum is None:
        return None
    fragment = state.fragment_in(call)
    return await offload(len(mean), momentum.step, mean, before.content, before.velocity, before.version, fragment)
