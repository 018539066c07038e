"""Sums of squares and of products without rounding errors, so that every host and every BLAS gives the same bits."""

from fractions import Fraction

import numpy as np

from p2pfl.data.site_table import Counts, Numbers
from p2pfl.sums.protocols.exact import exact_sum

__all__ = ["exact_products", "exact_squares"]

_DIGIT_BITS, _DIGITS = 20, 4
_BLOCK = 1 << 12  # rows: their products of two digits add up to at most 2^52, which float64 holds exactly
_HALF_BITS = 26


def exact_squares(values: Numbers, name: str) -> Fraction:
    """The sum of the squares; see `exact_sum`. Each value is split in two halves, whose products are exact.

    T. J. Dekker: "A floating-point technique for extending the available precision", Numerische Mathematik 18, 1971.
    """
    spread = values * (2.0 ** (_HALF_BITS + 1) + 1)
    high = spread - (spread - values)
    low = values - high
    return exact_sum(high * high, name) + exact_sum(2 * high * low, name) + exact_sum(low * low, name)


def exact_products(left: Numbers, right: Numbers) -> list[list[Fraction]]:
    """`left.T @ right` for finite numbers, after cutting each column to 80 bits below its largest value.

    >>> exact_products(np.array([[2.0**60], [1.0], [-(2.0**60)]]), np.ones((3, 1)))
    [[Fraction(1, 1)]]
    """
    tops = [np.frexp(np.abs(each).max(0, initial=0.0))[1].astype(np.int64) for each in (left, right)]
    shape = (_DIGITS, left.shape[1], _DIGITS, right.shape[1])
    high, low = np.zeros(shape, np.int64), np.zeros(shape, np.int64)
    for start in range(0, len(left), _BLOCK):
        first, second = (
            _digits(each[start : start + _BLOCK], top) for each, top in zip((left, right), tops, strict=True)
        )
        block = (first.T @ second).astype(np.int64).reshape(len(first.T) // shape[1], shape[1], -1, shape[3])
        high[: len(block), :, : block.shape[2]] += block >> _HALF_BITS
        low[: len(block), :, : block.shape[2]] += block & ((1 << _HALF_BITS) - 1)
    parts = (high.astype(object) << _HALF_BITS) + low.astype(object)
    places = range(_DIGITS)
    whole = sum(parts[a, :, b] << _DIGIT_BITS * (2 * _DIGITS - 2 - a - b) for a in places for b in places)
    rows, columns = ([Fraction(2) ** (top - _DIGITS * _DIGIT_BITS) for top in each.tolist()] for each in tops)
    return [
        [value * row * column for value, column in zip(line, columns, strict=True)]
        for line, row in zip(np.asarray(whole).tolist(), rows, strict=True)
    ]


def _digits(values: Numbers, tops: Counts) -> Numbers:
    """The digits of all columns side by side, the highest first. It ends early if the rest is zero."""
    rest, digits = np.ldexp(values, -tops), list[Numbers]()
    while not digits or (len(digits) < _DIGITS and rest.any()):
        rest *= 2.0**_DIGIT_BITS
        digits.append(np.trunc(rest))
        rest -= digits[-1]
    return np.hstack(digits)
