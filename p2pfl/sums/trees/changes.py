"""Measures how far the floats of a flat tree have moved."""

import math
from collections.abc import Collection

import numpy as np

from p2pfl.sums.outliers import Norms
from p2pfl.sums.trees.fragments import TreeFragment
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, chunks_of, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType

__all__ = ["ChangeMeter", "difference", "norms_of"]


class ChangeMeter:
    """Measures the changes of one fragment of a model. `buffers`: the numbers of the leaves that are not trained."""

    def __init__(self, layout: TreeLayout, buffers: Collection[int], fragment: int | None = None) -> None:
        self._layout = layout
        self._buffers = frozenset(buffers)
        spans = TreeFragment(layout, fragment).spans.items()
        self._spans = {at: span for at, span in spans if layout.leaves[at].dtype in FLOATS and span.stop > span.start}

    def norms(self, new: TreeBytes, old: TreeBytes) -> Norms:
        """The exact norms. A changed entry that is not finite gives a norm that is not."""
        return norms_of({at: self._squares(at, new, old) for at in self._spans}, self._buffers)

    def _entries(self, content: TreeBytes, at: int) -> Vector:
        return self._layout.entries(content, at)[self._spans[at]]

    def _squares(self, at: int, new: TreeBytes, old: TreeBytes) -> float:
        entries, before = self._entries(new, at), self._entries(old, at)
        dtype = self._layout.leaves[at].dtype
        return sum(_squares(entries[chunk], before[chunk], dtype) for chunk in chunks_of(len(entries)))


def difference(entries: Vector, before: Vector, dtype: DType) -> Vector:
    """As doubles. An entry that has stayed counts as 0, also the -inf of a mask."""
    with np.errstate(invalid="ignore", over="ignore"):
        changes: Vector = values_of(entries, dtype).astype(np.float64)
        changes -= values_of(before, dtype)
    if math.isnan(changes.max()):
        changes[entries == before] = 0
    return changes


def _squares(entries: Vector, before: Vector, dtype: DType) -> float:
    kind = np.float64 if dtype == "f64" else np.float32  # singles are quicker, and doubles take over if they overflow
    with np.errstate(invalid="ignore", over="ignore"):
        changes = np.subtract(values_of(entries, dtype), values_of(before, dtype), dtype=kind)
        squares = float(np.einsum("i,i", changes, changes))
        return squares if math.isfinite(squares) else float(np.square(difference(entries, before, dtype)).sum())


def norms_of(squares: dict[int, float], buffers: Collection[int]) -> Norms:
    """From the sums of squares, by the numbers of the leaves."""
    of_parameters = sum(each for at, each in squares.items() if at not in buffers)
    return math.sqrt(of_parameters), math.sqrt(sum(each for at, each in squares.items() if at in buffers))
