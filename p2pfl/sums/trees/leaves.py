"""The ways in which a leaf of a tree becomes words that can be added, and their total a leaf again.

Each works on a chunk of entries, with one row of words for each digit. encoding.py chooses among them.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import numpy as np

from p2pfl.errors import RemoteProtocolError, SumOverflow
from p2pfl.sums.trees.digits import (
    INTEGER_DIGITS,
    MOST_MEMBERS,
    integer_mean,
    integer_total,
    real_total,
    resolution,
    write_integers,
    write_reals,
)
from p2pfl.sums.trees.layout import FLOATS, stored, values_of
from p2pfl.sums.trees.rounding import HALVES, Dither, UnitGrid, power_above, rounded_at_random
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType, TensorSpec

__all__ = [
    "EqualLeaf", "IntegerLeaf", "LargeLeaf", "LeafCode", "OwnPart", "Totals", "TruthLeaf", "UnchangedLeaf", "WideLeaf",
    "fitting", "within_type",
]  # fmt: skip

_LARGE_BITS = 23  # of the total of a large leaf; with more, it would be finer than a single
_SINGLES = (2.0**-126, 2.0**104)  # the units with which singles can calculate
_LARGEST_FLOAT = {"f16": 65504.0, "bf16": float.fromhex("0x1.fep127"), "f32": float.fromhex("0x1.fffffep127")}
_LEAST_LOT = 2.0**-8
_TRUTH_RANGE = MOST_MEMBERS * _LEAST_LOT**-4


class OwnPart(NamedTuple):
    """The facts of a leaf that only its member knows."""

    weight: float
    dither: Dither
    copied: DType | None
    """See `half_type_of`."""


class Totals(NamedTuple):
    """The facts of a sum that all know once it is unmasked."""

    members: int
    divisor: float
    """The total weight for a mean, and 1 for a sum."""
    is_mean: bool
    dither: Vector
    """Doubles for a chunk, with which each member rounds the result alike."""
    single_dither: Vector


class LeafCode(Protocol):
    """The encoding of one leaf in one sum."""

    def write(self, rows: Vector, entries: Vector, before: Vector | None, own: OwnPart) -> None:
        """Write the words for stored entries. `before`: those of the last result."""

    def read(self, rows: Vector, before: Vector | None, totals: Totals) -> Vector:
        """The stored entries of the result. Raises RemoteProtocolError and SumOverflow."""


class UnchangedLeaf:
    """A leaf that all members have as in the last result, or as zeros without one."""

    def write(self, rows: Vector, entries: Vector, before: Vector | None, own: OwnPart) -> None:
        rows[:] = 0

    def read(self, rows: Vector, before: Vector | None, totals: Totals) -> Vector:
        _check_range(rows, 0)
        return rows[0] if before is None else before


@dataclass(frozen=True, slots=True)
class EqualLeaf:
    """A leaf of floats that is equal everywhere. Its bits are added as integers, so the mean keeps them."""

    leaf: TensorSpec
    storage: np.dtype[np.generic]

    def write(self, rows: Vector, entries: Vector, before: Vector | None, own: OwnPart) -> None:
        write_integers(rows, entries.view(f"<u{entries.itemsize}"))

    def read(self, rows: Vector, before: Vector | None, totals: Totals) -> Vector:
        bits, rest = integer_mean(rows, totals.members)
        entries = bits.astype(f"<u{self.storage.itemsize}").view(self.storage)
        if rest.any() or not (values_of(entries, self.leaf.dtype) < math.inf).all():
            raise RemoteProtocolError(f"{self.leaf.name} is not equal everywhere; a member has sent an invalid tree")
        return entries


@dataclass(frozen=True, slots=True)
class IntegerLeaf:
    """Integers that need no weights, and are added exactly."""

    leaf: TensorSpec
    storage: np.dtype[np.generic]

    def write(self, rows: Vector, entries: Vector, before: Vector | None, own: OwnPart) -> None:
        write_integers(rows, entries)

    def read(self, rows: Vector, before: Vector | None, totals: Totals) -> Vector:
        if not totals.is_mean:
            return fitting(integer_total(rows[:INTEGER_DIGITS], self.storage), self.leaf)
        whole, rest = integer_mean(rows, totals.members)
        whole += totals.dither[: len(whole)] * totals.members < rest
        return whole.astype(self.storage)


@dataclass(frozen=True, slots=True)
class TruthLeaf:
    """Truth values. A count of them would show more than the result, so each member adds a number of random size.

    Its sign is the member's value. Sizes differ so much that the largest decides, and each member's chance of that is
    its share of the weight. In a sum, a false value adds nothing, so any true one wins.
    """

    scale: float
    is_mean: bool

    def write(self, rows: Vector, entries: Vector, before: Vector | None, own: OwnPart) -> None:
        lots = np.maximum(-np.log(own.dither.draw(len(entries), np.dtype(np.float64))), _LEAST_LOT)
        sizes = (own.weight / self.scale / lots) ** 4
        write_reals(rows, np.where(entries, sizes, -sizes * self.is_mean), _TRUTH_RANGE)

    def read(self, rows: Vector, before: Vector | None, totals: Totals) -> Vector:
        return real_total(rows, _TRUTH_RANGE, np.float64) > 0


@dataclass(frozen=True, slots=True)
class _RoundedLeaf:
    """A leaf whose members round their shares; see rounding.py."""

    leaf: TensorSpec
    range: float
    """At least the sum of the members' largest weighted changes."""
    total_weight: float
    """At least that of the members."""

    @property
    def scale(self) -> float:
        """A member's share is its weight divided by this.

        A power of two keeps round numbers exact. Short types rather have the least noise.
        """
        return power_above(self.total_weight) if self.leaf.dtype in ("f32", "f64") else self.total_weight

    def _result(self, grid: UnitGrid, counts: Vector, totals: Totals, dither: Vector) -> Vector:
        counts /= totals.divisor / self.scale
        values = grid.moved(counts, dither[: len(counts)], totals.members * self.scale / totals.divisor + 1)
        if not totals.is_mean:
            return fitting(stored(values, self.leaf.dtype), self.leaf)
        return stored(within_type(values, self.leaf.dtype), self.leaf.dtype)


