"""Measures how far the floats of a flat tree have moved: exactly, or cheaply by a sample of each large leaf."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from p2pfl.sums.outliers import Norms
from p2pfl.sums.trees.fragments import TreeFragment
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, chunks_of, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType

__all__ = ["ChangeMeter", "ChangeSample"]

_RUN = 16  # neighbouring entries of a sample; they cost one read from memory
_FEWEST_RUNS = 256  # of a leaf; shorter leaves are read whole
_MOST_RUNS = 2048  # the norm of an even change is then right to a percent
_PERIOD = 2053  # entries from one run to the next, between those limits; a prime meets all columns of a matrix
_TRIMMED = 8  # runs; another member's sample does not miss so many by chance


@dataclass(frozen=True)
class _LeafSample:
    runs: Vector
    """Doubles, with a row for each run."""
    scale: float
    """The entries for which each one stands."""

    @cached_property
    def _of_runs(self) -> Vector:
        return np.asarray(np.einsum("ij,ij->i", self.runs, self.runs))

    @cached_property
    def squares(self) -> float:
        return self.scale * float(self._of_runs.sum())

    @cached_property
    def trimmed_squares(self) -> float:
        """Without the longest runs, unless the sample is the whole leaf."""
        if self.scale <= 1:
            return self.squares
        return self.scale * float(np.partition(self._of_runs, -_TRIMMED)[:-_TRIMMED].sum())


class ChangeSample:
    """The same entries of any change, so samples can be subtracted like the changes."""

    def __init__(self, leaves: dict[int, _LeafSample], buffers: Collection[int]) -> None:
        self.leaves = leaves
        self._buffers = buffers

    def norms(self) -> Norms:
        """Estimates, which may be far off if the change is sparse."""
        return _norms({at: leaf.squares for at, leaf in self.leaves.items()}, self._buffers)

    def least_norms(self) -> Norms:
        """Estimates without the longest runs, so that a few hits of a sparse change do not stand for a whole leaf."""
        return _norms({at: leaf.trimmed_squares for at, leaf in self.leaves.items()}, self._buffers)

    def minus(self, factor: float, other: ChangeSample) -> ChangeSample:
        """This change without a multiple of another, which may lack leaves."""
        rests = {at: self.leaves[at].runs - factor * leaf.runs for at, leaf in other.leaves.items()}
        leaves = {at: _LeafSample(rests.get(at, leaf.runs), leaf.scale) for at, leaf in self.leaves.items()}
        return ChangeSample(leaves, self._buffers)


class ChangeMeter:
    """Measures the changes of one fragment of a model. `buffers`: the numbers of the leaves that are not trained."""

    def __init__(self, layout: TreeLayout, buffers: Collection[int], fragment: int | None = None) -> None:
        self._layout = layout
        self._buffers = frozenset(buffers)
        spans = TreeFragment(layout, fragment).spans.items()
        self._spans = {at: span for at, span in spans if layout.leaves[at].dtype in FLOATS and span.stop > span.start}

    def norms(self, new: TreeBytes, old: TreeBytes) -> Norms:
        """The exact norms. A changed entry that is not finite gives a norm that is not."""
        return _norms({at: _squares(*pair) for at, pair in self._pairs(new, old)}, self._buffers)

    def sample(self, new: TreeBytes, old: TreeBytes) -> ChangeSample:
        leaves = {}
        for at, (entries, before, dtype) in self._pairs(new, old):
            runs = _difference(_runs_of(entries), _runs_of(before), dtype)
            leaves[at] = _LeafSample(runs, len(entries) / runs.size)
        return ChangeSample(leaves, self._buffers)

    def sample_of_velocity(self, layout: TreeLayout, velocity: Vector) -> ChangeSample:
        """`layout`: that of the velocity, which has a leaf for each float that is no buffer."""
        moving = (at for at, leaf in enumerate(self._layout.leaves) if leaf.dtype in FLOATS and at not in self._buffers)
        views = zip(moving, layout.views(velocity), strict=True)
        runs = {at: _runs_of(entries[self._spans[at]]) for at, (_, entries) in views if at in self._spans}
        return ChangeSample({at: _LeafSample(each.astype(np.float64), 1) for at, each in runs.items()}, self._buffers)

    def estimated_norms(self, sample: ChangeSample, new: TreeBytes, old: TreeBytes) -> Norms:
        """The norms of a sampled change. A leaf is read whole if a few runs have half of its sample, or all."""
        squares = {}
        for at, pair in self._pairs(new, old):
            leaf = sample.leaves[at]
            squares[at] = leaf.squares
            if leaf.scale > 1 and 2 * leaf.trimmed_squares <= squares[at]:
                squares[at] = _squares(*pair)
        return _norms(squares, self._buffers)

    def _pairs(self, new: TreeBytes, old: TreeBytes) -> Iterator[tuple[int, tuple[Vector, Vector, DType]]]:
        views = zip(self._layout.views(new), self._layout.views(old), strict=True)
        for at, ((leaf, entries), (_, before)) in enumerate(views):
            if (span := self._spans.get(at)) is not None:
                yield at, (entries[span], before[span], leaf.dtype)


def _runs_of(entries: Vector) -> Vector:
    """A view of the sampled entries."""
    size = len(entries)
    if size <= _FEWEST_RUNS * _RUN:
        return entries[np.newaxis]
    period = min(max(_PERIOD, size // _MOST_RUNS), size // _FEWEST_RUNS) | 1
    return entries[: size - size % period].reshape(-1, period)[:, :_RUN]


def _difference(entries: Vector, before: Vector, dtype: DType) -> Vector:
    """As doubles. An entry that has stayed counts as 0, also the -inf of a mask."""
    with np.errstate(invalid="ignore", over="ignore"):
        changes: Vector = values_of(entries, dtype).astype(np.float64)
        changes -= values_of(before, dtype).astype(np.float64)
    if math.isnan(changes.max()):
        changes[entries == before] = 0
    return changes


def _squares(entries: Vector, before: Vector, dtype: DType) -> float:
    total = 0.0
    kind = np.float64 if dtype == "f64" else np.float32  # singles are quicker, and doubles take over if they overflow
    for chunk in chunks_of(len(entries)):
        with np.errstate(invalid="ignore", over="ignore"):
            changes = np.subtract(values_of(entries[chunk], dtype), values_of(before[chunk], dtype), dtype=kind)
            squares = float(np.einsum("i,i", changes, changes))
            if not math.isfinite(squares):
                squares = float(np.square(_difference(entries[chunk], before[chunk], dtype)).sum())
        total += squares
    return total


def _norms(squares: dict[int, float], buffers: Collection[int]) -> Norms:
    of_parameters = sum(each for at, each in squares.items() if at not in buffers)
    return math.sqrt(of_parameters), math.sqrt(sum(each for at, each in squares.items() if at in buffers))
