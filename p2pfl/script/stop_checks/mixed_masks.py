"""Stops a run whose mean has given a mask of 0 and 1 fractions. No site can know that before the mean."""

from collections.abc import Collection, Iterator

import numpy as np

from p2pfl.script.stop_checks.interface import Stops
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, named_statistics, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.text import joined

__all__ = ["MaskCheck"]

_ROUNDING = 1e-3  # a mean of equal masks is nearer than this to 0 or 1
_GLANCE = 64  # entries, which tell most buffers from a mask


class MaskCheck:
    """Watches torch's masks, and others that this site changes. A mean of integers is rounded, and so stays a mask."""

    def __init__(self, stops: Stops, layout: TreeLayout, buffers: Collection[int]) -> None:
        self._stops = stops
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
            self._stops.stop("mixed_masks", cause, "prune the global model at the top of a round, in a new run")

    def _values(self, content: TreeBytes, at: int, most: int | None = None) -> Vector:
        return values_of(self._layout.entries(content, at)[:most], self._layout.leaves[at].dtype)


def _has_others(values: Vector) -> bool:
    """Whether a value is neither 0 nor 1."""
    return bool(((np.abs(values) > _ROUNDING) & (np.abs(values - 1) > _ROUNDING)).any())
