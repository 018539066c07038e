"""Finds the width of the secret noise with which a member of a sum covers the last place of its numbers.

Floats are whole multiples of their last place. If members weigh theirs differently, few combinations of such multiples
give one total, so whoever reads it with more bits than the numbers have can take it apart. With uniform noise of one
last place, each addend can be any real number. That noise has no bias, and is as large as the float's own rounding.

A float32 may be a copy of a float16 or bfloat16, and then has the last place of that type. Flags, counts and other
short numbers get no noise: a little would not cover them, and enough would falsify them.
"""

from __future__ import annotations

import math
from fractions import Fraction

import numpy as np
import numpy.typing as npt

__all__ = ["NOISE_BYTES", "Singles", "covered", "last_place", "last_places", "significant_bits"]

Singles = npt.NDArray[np.float32]
NOISE_BYTES = 16
"""Of the noise of one number. They reach below the last bit of an exact sum."""
_FLOAT32, _FLOAT16, _BFLOAT16 = 24, 11, 8  # significant bits
_EXPONENT = 0x7F80_0000
_BELOW_FLOAT16 = (1 << _FLOAT32 - _FLOAT16) - 1
_BELOW_BFLOAT16 = (1 << _FLOAT32 - _BFLOAT16) - 1
_SMALLEST_FLOAT16 = 2.0**-24
_FEWEST_ELSEWHERE = 6  # uses of the last bit beyond its commonest size; a few round numbers can look like floats
_GLANCE = 64  # entries that nearly always show the type


def significant_bits(values: Singles) -> int:
    """The significant bits of the type in which these numbers were computed; 0 if they are too short to tell.

    >>> weights = np.linspace(0.1, 0.9, 60, dtype="f")
    >>> [significant_bits(np.float32(each)) for each in (weights, np.float16(weights), np.arange(2000) / 2)]
    [24, 11, 0]
    """
    bits = values.view(np.uint32)
    if bits.item(0) & _BELOW_FLOAT16:  # saves a pass over nearly every float32
        return _FLOAT32
    used = int(np.bitwise_or.reduce(bits))
    if used & _BELOW_FLOAT16:
        return _FLOAT32
    found = _FLOAT16 if used & _BELOW_BFLOAT16 else _BFLOAT16
    if _are_floats(values[:_GLANCE], found) or _are_floats(values, found):
        return found
    return 0


def _are_floats(values: Singles, bits: int) -> bool:
    """Floats use their last bit at every size. Multiples of a fixed step do so only between two powers of two."""
    words = values.view(np.uint32)
    exponents = words[words & (1 << _FLOAT32 - bits) > 0] & _EXPONENT
    elsewhere = len(exponents) - np.bincount(exponents >> _FLOAT32 - 1).max(initial=0)
    return bool(elsewhere >= _FEWEST_ELSEWHERE) and not np.array_equal(values, np.rint(values))


def last_place(value: float, bits: int) -> float:
    """The unit in the last place of a number, for a type with so many significant bits."""
    unit = math.ldexp(1.0, math.frexp(value)[1] - bits)
    return max(unit, _SMALLEST_FLOAT16) if bits == _FLOAT16 else unit


def last_places(values: Singles, bits: int, units: Singles) -> Singles:
    """Fill `units` with the `last_place` of each number, or with 0 where that is 0.

    >>> last_places(np.float32([1.5, -300, 0]), 8, np.empty(3, "f")).tolist()
    [0.0078125, 2.0, 0.0]
    """
    np.bitwise_and(values.view(np.uint32), _EXPONENT, out=units.view(np.uint32))
    units *= 2.0 ** (1 - bits)
    if bits == _FLOAT16:
        units[(units > 0) & (units < _SMALLEST_FLOAT16)] = _SMALLEST_FLOAT16
    return units


def covered(mean: float, weight: float, noise: bytes) -> Fraction:
    """The weight times a mean that may have been a float32, with secret `noise` in that last place.

    A product that is a whole number but for that place, as a count of right answers is, becomes that number.

    >>> covered(float(np.float32(0.7)), 1210, bytes(NOISE_BYTES))
    Fraction(847, 1)
    """
    total = Fraction(float(mean)) * Fraction(weight)
    width = Fraction(weight) * Fraction(last_place(mean, _FLOAT32))
    if abs(total - round(total)) <= width / 2:
        return Fraction(round(total))
    return total + width * (Fraction(int.from_bytes(noise), 256 ** len(noise)) - Fraction(1, 2))
