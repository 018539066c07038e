"""Writes numbers as several words each, so that their sum is exact or nearly so.

A digit has up to 24 bits and a sign. All members' digits add up within a word, so no carry is needed before the end.
Scales are powers of two, which makes sums such as 0.5 + 0.25 exact.
"""

import math
from dataclasses import dataclass

import numpy as np

from p2pfl.sums.vectors import Vector

__all__ = [
    "INTEGER_DIGITS", "MOST_MEMBERS", "WordFormat", "integer_mean", "integer_total", "write_integers",
]  # fmt: skip

MOST_MEMBERS = 128
INTEGER_DIGITS = 3
_BITS = 24
_FIRST_BITS = 29  # the range bounds the sum of the first digits, so they need no room for the members


@dataclass(frozen=True, slots=True)
class WordFormat:
    """The room for a total in each word."""

    bits: int = 32
    """With the sign."""
    members: int = MOST_MEMBERS
    """The most that add to it."""

    def write(self, digits: Vector, values: Vector, range_: float) -> None:
        """Write one row of `digits` after the other, the most significant first. `range_` bounds the values' sum."""
        rest = values * 2.0 ** self._exponent(range_)
        whole = np.empty_like(rest)
        for row in digits[:-1]:
            row[:] = np.rint(rest, out=whole)
            rest -= whole
            rest *= 1 << self._digit_bits
        digits[-1] = np.rint(rest, out=whole)

    def total(self, digits: Vector, range_: float, dtype: type[np.floating]) -> Vector:
        """The sum of the values, from the sum of their digits."""
        total: Vector = digits[0].astype(dtype)
        for row in digits[1:]:
            total *= 1 << self._digit_bits
            total += row
        total *= self.resolution(range_, len(digits))
        return total

    def resolution(self, range_: float, digits: int) -> float:
        """The value of the last of so many digits."""
        return math.ldexp(1.0, -self._exponent(range_) - self._digit_bits * (digits - 1))

    @property
    def _digit_bits(self) -> int:
        return min(_BITS, self.bits - 1 - (self.members - 1).bit_length())

    def _exponent(self, range_: float) -> int:
        return min(_FIRST_BITS, self.bits - 2) - math.frexp(range_)[1]


def write_integers(digits: Vector, values: Vector) -> None:
    """Write integers of up to 64 bits, the least significant digit first. Small ones have only that digit."""
    is_negative = values < 0
    wrapped = values.astype(np.uint64)
    magnitudes = np.where(is_negative, -wrapped, wrapped)
    digits[INTEGER_DIGITS:] = 0
    for place, row in enumerate(digits[:INTEGER_DIGITS]):
        digit = (magnitudes >> np.uint64(place * _BITS) & np.uint64((1 << _BITS) - 1)).astype(np.int32)
        row[:] = np.where(is_negative, -digit, digit)


def integer_total(digits: Vector, dtype: np.dtype[np.generic]) -> Vector | None:
    """The exact sum, in this type; None if it does not fit. The sum of truth values says whether any is true."""
    wrapped = sum(row.astype(np.int64) << place * _BITS for place, row in enumerate(digits))
    total = np.asarray(wrapped).astype(dtype)
    if dtype == np.bool_:
        return total
    estimate = sum(np.ldexp(row.astype(np.float64), place * _BITS) for place, row in enumerate(digits))
    half_of_wrap = 2.0 ** (8 * dtype.itemsize - 1)
    return total if (np.abs(total - estimate) < half_of_wrap).all() else None


def integer_mean(digits: Vector, count: int) -> tuple[Vector, Vector]:
    """The exact sum divided by `count`: the quotient modulo 2^64, rounded down, and the remainder."""
    quotient = np.zeros(digits.shape[1], np.int64)
    rest = np.zeros(digits.shape[1], np.int64)
    for row in digits[INTEGER_DIGITS - 1 :: -1]:
        digit, rest = np.divmod((rest << _BITS) + row, count)
        quotient = (quotient << _BITS) + digit
    return quotient, rest
