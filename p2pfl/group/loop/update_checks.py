"""Looks at a member's updates and at the means for mistakes that masks would hide from everybody else."""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from p2pfl.group.loop.settings import LoopSettings
from p2pfl.group.status.notices import VarianceNegative, ZeroUpdate
from p2pfl.modules.variances import NamedValues, VarianceWatch
from p2pfl.node.node import Node
from p2pfl.sums.narrow import WIDE_BITS, is_narrow
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, chunks_of, values_of
from p2pfl.text import joined

__all__ = ["UpdateChecks", "VarianceCheck"]


class VarianceCheck:
    """Watches the leaves that momentum or fewer bits can make negative."""

    def __init__(
        self, layout: TreeLayout, first: TreeBytes, spared: Collection[int], momentum: float, bits: int
    ) -> None:
        self._layout = layout
        floats = (leaf for at, leaf in enumerate(layout.leaves) if leaf.dtype in FLOATS and at not in spared)
        at_risk = {leaf.name for leaf in floats if momentum or (bits < WIDE_BITS and is_narrow(leaf.shape))}
        self._watch = VarianceWatch(self._values(first, at_risk))

    def note_own(self, own: TreeBytes) -> None:
        self._watch.note_trained(self._values(own, self._watch.names))

    def warning(self, mean: TreeBytes) -> VarianceNegative | None:
        names = self._watch.made_negative(self._values(mean, self._watch.names))
        return VarianceNegative(joined(names)) if names else None

    def _values(self, content: TreeBytes, names: Collection[str]) -> NamedValues:
        views = self._layout.views(content) if names else ()
        return ((leaf.name, values_of(entries, leaf.dtype)) for leaf, entries in views if leaf.name in names)


class UpdateChecks:
    """Warns once of each mistake in a loop."""

    def __init__(
        self, node: Node, layout: TreeLayout, first: TreeBytes, statistics: Collection[int], settings: LoopSettings
    ) -> None:
        """`first`: the weights with which this member's script has begun."""
        self._node = node
        self._layout = layout
        self._statistics = set(statistics)
        self._has_told_of_zero = False
        self._variances = VarianceCheck(layout, first, self._statistics, settings.momentum, settings.bits)

    def check_update(self, own: TreeBytes, common: TreeBytes, round: int) -> None:
        self._variances.note_own(own)
        if not self._has_told_of_zero and self._is_unchanged(own, common):
            self._has_told_of_zero = True
            self._node.emit(ZeroUpdate(round))

    def check_mean(self, common: TreeBytes) -> None:
        if (warning := self._variances.warning(common)) is not None:
            self._node.emit(warning)

    def _is_unchanged(self, own: TreeBytes, common: TreeBytes) -> bool:
        """Whether all trained leaves are those of the global model. After a training, the first chunk tells."""
        trained = [at for at in range(len(self._layout.leaves)) if at not in self._statistics]
        pairs = ((self._layout.entries(own, at), self._layout.entries(common, at)) for at in trained)
        chunks = ((new[chunk], old[chunk]) for new, old in pairs for chunk in chunks_of(len(new)))
        return bool(trained) and all(np.array_equal(*pair) for pair in chunks)
