"""The buffers with which a new loop begins.

The first weights are one member's, and have no mask. But a buffer may hold a site's data before any training, as class
weights or a scaler do. So the members first average their buffers, and put that mean into their first weights.
"""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from p2pfl.errors import PolicyError, SumLost, TooFewMembers
from p2pfl.group.calls.call import GroupCall
from p2pfl.group.calls.identity import CallId, Position
from p2pfl.group.calls.results import StepResult
from p2pfl.group.loop.program import Program
from p2pfl.group.status.notices import SEED_OR_KEEP
from p2pfl.modules.buffers import is_blank, survives_mean
from p2pfl.offload import offload
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, named_statistics, stored, values_of
from p2pfl.sums.trees.values import TreeAddend, has_infinity
from p2pfl.sums.vectors import Vector
from p2pfl.text import joined
from p2pfl.wire.tensor import TensorSpec

__all__ = ["FirstBuffers"]

_FOR_INFINITY = -6e4  # a mean refuses -inf that differs among the members; float16 can hold this


class FirstBuffers:
    """One member's first weights, before and after the mean of the buffers."""

    def __init__(self, layout: TreeLayout, content: TreeBytes, statistics: Collection[int]) -> None:
        self.averaged: list[str] = []
        """The names of the buffers that differ among the members, and now have their mean."""
        self.unmixed: list[str] = []
        """The names of those that differ, and that a mean would spoil."""
        self._entries = [entries for _, entries in layout.views(content)]
        self._numbers = sorted(
            {*statistics, *(at for at, leaf in enumerate(layout.leaves) if leaf.dtype not in FLOATS)}
        )
        self._layout = TreeLayout(tuple(layout.leaves[number] for number in self._numbers))
        self._given = content

    @property
    def content(self) -> TreeBytes:
        """The first weights that this member offers."""
        return tuple(entries.view(np.uint8) for entries in self._entries) if self.averaged else self._given

    async def agree(self, program: Program, stage: int) -> None:
        """Make the mean, unless the loop has begun. Raises PolicyError, and the errors of any mean."""
        if not self._layout.numel or program.member.state.common(stage) is not None:
            return
        own = TreeAddend(await offload(self._layout.numel, self._addable), 1.0)
        call = GroupCall(CallId("buffers", self._layout.digest, position=Position(stage)), self._layout, own)
        try:
            result = await program.ask(call)
        except (SumLost, TooFewMembers):
            if all(is_blank(values_of(entries, leaf.dtype)) for leaf, entries in self._layout.views(own.content)):
                return  # they have nothing to hide
            raise
        if result.loop is not None:
            return
        program.history.note(call, result, program.member.state)
        share = call.is_in(result, program.member.node.seat) / len(result.seats)
        await offload(self._layout.numel, self._adopt, own.content, result, share, call.unequal)
        if self.unmixed and program.member.site.minimums.needs_masks:
            raise PolicyError(
                f"the policy requires masks, but the members differ in {joined(self.unmixed)}, which cannot be "
                f"averaged and would leave without a mask; {SEED_OR_KEEP}"
            )

    def _addable(self) -> Vector:
        buffers = zip(self._numbers, self._layout.leaves, strict=True)
        return self._layout.joined(tuple(_finite(leaf, self._entries[at]).view(np.uint8) for at, leaf in buffers))

    def _adopt(self, added: TreeBytes, result: StepResult, share: float, unequal: Collection[int]) -> None:
        """`unequal` is the leader's word, and a mean may be a member's own value by chance. So both are heeded."""
        running = set(named_statistics(self._layout))
        buffers = zip(self._numbers, self._layout.views(added), self._layout.views(result.content), strict=True)
        for at, (number, (leaf, own), (_, mean)) in enumerate(buffers):
            if at not in unequal and np.array_equal(own, mean):
                continue
            if at in running or _can_average(leaf, self._entries[number], mean, share):
                self._entries[number] = mean
                self.averaged.append(leaf.name)
            else:
                self.unmixed.append(leaf.name)


def _can_average(leaf: TensorSpec, own: Vector, mean: Vector, share: float) -> bool:
    if leaf.dtype not in FLOATS or has_infinity(own, leaf):
        return leaf.name.endswith("num_batches_tracked")  # it belongs to the running statistics beside it
    return survives_mean(values_of(own, leaf.dtype), values_of(mean, leaf.dtype), share)


def _finite(leaf: TensorSpec, entries: Vector) -> Vector:
    if not has_infinity(entries, leaf):
        return entries
    return stored(values_of(entries, leaf.dtype).clip(_FOR_INFINITY, -_FOR_INFINITY), leaf.dtype)
