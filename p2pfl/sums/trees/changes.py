"""Measures how far the floats of a flat tree have moved: exactly, or cheaply by a sample of each large leaf."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, replace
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
_BATCH = 8  # leaves that are sampled together; their doubles stay in the cache
_TRIMMED = 8  # runs; another member's sample does not miss so many by chance


@dataclass(frozen=True)
class _BatchSample:
    """The sample of some leaves of one type and length. Its sums of squares have an entry for each leaf."""

    runs: Vector
    """Doubles, by leaf and run."""
    scale: float
    """The entries for which each one stands."""

    @cached_property
    def _of_runs(self) -> Vector:
        return np.asarray(np.einsum("ijk,ijk->ij", self.runs, self.runs))

    @cached_property
    def squares(self) -> Vector:
        return np.asarray(self.scale * self._of_runs.sum(axis=1))

    @cached_property
    def trimmed_squares(self) -> Vector:
        """Without the longest runs, unless the sample is the whole leaf."""
        if self.scale <= 1:
            return self.squares
        return np.asarray(self.scale * np.partition(self._of_runs, -_TRIMMED)[:, :-_TRIMMED].sum(axis=1))


@dataclass(frozen=True)
class ChangeSample:
    """The same entries of any change, so samples can be subtracted like the changes."""

    leaves: dict[int, _BatchSample]
    """By the number of each batch's first leaf."""
    buffers: Collection[int]

    def norms(self) -> Norms:
        """Estimates, which may be far off if the change is sparse."""
        return _norms({at: each.squares.sum() for at, each in self.leaves.items()}, self.buffers)

    def least_norms(self) -> Norms:
        """Estimates without the longest runs, so that a few hits of a sparse change do not stand for a whole leaf."""
        return _norms({at: each.trimmed_squares.sum() for at, each in self.leaves.items()}, self.buffers)

    def minus(self, factor: float, other: ChangeSample) -> ChangeSample:
        """This change without a multiple of another, which may lack leaves."""
        rests = {at: replace(self.leaves[at], runs=each.runs * -factor) for at, each in other.leaves.items()}
        for at, rest in rests.items():
            np.add(rest.runs, self.leaves[at].runs, out=rest.runs)
        return ChangeSample(self.leaves | rests, self.buffers)


class ChangeMeter:
    """Measures the changes of one fragment of a model. `buffers`: the numbers of the leaves that are not trained."""

    def __init__(self, layout: TreeLayout, buffers: Collection[int], fragment: int | None = None) -> None:
        self._layout = layout
        self._buffers = frozenset(buffers)
        spans = TreeFragment(layout, fragment).spans.items()
        self._spans = {at: span for at, span in spans if layout.leaves[at].dtype in FLOATS and span.stop > span.start}
        alike = defaultdict(list)
        for at, span in self._spans.items():
            alike[layout.leaves[at].dtype, span.stop - span.start, at in self._buffers].append(at)
        self._batches = {
            each[at]: each[at : at + _BATCH] for each in alike.values() for at in range(0, len(each), _BATCH)
        }

    def norms(self, new: TreeBytes, old: TreeBytes) -> Norms:
        """The exact norms. A changed entry that is not finite gives a norm that is not."""
        return _norms({at: self._squares(at, new, old) for at in self._spans}, self._buffers)

    def sample(self, new: TreeBytes, old: TreeBytes) -> ChangeSample:
        batches = {}
        for first, numbers in self._batches.items():
            entries, before = ([self._entries(content, at) for at in numbers] for content in (new, old))
            runs = _difference(_runs_of(entries), _runs_of(before), self._layout.leaves[first].dtype)
            batches[first] = _BatchSample(runs, len(entries[0]) / runs[0].size)
        return ChangeSample(batches, self._buffers)

    def sample_of_velocity(self, layout: TreeLayout, velocity: Vector) -> ChangeSample:
        """`layout`: that of the velocity, which has a leaf for each float that is no buffer."""
        moving = (at for at, leaf in enumerate(self._layout.leaves) if leaf.dtype in FLOATS and at not in self._buffers)
        views = zip(moving, layout.views(velocity), strict=True)
        spans = {at: entries[self._spans[at]] for at, (_, entries) in views if at in self._spans}
        runs = {at: _runs_of([spans[each] for each in batch]) for at, batch in self._batches.items() if at in spans}
        return ChangeSample({at: _BatchSample(each.astype(np.float64), 1) for at, each in runs.items()}, self._buffers)

    def estimated_norms(self, sample: ChangeSample, new: TreeBytes, old: TreeBytes) -> Norms:
        """The norms of a sampled change. A leaf is read whole if a few runs have half of its sample, or all."""
        squares = {}
        for first, batch in sample.leaves.items():
            for at, found, trimmed in zip(self._batches[first], batch.squares, batch.trimmed_squares, strict=True):
                squares[at] = self._squares(at, new, old) if batch.scale > 1 and 2 * trimmed <= found else found
        return _norms(squares, self._buffers)

    def _entries(self, content: TreeBytes, at: int) -> Vector:
        return self._layout.entries(content, at)[self._spans[at]]

    def _squares(self, at: int, new: TreeBytes, old: TreeBytes) -> float:
        entries, before = self._entries(new, at), self._entries(old, at)
        dtype = self._layout.leaves[at].dtype
        return sum(_squares(entries[chunk], before[chunk], dtype) for chunk in chunks_of(len(entries)))


def _runs_of(leaves: list[Vector]) -> Vector:
    """A copy of the sampled entries of leaves that have one length, by leaf and run."""
    size = len(leaves[0])
    if size <= _FEWEST_RUNS * _RUN:
        return np.array(leaves)[:, np.newaxis]
    period = min(max(_PERIOD, size // _MOST_RUNS), size // _FEWEST_RUNS) | 1
    return np.array([entries[: size - size % period].reshape(-1, period)[:, :_RUN] for entries in leaves])


def _difference(entries: Vector, before: Vector, dtype: DType) -> Vector:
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
        return squares if math.isfinite(squares) else float(np.square(_difference(entries, before, dtype)).sum())


def _norms(squares: dict[int, float], buffers: Collection[int]) -> Norms:
    of_parameters = sum(each for at, each in squares.items() if at not in buffers)
    return math.sqrt(of_parameters), math.sqrt(sum(each for at, each in squares.items() if at in buffers))
