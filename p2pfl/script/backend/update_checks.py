"""Finds the tensors that a mean has spoilt: a variance below zero, or a mask with fractions.

A site cannot know that before the mean, which depends on the others. So these stops come before it loads that mean.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

import numpy as np

from p2pfl.modules.variances import NamedValues, VarianceWatch, is_named_variance
from p2pfl.node.events import Note
from p2pfl.privacy.gate import Gate
from p2pfl.sums.narrow import WIDE_BITS, is_narrow
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, named_statistics, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.text import joined

__all__ = ["MaskCheck", "VarianceCheck"]

_ROUNDING = 1e-3  # a mean of equal masks is nearer than this to 0 or 1
_GLANCE = 64  # entries, which tell most buffers from a mask


class VarianceCheck:
    """Watches the leaves that momentum or fewer bits can make negative."""

    def __init__(
        self, layout: TreeLayout, first: TreeBytes, spared: Collection[int], bits: int, *, overshoots: bool
    ) -> None:
        """`overshoots`: whether the new model can lie beyond all sites' models, as with momentum."""
        self._layout = layout
        floats = (leaf for at, leaf in enumerate(layout.leaves) if leaf.dtype in FLOATS and at not in spared)
        at_risk = {leaf.name for leaf in floats if overshoots or (bits < WIDE_BITS and is_narrow(leaf.shape))}
        self._watch = VarianceWatch(self._values(first, at_risk))

    def note_own(self, own: TreeBytes) -> None:
        self._watch.note_trained(self._values(own, self._watch.names))

    def check(self, mean: TreeBytes, gate: Gate) -> Note | None:
        """Raises PolicyError for a tensor that is named as a variance. Any other may be a weight, and gets a note."""
        names = self._watch.made_negative(self._values(mean, self._watch.names))
        cure = "make it a buffer or give it the key running_var, so that momentum and bits spare it, in a new run"
        if variances := list(filter(is_named_variance, names)):
            cause = f"the mean has made the variance {joined(variances)} negative"
            gate.stop_for_good("negative_variance", cause, cure)
        elif names:
            found = f"the mean has made {joined(names)} negative, which your training never has"
            return Note(f"{found}; if that is a variance, {cure}")
        return None

    def _values(self, content: TreeBytes, names: Collection[str]) -> NamedValues:
        """Only the named leaves are read, since reading one may convert it."""
        layout = self._layout
        named = ((at, leaf) for at, leaf in enumerate(layout.leaves) if leaf.name in names) if names else ()
        return ((leaf.name, values_of(layout.entries(content, at), leaf.dtype)) for at, leaf in named)


class MaskCheck:
    """Watches torch's masks, and others that this site changes. A mean of integers is rounded, and so stays a mask."""

    def __init__(self, gate: Gate, layout: TreeLayout, buffers: Collection[int]) -> None:
        self._gate = gate
        self._layout = layout
        names = {leaf.name for leaf in layout.leaves}
        unnamed = set(buffers) - set(named_statistics(layout))
        floats = {at: leaf.name for at, leaf in enumerate(layout.leaves) if leaf.dtype in FLOATS}
        self._candidates = [at for at, name in floats.items() if at in unnamed or "mask" in name]
        self._of_torch = [at for at, name in floats.items() if name.endswith("_mask") and f"{name[:-5]}_orig" in names]
        self._changed: list[int] = []  # in the last update

    def check_update(self, own: TreeBytes, start: TreeBytes) -> None:
        """Note the masks that this site has changed."""
        self._changed = list(self._changed_masks(own, start))

    def check_mean(self, mean: TreeBytes) -> None:
        """Raises PolicyError."""
        self._refuse_fractions(mean, sorted({*self._changed, *self._of_torch}))

    def _changed_masks(self, own: TreeBytes, start: TreeBytes) -> Iterator[int]:
        for at in self._candidates:
            if _has_others(self._values(own, at, _GLANCE)):
                continue
            new, old = self._values(own, at), self._values(start, at)
            # Flags that begin as zeros, as for the classes that a site has seen, may be meant to become shares.
            if old.any() and not np.array_equal(new, old) and not _has_others(new) and not _has_others(old):
                yield at

    def _refuse_fractions(self, content: TreeBytes, masks: list[int]) -> None:
        if names := [self._layout.leaves[at].name for at in masks if _has_others(self._values(content, at))]:
            cause = f"the sites have pruned {joined(names, most=3)} differently, so the mean of 0 and 1 has fractions"
            self._gate.stop_for_good("mixed_masks", cause, "prune the global model at the top of a round, in a new run")

    def _values(self, content: TreeBytes, at: int, most: int | None = None) -> Vector:
        return values_of(self._layout.entries(content, at)[:most], self._layout.leaves[at].dtype)


def _has_others(values: Vector) -> bool:
    """Whether a value is neither 0 nor 1."""
    return bool(((np.abs(values) > _ROUNDING) & (np.abs(values - 1) > _ROUNDING)).any())
