"""Rounds a member's part of a sum so that the total is no finer than the result, and has no bias.

A weighted total of short numbers, with all its bits, fits only one combination of them. So each member rounds its share
of the change to whole *units*, at random and in secret. An entry's unit is the last place of the last result, which all
members know. The total then counts units, and the result shows that count.

Where a value is much larger than the last result, or there is none, that unit is too fine. The member then *covers* its
low bits with secret noise, as wide as the last place of its own value.

Only operations that IEEE 754 defines exactly are used, so every processor makes the same result from a total.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from p2pfl.sums.trees.layout import FLOATS, stored, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType

__all__ = [
    "HALVES", "Dither", "UnitGrid", "half_type_of", "last_places", "power_above", "rounded_at_random",
    "stored_at_random",
]  # fmt: skip

HALVES: tuple[DType, ...] = ("bf16", "f16")
# The last place of 1, and that of 0. Integers are worked on as doubles.
_LAST_PLACES = {
    "bf16": (2.0**-7, 2.0**-133),
    "f16": (2.0**-10, 2.0**-24),
    "f32": (2.0**-23, 2.0**-149),
    "f64": (2.0**-52, 2.0**-1074),
}
_OF_INTEGERS = (2.0**-52, 1.0)
_EXPONENTS = {4: np.uint32(0xFF << 23), 8: np.uint64(0x7FF << 52)}  # by the size of a float
_ROUND = 16  # a share is a round number if it is a multiple of so many last places
_FALLEN = 16  # an entry that was so many rounding errors from zero does not come near it by chance
_FEWEST_TELLING = 256  # entries that tell a copy of half precision from a table of round numbers


class Dither:
    """Uniform numbers between 0 and 1, from a seed."""

    def __init__(self, seed: bytes) -> None:
        self._random = np.random.SFC64(int.from_bytes(seed, "little"))

    def draw(self, count: int, dtype: np.dtype[np.floating]) -> Vector:
        """Singles get 16 random bits each, and doubles 52."""
        if dtype == np.float64:
            return ((self._random.random_raw(count) >> np.uint64(12)) + 0.5) * 2.0**-52
        singles = np.asarray(self._random.random_raw(-(-count // 4)), "<u8").view("<u2")[:count].astype(np.float32)
        singles += 0.5
        singles *= 2.0**-16
        return singles


def power_above(number: float) -> float:
    """The smallest power of two that is at least this positive number.

    >>> power_above(3), power_above(4)
    (4.0, 4.0)
    """
    fraction, exponent = math.frexp(number)
    return math.ldexp(0.5 if fraction == 0.5 else 1.0, exponent)


def last_places(values: Vector, dtype: DType, least: float = 0.0) -> Vector:
    """The distance from each value to the next larger one of this type, or `least` if that is more."""
    of_one, of_zero = _LAST_PLACES.get(dtype, _OF_INTEGERS)
    exponent = _EXPONENTS[values.itemsize]
    places: Vector = (values.view(exponent.dtype) & exponent).view(values.dtype)
    places *= of_one
    return places.clip(max(least, of_zero), math.inf, out=places)  # several times quicker than `maximum`


def rounded_at_random(values: Vector, dither: Vector) -> Vector:
    """Whole numbers that are right on average. `values` is overwritten."""
    whole: Vector = np.floor(values)
    values -= whole
    whole += dither < values
    return whole


def stored_at_random(values: Vector, dtype: DType, dither: Dither) -> Vector:
    """Finite doubles as stored entries. The nearest ones in half precision would lose the small steps of training."""
    if dtype not in HALVES:
        return stored(values, dtype)
    places = last_places(values, dtype)
    return stored(rounded_at_random(values / places, dither.draw(len(values), values.dtype)) * places, dtype)


def half_type_of(sample: Vector, dtype: DType) -> DType | None:
    """The half-precision type from which these entries of a wider one were copied, if any.

    Such numbers fit that type, and about half of them need its last bit. Counts and tables of round numbers do not.
    """
    if dtype not in FLOATS or dtype in HALVES or len(sample) < _FEWEST_TELLING:
        return None
    if (sample.view(f"<u{sample.itemsize}") & 0xFF).any():  # the usual case, which is quick to see
        return None
    for half in HALVES:
        entries = stored(sample, half)
        if np.array_equal(values_of(entries, half), sample):
            need_last_bit = (entries.view("<u2") & 1).astype(bool) & (sample != np.rint(sample))
            return (
                half if 3 * np.count_nonzero(need_last_bit) > max(np.count_nonzero(sample), _FEWEST_TELLING) else None
            )
    return None


@dataclass(frozen=True, slots=True)
class UnitGrid:
    """The units of some entries in one sum. The arrays are all singles or all doubles."""

    dtype: DType
    base: Vector | None
    units: Vector | float

    @classmethod
    def of(cls, dtype: DType, base: Vector | None, least: float) -> UnitGrid:
        """`least`: the finest unit for which the words have room; a power of two."""
        if base is None:
            return cls(dtype, None, max(least, _LAST_PLACES.get(dtype, _OF_INTEGERS)[1]))
        return cls(dtype, base, last_places(base, dtype, least))

    def shares(self, values: Vector, share: float) -> Vector:
        """A member's share of the change, in units."""
        shares: Vector = values.copy() if self.base is None else values - self.base
        shares *= share
        shares /= self.units
        return shares

    def cover(self, values: Vector, shares: Vector, share: float, copied: DType | None, dither: Vector) -> Vector:
        """Whole units of noise that hide the low bits of `shares`. `copied`: see `half_type_of`.

        The noise never changes the sign of a share, so zeros stay zero and variances positive. A share that is a round
        number gets none, so the mean of 1, 2 and 3 is 2.
        """
        widths = last_places(values, self.dtype)
        widths /= self.units
        widths.clip(1, math.inf, out=widths)
        steps = shares / widths
        steps *= 1 / _ROUND
        widths -= 1
        widths *= steps != np.floor(steps)
        if copied is not None:
            np.maximum(widths, share * last_places(values, copied) / self.units, out=widths)
        np.minimum(widths, 2 * np.abs(shares), out=widths)
        dither -= 0.5
        widths *= dither
        return np.rint(widths, out=widths)

    def moved(self, changes: Vector, dither: Vector, error: float) -> Vector:
        """The base after changes in units, which are overwritten. `error`: the most that rounding has moved them.

        Rounding makes no variance negative, and an entry that all members have set to zero is zero.
        """
        values = rounded_at_random(changes, dither)
        values *= self.units
        if self.base is None:
            return values
        values += self.base
        errors = error * self.units
        may_be_zero = np.abs(values) <= errors
        if self.dtype in FLOATS and may_be_zero.any():
            has_fallen = np.abs(self.base) > _FALLEN * errors
            is_variance = self.base.min() >= 0
            values[may_be_zero & (has_fallen | (is_variance & (values < 0)))] = 0
        return values
