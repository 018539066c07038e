"""The buffers with which a new loop begins.

The first weights are one member's, and have no mask. But a buffer may hold a site's data before any training, as class
weights or a scaler do. So the members first average their buffers, and put that mean into their first weights.
"""

from __future__ import annotations

import re
from collections.abc import Collection

import numpy as np

from p2pfl.errors import PolicyError, SumLost, TooFewMembers
from p2pfl.group.calls.call import GroupCall
from p2pfl.group.calls.identity import CallId, Position
from p2pfl.group.calls.results import StepResult
from p2pfl.group.loop.program import Program
from p2pfl.group.status.notices import SEED_OR_KEEP, BuffersShown, BuffersUncompared
from p2pfl.modules.buffers import is_blank, survives_mean
from p2pfl.offload import offload
from p2pfl.sums.trees.digits import MOST_MEMBERS
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, named_statistics, stored, values_of
from p2pfl.sums.trees.values import TreeAddend, has_infinity
from p2pfl.sums.vectors import Vector
from p2pfl.text import joined
from p2pfl.wire.tensor import TensorSpec

__all__ = ["FirstBuffers"]

_STATISTIC = re.compile(r"(mean[s_]?|num_batches_tracked)$")  # the means of centred features look random


class FirstBuffers:
    """One member's first weights, before and after the mean of the buffers."""

    def __init__(self, layout: TreeLayout, content: TreeBytes, statistics: Collection[int]) -> None:
        self.exposure: BuffersShown | BuffersUncompared | None = None
        """The warning for this member, if a leader takes its first weights."""
        self._whole_layout = layout
        self._means: dict[int, Vector] = {}  # of the buffers that differ, by the numbers of their leaves
        self._entries = [entries for _, entries in layout.views(content)]
        self._numbers = sorted(
            {*statistics, *(at for at, leaf in enumerate(layout.leaves) if leaf.dtype not in FLOATS)}
        )
        self._layout = TreeLayout(tuple(layout.leaves[number] for number in self._numbers))
        self._given = content

    @property
    def content(self) -> TreeBytes:
        """The first weights that this member offers."""
        return tuple(entries.view(np.uint8) for entries in self._entries) if self._means else self._given

    def averaged_in(self, first: Vector) -> list[str]:
        """The buffers that differed, and whose mean the group's first weights have. Their sender has decided that."""
        leaves = list(self._whole_layout.views(first))
        return [leaves[at][0].name for at, mean in self._means.items() if np.array_equal(leaves[at][1], mean)]

    def replaced_by(self, common: TreeBytes) -> list[str]:
        """The buffers that this member has filled, and that the group has otherwise. Running statistics always move."""
        running = set(named_statistics(self._whole_layout))
        found = []
        for number in self._numbers:
            leaf = self._whole_layout.leaves[number]
            theirs = self._whole_layout.entries(common, number)
            own = self._entries[number]
            is_running = number in running or leaf.name.endswith("num_batches_tracked")
            if not (is_running or np.array_equal(own, theirs) or is_blank(values_of(own, leaf.dtype))):
                found.append(leaf.name)
        return found

    async def agree(self, program: Program, stage: int) -> None:
        """Make the mean, unless the loop has begun. Raises PolicyError, and the errors of any mean."""
        if not self._layout.numel or program.member.state.common(stage) is not None:
            return
        own = TreeAddend(await offload(self._layout.numel, self._addable), 1.0)
        call = GroupCall(CallId("buffers", self._layout.digest, position=Position(stage)), self._layout, own)
        needs_masks = program.member.site.minimums.needs_masks
        try:
            result = await program.ask(call)
        except (SumLost, TooFewMembers) as error:
            buffers = self._layout.views(own.content)
            filled = [leaf.name for leaf, entries in buffers if not is_blank(values_of(entries, leaf.dtype))]
            if filled and (needs_masks or call.unequal):
                raise type(error)(
                    f"too few sites were left for the mean of {joined(filled)}, which must not leave without a mask; "
                    "start all the same sites again"
                ) from error
            self.exposure = BuffersUncompared(joined(filled)) if filled else None
            return
        if result.loop is not None:
            return
        program.history.note(call, result, program.member.state)
        share = 1 / len(result.seats) if program.member.node.seat in result.seats else 0
        unmixed = await offload(self._layout.numel, self._adopt, own.content, result, share, call.unequal)
        if unmixed and needs_masks:
            raise PolicyError(
                f"the policy requires masks, but the sites differ in {joined(unmixed)}, which cannot be "
                f"averaged and would leave without a mask; {SEED_OR_KEEP}",
                ("require",),
            )
        self.exposure = BuffersShown(joined(unmixed)) if unmixed else None

    def _addable(self) -> Vector:
        buffers = zip(self._numbers, self._layout.leaves, strict=True)
        return self._layout.joined(tuple(_finite(leaf, self._entries[at]).view(np.uint8) for at, leaf in buffers))

    def _adopt(self, added: TreeBytes, result: StepResult, share: float, unequal: Collection[int]) -> list[str]:
        """Take the mean of each buffer that differs. Returns the names of those that it would spoil.

        `unequal` is only the leader's word, and a mean may be a member's own value by chance. So both are heeded.
        """
        unmixed = []
        running = set(named_statistics(self._layout))
        buffers = zip(self._numbers, self._layout.views(added), self._layout.views(result.content), strict=True)
        for at, (number, (leaf, own), (_, mean)) in enumerate(buffers):
            if not len(own) or (at not in unequal and np.array_equal(own, mean)):
                continue
            is_statistic = at in running or _STATISTIC.search(leaf.name) is not None
            if is_statistic or leaf.dtype in FLOATS:
                self._means[number] = mean
            if _can_average(leaf, own, mean, share, is_statistic=is_statistic):
                self._entries[number] = mean
            else:
                unmixed.append(leaf.name)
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