@dataclass(frozen=True, slots=True)
class LargeLeaf(_RoundedLeaf):
    """Floats with one word for each entry, which counts its units."""

    def _grid(self, before: Vector | None) -> UnitGrid:
        least = math.ldexp(power_above(self.range / self.scale), -_LARGE_BITS)
        return UnitGrid.of(self.leaf.dtype, self._singles(before), min(max(least, _SINGLES[0]), _SINGLES[1]))

    def _singles(self, entries: Vector | None) -> Vector | None:
        return None if entries is None else values_of(entries, self.leaf.dtype).astype(np.float32, copy=False)

    def write(self, rows: Vector, entries: Vector, before: Vector | None, own: OwnPart) -> None:
        grid = self._grid(before)
        values = values_of(entries, self.leaf.dtype).astype(np.float32, copy=False)
        share = own.weight / self.scale
        shares = grid.shares(values, share)
        cover = None
        if self.leaf.dtype in HALVES or own.copied:  # the finest unit is no finer than a single
            cover = grid.cover(values, shares, share, own.copied, own.dither.draw(len(values), values.dtype))
        counts = rounded_at_random(shares, own.dither.draw(len(values), values.dtype))
        rows[0] = counts if cover is None else counts + cover

    def read(self, rows: Vector, before: Vector | None, totals: Totals) -> Vector:
        _check_range(rows, 4 << _LARGE_BITS)  # a cover can double a share
        return self._result(self._grid(before), rows[0].astype(np.float32), totals, totals.single_dither)


@dataclass(frozen=True, slots=True)
class WideLeaf(_RoundedLeaf):
    """Numbers with several digits for each entry, so that small ones keep their precision beside large ones.

    Here `range` bounds the weighted values themselves.
    """

    largest_before: float | None
    """The largest magnitude in the last result; None if that is not used."""

    @property
    def _bound(self) -> float:
        """Of the sum of the shares, after each has been rounded up and covered."""
        rounding = 0 if self.leaf.dtype in FLOATS else MOST_MEMBERS
        return 2 * (self.range / self.scale + (self.largest_before or 0)) + rounding

    def _grid(self, before: Vector | None, digits: int) -> UnitGrid:
        base = None
        if before is not None and self.largest_before is not None:
            base = values_of(before, self.leaf.dtype).astype(np.float64)
        return UnitGrid.of(self.leaf.dtype, base, resolution(self._bound, digits))

    def write(self, rows: Vector, entries: Vector, before: Vector | None, own: OwnPart) -> None:
        grid = self._grid(before, len(rows))
        values = values_of(entries, self.leaf.dtype).astype(np.float64)
        share = own.weight / self.scale
        shares = grid.shares(values, share)
        cover = np.empty_like(rows)  # a double has no room for its low bits beside a share
        noise = grid.cover(values, shares, share, own.copied, own.dither.draw(len(values), values.dtype))
        write_reals(cover, noise * grid.units, self._bound)
        counts = rounded_at_random(shares, own.dither.draw(len(values), values.dtype))
        write_reals(rows, counts * grid.units, self._bound)
        rows += cover

    def read(self, rows: Vector, before: Vector | None, totals: Totals) -> Vector:
        grid = self._grid(before, len(rows))
        counts = real_total(rows, self._bound, np.float64) / grid.units
        is_unchanged = counts == 0
        entries = self._result(grid, counts, totals, totals.dither)
        if before is not None and grid.base is not None:  # a double cannot hold every integer
            entries[is_unchanged] = before[is_unchanged]
        return entries


def _check_range(rows: Vector, most: int) -> None:
    if rows.max() > most or rows.min() < -most:
        raise RemoteProtocolError("the sum exceeds its range; at least one member has sent an invalid tree")


def within_type(values: Vector, dtype: DType) -> Vector:
    """A mean fits the type of its values, but rounding may have moved it beyond the ends."""
    if dtype in ("f64", "bool"):
        return values
    if dtype in FLOATS:
        return values.clip(-_LARGEST_FLOAT[dtype], _LARGEST_FLOAT[dtype], out=values)
    ends = np.iinfo(stored(values[:0], dtype).dtype)
    return values.clip(ends.min, math.nextafter(ends.max, 0), out=values)


def fitting(entries: Vector | None, leaf: TensorSpec) -> Vector:
    """The stored entries of a sum. Raises SumOverflow if there are none, or infinite ones."""
    if entries is None or not np.isfinite(values_of(entries, leaf.dtype)).all():
        raise SumOverflow(f"the sum of {leaf.name} is too large for its type, {leaf.dtype}; use a wider one")
    return entries
