"""Rounds a member's part of a sum so that the total is no finer than the result, and has no bias.

A weighted total of short numbers, with all its bits, fits only one combination of them. So each member rounds its share
of the change to whole *units*, at random and in secret. An entry's unit is the last place of the last result, which all
members know. The total then counts units, and the result shows that count.

Where a value is much larger than the last result, or there is none, that unit is too fine. The member then *covers* its
low bits with secret noise, as wide as the last place of its own value.

Only operations that IEEE 754 defines exactly are used, so every processor makes the same result from a total.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.random.bit_generator import ISeedSequence

from p2pfl.sums.last_places import significant_bits
from p2pfl.sums.trees.layout import CHUNK, FLOATS, stored, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType

__all__ = [
    "HALVES", "ChunkMemory", "Dither", "UnitGrid", "half_type_of", "power_above", "stored_at_random", "units_of",
]  # fmt: skip

HALVES: tuple[DType, ...] = ("bf16", "f16")
_HALF_BY_BITS: dict[int, DType] = {8: "bf16", 11: "f16"}
# The last place of 1, and that of 0. Integers are worked on as doubles.
_LAST_PLACES = {
    "bf16": (2.0**-7, 2.0**-133),
    "f16": (2.0**-10, 2.0**-24),
    "f32": (2.0**-23, 2.0**-149),
    "f64": (2.0**-52, 2.0**-1074),
}
_OF_INTEGERS = (2.0**-52, 1.0)
_EXPONENTS = {4: (np.uint32, 0xFF << 23), 8: (np.uint64, 0x7FF << 52)}  # by the size of a float
_ROUND = 16  # a share is a round number if it is a multiple of so many last places
_FALLEN = 16  # an entry that was so many rounding errors from zero does not come near it by chance
_SCRATCH_ROWS = 8


class _Seed(ISeedSequence):
    """Bytes that are random already. numpy's own mixing would take longer than the rest of a short leaf."""

    def __init__(self, seed: bytes) -> None:
        self._seed = seed

    def generate_state(self, n_words: int, dtype: Any = np.uint32) -> Any:
        kind = np.dtype(dtype)
        return np.frombuffer(hashlib.shake_256(self._seed).digest(n_words * kind.itemsize), kind.newbyteorder("<"))


