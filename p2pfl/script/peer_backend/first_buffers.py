"""The buffers with which a new loop begins.

The first weights are one member's, and have no mask. But a buffer may hold a site's data before any training, as class
weights or a scaler do. So the members first average their buffers. The ranges of that sum show which differ, and a site
stops there if those hold its data. For running statistics, or with the word, the first weights get the mean.
"""

import re
from collections.abc import Collection

import numpy as np

from p2pfl.errors import SumLost, TooFewMembers
from p2pfl.modules.buffers import survives_mean
from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.calls.identity import CallId, Position
from p2pfl.peer_protocol.calls.results import StepResult
from p2pfl.script.peer_backend.first_start import PeerStart
from p2pfl.script.peer_backend.program import Program
from p2pfl.sums.trees.digits import MOST_MEMBERS
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, named_statistics, stored, values_of
from p2pfl.sums.trees.values import TreeAddend, has_infinity
from p2pfl.sums.vectors import Vector
from p2pfl.system.offload import offload
from p2pfl.wire.tensor import TensorSpec

__all__ = ["FirstBuffers"]

_STATISTIC = re.compile(r"(mean[s_]?|num_batches_tracked)$")  # the means of centred features look random


class FirstBuffers:
    """One member's first weights, before and after the mean of the buffers."""

    def __init__(self, start: PeerStart, program: Program) -> None:
        own = start.own
        self._program = program
        self._start = start
        self.unmixed: list[int] = []
        """The buffers that no mean has replaced, although they may differ."""
        self._own = own
        self.means: dict[int, Vector] = {}
        """The bytes of the buffers that begin as their mean."""
        self._entries = [entries for _, entries in own.layout.views(own.content)]
        self._numbers = own.buffers
        self._layout = TreeLayout(tuple(own.layout.leaves[number] for number in self._numbers))

    @property
    def content(self) -> TreeBytes:
        """The first weights that this member offers."""
        return self._own.with_leaves(self.means)

    async def _check_before_mean(self, leaves: Collection[int]) -> None:
        """The ranges do not tell which member is the odd one, nor whether only last bits differ."""
        suspects = self._own.may_have_data(self._numbers[at] for at in leaves)
        if suspects and self._program.member.commits.consensus.members():
            found = await self._start.comparison.compare(suspects)
            self._own.check_buffers(found.unequal)

    async def agree(self, stage: int) -> None:
        """Make the mean, unless the loop has begun. Raises PolicyError, and the errors of any mean."""
        program = self._program
        if not self._layout.numel or program.member.state.common(stage) is not None:
            return
        own = TreeAddend(await offload(self._layout.numel, self._addable), 1.0)
        call = GroupCall(CallId("buffers", self._layout.digest, position=Position(stage)), self._layout, own)
        call.check = self._check_before_mean
        needs_masks = program.member.site.minimums.needs_masks
        try:
            result = await program.ask(call)
        except (SumLost, TooFewMembers) as error:
            filled = self._own.filled(self._numbers)
            if filled and (needs_masks or call.unequal):
                raise type(error)(
                    f"too few sites were left for the mean of {self._own.names(filled)}, which must not leave "
                    "without a mask; start all the same sites again"
                ) from error
            self.unmixed = filled
            return
        if result.loop is not None:
            return
        program.history.note(call, result, program.member.state)
        share = 1 / len(result.seats) if program.member.node.seat in result.seats else 0
        self.unmixed = await offload(self._layout.numel, self._adopt, own.content, result, share, call.unequal)
        if needs_masks:
            self._own.refuse_unmasked(self.unmixed, "require")

    def _addable(self) -> Vector:
        buffers = zip(self._numbers, self._layout.leaves, strict=True)
        return self._layout.joined(tuple(_finite(leaf, self._entries[at]).view(np.uint8) for at, leaf in buffers))

    def _adopt(self, added: TreeBytes, result: StepResult, share: float, unequal: Collection[int]) -> list[int]:
        """Take the mean of each buffer that differs. Returns the numbers of those that it would spoil.

        `unequal` is only the leader's word, and a mean may be a member's own value by chance. So both are heeded.
        """
        unmixed = []
        running = set(named_statistics(self._layout))
        buffers = zip(self._numbers, self._layout.views(added), self._layout.views(result.content), strict=True)
        for at, (number, (leaf, own), (_, mean)) in enumerate(buffers):
            if not len(own) or (at not in unequal and np.array_equal(own, mean)):
                continue
            is_statistic = at in running or _STATISTIC.search(leaf.name) is not None
            if _can_average(leaf, own, mean, share, is_statistic=is_statistic):
                self.means[number] = mean.view(np.uint8)
            else:
                unmixed.append(number)
        return unmixed


def _can_average(leaf: TensorSpec, own: Vector, mean: Vector, share: float, *, is_statistic: bool) -> bool:
    if leaf.dtype not in FLOATS:
        return is_statistic
    values = values_of(mean, leaf.dtype)
    if values.min() <= _for_infinity(leaf) / MOST_MEMBERS:  # some member has -inf
        return False
    return is_statistic or survives_mean(values_of(own, leaf.dtype), values, share)


def _for_infinity(leaf: TensorSpec) -> float:
    """Stands for -inf, which a mean refuses if the members differ. It is about the lowest that can be added."""
    return -6e4 if leaf.dtype == "f16" else -1e28


def _finite(leaf: TensorSpec, entries: Vector) -> Vector:
    if not has_infinity(entries, leaf):
        return entries
    return stored(values_of(entries, leaf.dtype).clip(min=_for_infinity(leaf)), leaf.dtype)
