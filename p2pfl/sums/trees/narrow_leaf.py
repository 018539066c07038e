"""A leaf whose change since the last result travels in narrow words; see sums/narrow.py.

A total of such words can still be finer than the last place of a short type, or of a single that has hardly changed.
There, a member first rounds its share to whole units, as for any large leaf; see rounding.py.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

import numpy as np

from p2pfl.sums.encoding import WordSource
from p2pfl.sums.narrow import NarrowGrid, TensorPiece, pieces_of
from p2pfl.sums.trees.layout import values_of
from p2pfl.sums.trees.leaves import LargeLeaf, OwnPart, SumFacts
from p2pfl.sums.trees.rounding import HALVES, DrawnDither, units_of
from p2pfl.sums.trees.values import LARGEST_CHANGE
from p2pfl.sums.vectors import Vector
from p2pfl.system.cores import Step, spread_over
from p2pfl.wire.tensor import TensorSpec

__all__ = ["NarrowLeaf", "narrow_words", "norm_of_change"]

_SAMPLE = 1 << 8  # entries whose units stand for those of a leaf


def narrow_words(size: int, bits: int) -> int:
    """The words of a leaf with so many entries."""
    return sum(piece.words(bits) for piece in pieces_of(size))


def norm_of_change(entries: Vector, before: Vector, leaf: TensorSpec) -> float:
    """See `TensorPiece.norm`. It is infinite if the leaf has changed, and holds -inf now or before."""

    def norm_of(piece: TensorPiece) -> float:
        with np.errstate(invalid="ignore", over="ignore"):
            return piece.norm(_difference(_taken(piece, entries), _taken(piece, before), leaf))

    found = 0.0
    for norm in spread_over(len(entries), norm_of, pieces_of(len(entries))):
        if not norm <= LARGEST_CHANGE:
            return 0.0 if np.array_equal(entries, before) else math.inf
        found = max(found, norm)
    return found


@dataclass(frozen=True, slots=True)
class NarrowLeaf:
    """Works on a whole leaf, since each piece has entries from all over it."""

    rounded: LargeLeaf
    """Rounds to units."""
    norms: float
    """The blurred total of the members' weighted norms."""
    grid: NarrowGrid
    before: Vector

    def writing(self, words: Vector, start: int, entries: Vector, own: OwnPart) -> Iterator[Step[int | None]]:
        """The jobs that write stored entries to the words from `start` on, each after the number of final words."""
        leaf = self.rounded.leaf
        step = self._step()

        def write(out: Vector, piece: TensorPiece, base: Vector, is_rounded: bool, own: OwnPart) -> None:
            values = _taken(piece, entries)
            if is_rounded:
                changes, factor = self.rounded.rounded_change(values, base, own), 1 / step
            else:
                changes, factor = _difference(values, base, leaf), own.weight / self.rounded.scale / step
                if own.limit < math.inf:
                    changes.clip(-own.limit, own.limit, out=changes)
            self.grid.write(out, piece, changes, factor, own.dither.fill(own.scratch.row(-1, piece.size, np.float32)))

        for piece, place in self._places(start):
            yield place.start
            base = _taken(piece, self.before)
            is_rounded = leaf.dtype in HALVES or own.copied is not None or _largest_unit(base, leaf) > step / 2
            kinds = (self.rounded.kind, np.float32) if is_rounded else (np.float32,)
            dither = DrawnDither(own.dither, piece.size, *kinds)
            yield partial(write, words[place], piece, base, is_rounded, own._replace(dither=dither))

    def reading(self, total: WordSource, start: int, entries: Vector, facts: SumFacts) -> Iterator[Step[None]]:
        """The jobs that write the stored entries of the mean. `start`: the place of this leaf's words in the total."""
        step = self._step()

        def read(piece: TensorPiece, place: slice) -> None:
            base = _taken(piece, self.before)
            if self.rounded.leaf.dtype in HALVES:
                shares = self.grid.read(total[place], piece, step)
                piece.put(entries, self.rounded.moved_by(shares, base, facts))
            else:
                base += self.grid.read(total[place], piece, step * self.rounded.scale / facts.divisor)
                piece.put(entries, base)

        return (partial(read, piece, place) for piece, place in self._places(start))

    def _places(self, start: int) -> Iterator[tuple[TensorPiece, slice]]:
        """Each piece with the place of its words, if those of the leaf begin at `start`."""
        for piece in pieces_of(len(self.before)):
            stop = start + piece.words(self.grid.bits)
            yield piece, slice(start, stop)
            start = stop

    def _step(self) -> float:
        """The grid of the members' shares. It leaves room for the variance that rounding to units adds."""
        norms = self.norms / self.rounded.scale
        units = units_of(self.before[:: 1 + len(self.before) // _SAMPLE], self.rounded.leaf.dtype)
        unit = math.sqrt(math.fsum(np.square(units).tolist()) / len(units))  # `fsum` is the same everywhere
        variance = min(norms * unit, self.grid.members * unit * unit / 2)
        return self.grid.step(math.sqrt(norms * norms + variance))


def _taken(piece: TensorPiece, tensor: Vector) -> Vector:
    """A copy of the entries of a piece."""
    taken = np.empty(piece.size, tensor.dtype)
    piece.take(tensor, taken)
    return taken


def _difference(values: Vector, base: Vector, leaf: TensorSpec) -> Vector:
    """It may overwrite `values`."""
    if leaf.dtype in HALVES:
        values = values_of(values, leaf.dtype).astype(np.float32, copy=False)
        base = values_of(base, leaf.dtype)
    values -= base
    return values


def _largest_unit(base: Vector, leaf: TensorSpec) -> float:
    return float(units_of(np.array([base.min(), base.max()]), leaf.dtype).max())