class Dither:
    """Uniform numbers between -1/2 and 1/2. Whole numbers that are rounded after adding one are right on average."""

    def __init__(self, seed: bytes) -> None:
        self._random = np.random.SFC64(_Seed(seed))  # type: ignore[arg-type]  # it takes any ISeedSequence

    def fill(self, out: Vector) -> Vector:
        """Singles get 16 random bits each, and doubles 64."""
        words = np.asarray(self._random.random_raw(len(out) if out.itemsize == 8 else -(-len(out) // 4)), "<u8")
        signed = words.view("<i8" if out.itemsize == 8 else "<i2")
        out[:] = signed[: len(out)]
        out *= 0.5 ** (8 * signed.itemsize)
        return out


class ChunkMemory:
    """Memory for the arrays of a chunk. New ones would each be paged in."""

    def __init__(self, entries: int) -> None:
        self._rows = np.empty((_SCRATCH_ROWS, min(entries, CHUNK)))

    def rows(self, entries: int, dtype: type[np.floating]) -> Iterator[Vector]:
        """Arrays with undefined values, which the next call gives out again."""
        return iter(self._rows.view(dtype)[:, :entries])

    def last_row(self, entries: int) -> Vector:
        """Singles in the last of those arrays, which rounding a share does not need."""
        return self._rows.view(np.float32)[-1, :entries]


def power_above(number: float) -> float:
    """The smallest power of two that is at least this positive number.

    >>> power_above(3), power_above(4)
    (4.0, 4.0)
    """
    fraction, exponent = math.frexp(number)
    return math.ldexp(0.5 if fraction == 0.5 else 1.0, exponent)


def _spacing(values: Vector, dtype: DType, out: Vector, least: float = 0.0) -> Vector:
    """The distance from each value to the next larger one of this type, or `least` if that is more."""
    of_one, of_zero = _LAST_PLACES.get(dtype, _OF_INTEGERS)
    bits, exponent = _EXPONENTS[values.itemsize]
    np.bitwise_and(values.view(bits), exponent, out=out.view(bits))
    out *= of_one
    return out.clip(max(least, of_zero), math.inf, out=out)  # several times quicker than `maximum`


def units_of(entries: Vector, dtype: DType) -> Vector:
    """The last places of stored floats, as doubles."""
    values = values_of(entries, dtype).astype(np.float64)
    return _spacing(values, dtype, np.empty_like(values))


def stored_at_random(values: Vector, dtype: DType, dither: Dither) -> Vector:
    """Finite doubles as stored entries. The nearest ones in half precision would lose the small steps of training."""
    if dtype not in HALVES:
        return stored(values, dtype)
    places = _spacing(values, dtype, np.empty_like(values))
    return stored(np.rint(values / places + dither.fill(np.empty_like(values))) * places, dtype)


def half_type_of(sample: Vector, dtype: DType) -> DType | None:
    """The half-precision type from which these entries of a wider one were copied, if any."""
    if dtype not in ("f32", "f64") or not len(sample):
        return None
    with np.errstate(over="ignore"):
        singles = np.ascontiguousarray(sample, np.float32)
    half = _HALF_BY_BITS.get(significant_bits(singles))
    return half if half is not None and np.array_equal(singles, sample) else None


class UnitGrid:
    """The units of a chunk in one sum. Its arrays are all singles or all doubles."""

    def __init__(self, dtype: DType, before: Vector | None, least: float, rows: Iterator[Vector]) -> None:
        """`before`: the stored entries of the base. `least`: the finest unit that the words allow; a power of two."""
        self._dtype = dtype
        self._rows = rows
        self._base = None if before is None else self.numbers(before)
        self.units: Vector | float = max(least, _LAST_PLACES.get(dtype, _OF_INTEGERS)[1])
        if self._base is not None:
            self.units = _spacing(self._base, dtype, next(rows), least)

    def numbers(self, entries: Vector) -> Vector:
        """Stored entries in the type of this grid's arrays. Do not write to them."""
        out = next(self._rows)
        if entries.dtype == out.dtype:
            return entries
        if self._dtype == "bf16" and out.dtype == np.float32:
            np.left_shift(entries, 16, out=out.view(np.uint32), dtype=np.uint32)
        else:
            out[:] = values_of(entries, self._dtype)
        return out

    def shares(self, values: Vector, share: float) -> Vector:
        """A member's share of the change, in units."""
        shares: Vector = np.subtract(values, 0 if self._base is None else self._base, out=next(self._rows))
        shares *= share
        shares /= self.units
        return shares

    def noise(self, dither: Dither, widths: Vector | None = None) -> Vector:
        """The numbers to add to the shares before they are rounded. `widths`: see `cover`."""
        noise = dither.fill(next(self._rows))
        if widths is not None:
            noise *= widths
        return noise

    def cover(self, values: Vector, shares: Vector, share: float, copied: DType | None) -> Vector:
        """The widths of the noise that hides the low bits of `shares`, in whole units. `copied`: see `half_type_of`.

        The noise never changes the sign of a share, so zeros stay zero and variances positive. A share that is a round
        number gets none, so the mean of 1, 2 and 3 is 2.
        """
        widths = _spacing(values, self._dtype, next(self._rows))
        widths /= self.units
        other = next(self._rows)
        if self._dtype not in HALVES:
            np.divide(shares, _ROUND * widths.clip(1, math.inf, out=widths), out=other)
            widths *= other != np.floor(other)
        if copied is not None:
            np.maximum(widths, share * _spacing(values, copied, other) / self.units, out=widths)
        np.abs(shares, out=other)
        other *= 2
        np.floor(np.minimum(widths, other, out=widths), out=widths)
        return widths.clip(1, math.inf, out=widths)

    def moved(self, changes: Vector, dither: Vector, error: float) -> Vector:
        """The base after changes in units, which are overwritten. `error`: the most that rounding has moved them.

        Rounding makes no variance negative, and an entry that all members have set to zero is zero.
        """
        changes += dither[: len(changes)]
        values: Vector = np.rint(changes, out=changes)
        if self._base is not None:
            base = np.divide(self._base, self.units, out=next(self._rows))
            values += base
            sizes = np.abs(values, out=next(self._rows))
            if self._dtype in FLOATS and sizes.min() <= error:
                near = np.flatnonzero(sizes <= error)
                has_fallen = np.abs(base[near]) > _FALLEN * error
                values[near[has_fallen | ((values[near] < 0) & (base.min() >= 0))]] = 0
        values *= self.units
        return values
