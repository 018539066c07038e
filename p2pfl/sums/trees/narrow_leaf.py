"""A leaf whose change since the last result travels in narrow words; see sums/narrow.py.

A total of such words can still be finer than the last place of a short type, or of a single that has hardly changed.
There, a member first rounds its share to whole units, as for any large leaf; see rounding.py.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from p2pfl.sums.encoding import WordSource
from p2pfl.sums.narrow import NarrowGrid, TensorPiece, pieces_of
from p2pfl.sums.trees.layout import values_of
from p2pfl.sums.trees.leaves import LargeLeaf, OwnPart, SumFacts
from p2pfl.sums.trees.rounding import HALVES, units_of
from p2pfl.sums.trees.values import LARGEST_CHANGE
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import TensorSpec

__all__ = ["NarrowLeaf", "narrow_words", "norm_of_change"]

_SAMPLE = 1 << 8  # entries whose units stand for those of a leaf


def narrow_words(size: int, bits: int) -> int:
    """The words of a leaf with so many entries."""
    return sum(piece.words(bits) for piece in pieces_of(size))


def norm_of_change(entries: Vector, before: Vector, leaf: TensorSpec) -> float:
    """See `TensorPiece.norm`. It is infinite if the leaf has changed, and holds -inf now or before."""
    found = 0.0
    for piece, (values, base) in _taken(entries, before):
        with np.errstate(invalid="ignore", over="ignore"):
            norm = piece.norm(_difference(values, base, leaf))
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

    def writing(self, words: Vector, entries: Vector, own: OwnPart) -> Iterator[int]:
        """Write the words for stored entries. Before each piece, it yields the number of words that are final."""
        leaf = self.rounded.leaf
        step = self._step()
        share = own.weight / self.rounded.scale
        done = 0
        for piece, (values, base) in _taken(entries, self.before):
            yield done
            if leaf.dtype in HALVES or own.copied or _largest_unit(base, leaf) > step / 2:
                changes, factor = self.rounded.rounded_change(values, base, own), 1 / step
            else:
                changes, factor = _difference(values, base, leaf), share / step
                if own.limit < math.inf:
                    changes.clip(-own.limit, own.limit, out=changes)
            dither = own.dither.fill(own.scratch.row(-1, piece.size, np.float32))
            count = piece.words(self.grid.bits)
            self.grid.write(words[done : done + count], piece, changes, factor, dither)
            done += count

    def read(self, total: WordSource, start: int, entries: Vector, facts: SumFacts) -> None:
        """Write the stored entries of the mean. `start`: the place of this leaf's words in the total."""
        dtype = self.rounded.leaf.dtype
        step = self._step()
        for piece, (base,) in _taken(self.before):
            stop = start + piece.words(self.grid.bits)
            if dtype in HALVES:
                shares = self.grid.read(total[start:stop], piece, step)
                piece.put(entries, self.rounded.moved_by(shares, base, facts))
            else:
                base += self.grid.read(total[start:stop], piece, step * self.rounded.scale / facts.divisor)
                piece.put(entries, base)
            start = stop

    def _step(self) -> float:
        """The grid of the members' shares. It leaves room for the variance that rounding to units adds."""
        norms = self.norms / self.rounded.scale
        units = units_of(self.before[:: 1 + len(self.before) // _SAMPLE], self.rounded.leaf.dtype)
        unit = math.sqrt(math.fsum(np.square(units).tolist()) / len(units))  # `fsum` is the same everywhere
        variance = min(norms * unit, self.grid.members * unit * unit / 2)
        return self.grid.step(math.sqrt(norms * norms + variance))


def _taken(*tensors: Vector) -> Iterator[tuple[TensorPiece, Vector]]:
    """Each piece, with a row of entries for each tensor. They may be overwritten, and last until the next piece."""
    pieces = pieces_of(len(tensors[0]))
    spaces = np.empty((len(tensors), pieces[0].size), tensors[0].dtype)
    for piece in pieces:
        taken = spaces[:, : piece.size]
        for tensor, out in zip(tensors, taken, strict=True):
            piece.take(tensor, out)
        yield piece, taken


def _difference(values: Vector, base: Vector, leaf: TensorSpec) -> Vector:
    """It may overwrite `values`."""
    if leaf.dtype in HALVES:
        values = values_of(values, leaf.dtype).astype(np.float32, copy=False)
        base = values_of(base, leaf.dtype)
    values -= base
    return values


def _largest_unit(base: Vector, leaf: TensorSpec) -> float:
    return float(units_of(np.array([base.min(), base.max()]), leaf.dtype).max())
