"""Estimates how far the floats of a flat tree have moved, by a sample of each large leaf."""

from __future__ import annotations

import math
import weakref
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from p2pfl.sums.outliers import Norms
from p2pfl.sums.trees.changes import ChangeMeter, difference, norms_of
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType

__all__ = ["ChangeSample", "ChangeSampler"]

_RUN = 16  # neighbouring entries of a sample; they cost one read from memory
_FEWEST_RUNS = 256  # of a leaf; shorter leaves are read whole
_MOST_RUNS = 2048  # the norm of an even change is then right to a percent
_PERIOD = 2053  # entries from one run to the next, between those limits; a prime meets all columns of a matrix
_BATCH = 8  # leaves that are sampled together; their doubles stay in the cache
_TRIMMED = 8  # runs; another member's sample does not miss so many by chance
_LEAST_SQUARES = 1e-25  # of a leaf's sample in singles; below that, its squares lose bits

_Runs = dict[int, Vector]
"""The sampled entries of each batch, by the number of its first leaf."""


@dataclass(frozen=True)
class _BatchSample:
    """The sample of some leaves of one type and length. Its sums of squares have an entry for each leaf."""

    runs: Vector
    """By leaf and run."""
    scale: float
    """The entries for which each one stands."""

    @classmethod
    def of_change(cls, entries: Vector, before: Vector, dtype: DType, scale: float) -> _BatchSample:
        """Singles are quicker, and doubles take over unless the squares fit them."""
        if dtype != "f64":
            with np.errstate(invalid="ignore", over="ignore"):
                sample = cls(np.subtract(values_of(entries, dtype), values_of(before, dtype), dtype=np.float32), scale)
                if sample.squares.min() > _LEAST_SQUARES and sample.squares.max() < math.inf:
                    return sample
        return cls(difference(entries, before, dtype), scale)

    def minus(self, factor: float, other: _BatchSample) -> _BatchSample:
        """In doubles, since the two may nearly cancel."""
        rest = np.multiply(other.runs, -factor, dtype=np.float64)
        rest += self.runs
        return replace(self, runs=rest)

    @cached_property
    def _of_runs(self) -> Vector:
        return np.asarray(np.einsum("ijk,ijk->ij", self.runs, self.runs), np.float64)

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
        return norms_of({at: each.squares.sum() for at, each in self.leaves.items()}, self.buffers)

    def least_norms(self) -> Norms:
        """Estimates without the longest runs, so that a few hits of a sparse change do not stand for a whole leaf."""
        return norms_of({at: each.trimmed_squares.sum() for at, each in self.leaves.items()}, self.buffers)

    def minus(self, factor: float, other: ChangeSample) -> ChangeSample:
        """This change without a multiple of another, which may lack leaves."""
        rests = {at: self.leaves[at].minus(factor, each) for at, each in other.leaves.items()}
        return ChangeSample(self.leaves | rests, self.buffers)


class ChangeSampler(ChangeMeter):
    """Also takes samples of the changes. Leaves of one type and length are sampled in batches."""

    def __init__(self, layout: TreeLayout, buffers: Collection[int], fragment: int | None = None) -> None:
        super().__init__(layout, buffers, fragment)
        alike = defaultdict(list)
        for at, span in self._spans.items():
            alike[layout.leaves[at].dtype, span.stop - span.start, at in self._buffers].append(at)
        batches = (each[start : start + _BATCH] for each in alike.values() for start in range(0, len(each), _BATCH))
        self._batches = {batch[0]: batch for batch in batches}
        self._last: tuple[weakref.ref[TreeBytes], _Runs] | None = None

    def sample(self, new: TreeBytes, old: TreeBytes) -> ChangeSample:
        """Of a change since the global model `old`."""
        return self._sample(self._runs_of_global(old), self._runs(new))

    def sample_of_mean(self, new: TreeBytes, old: TreeBytes) -> ChangeSample:
        """Of the change from one global model to the next."""
        return self._sample(self._runs_of_global(old), self._runs_of_global(new))

    def sample_of_velocity(self, layout: TreeLayout, velocity: Vector) -> ChangeSample:
        """`layout`: that of the velocity, which has a leaf for each float that is no buffer."""
        moving = (at for at, leaf in enumerate(self._layout.leaves) if leaf.dtype in FLOATS and at not in self._buffers)
        views = zip(moving, layout.views(velocity), strict=True)
        spans = {at: entries[self._spans[at]] for at, (_, entries) in views if at in self._spans}
        runs = {at: _runs_of([spans[each] for each in batch]) for at, batch in self._batches.items() if at in spans}
        return ChangeSample({at: _BatchSample(each, 1) for at, each in runs.items()}, self._buffers)

    def estimated_norms(self, sample: ChangeSample, new: TreeBytes, old: TreeBytes) -> Norms:
        """The norms of a sampled change. A leaf is read whole if a few runs have half of its sample, or all."""
        squares = {}
        for first, batch in sample.leaves.items():
            for at, found, trimmed in zip(self._batches[first], batch.squares, batch.trimmed_squares, strict=True):
                squares[at] = self._squares(at, new, old) if batch.scale > 1 and 2 * trimmed <= found else found
        return norms_of(squares, self._buffers)

    def _sample(self, old: _Runs, new: _Runs) -> ChangeSample:
        batches = {}
        for at, runs in new.items():
            scale = (self._spans[at].stop - self._spans[at].start) / runs[0].size
            batches[at] = _BatchSample.of_change(runs, old[at], self._layout.leaves[at].dtype, scale)
        return ChangeSample(batches, self._buffers)

    def _runs(self, content: TreeBytes) -> _Runs:
        return {at: _runs_of([self._entries(content, each) for each in batch]) for at, batch in self._batches.items()}

    def _runs_of_global(self, content: TreeBytes) -> _Runs:
        """A global model never changes, and is in three samples. So the last one's runs are kept."""
        last = self._last
        if last is None or last[0]() is not content:
            last = self._last = weakref.ref(content), self._runs(content)
        return last[1]


def _runs_of(leaves: list[Vector]) -> Vector:
    """A copy of the sampled entries of leaves that have one length, by leaf and run."""
    size = len(leaves[0])
    if size <= _FEWEST_RUNS * _RUN:
        return np.array(leaves)[:, np.newaxis]
    period = min(max(_PERIOD, size // _MOST_RUNS), size // _FEWEST_RUNS) | 1
    return np.array([entries[: size - size % period].reshape(-1, period)[:, :_RUN] for entries in leaves])
