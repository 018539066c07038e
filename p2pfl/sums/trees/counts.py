"""Finds the whole counts behind weighted ratios, so that a member adds those and not their rounding errors.

An accuracy k / n with the weight n is k plus n times the ratio's rounding error. That error depends on k and on n, so
the last bits of a total would tell the members' counts apart. A total of the counts themselves has no such bits.

Nobody says which numbers are ratios, so each number is read as one if its rounding error allows that. Any other number
that passes is moved by no more than such an error.
"""

import numpy as np

from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType

__all__ = ["MOST_RATIOS", "cut_to", "whole_counts"]

MOST_RATIOS = 1 << 10
"""The entries of a leaf. They allow a score for each of ImageNet's classes, and leave out the matrices of a model."""
_PERCENT = 100
_DOUBLE, _SINGLE = 53, 24  # significant bits
_HALVES: dict[DType, int] = {"f16": 11, "bf16": 8}
_ROUNDINGS = 4  # 100 * (1 - k * (1 / n)) is rounded so often
_ROUND_BITS = 4  # numbers such as 0.75 and 2.5 are far more often exact than rounded
_PERCENT_BITS = _SINGLE + 11  # 100 * (1 - x) as a double has no more, if x is a single above 1 %
_COUNT_BITS = 16  # with more, too many true doubles would pass for the product of a single and a count


def whole_counts(values: Vector, dtype: DType, weight: float) -> Vector:
    """The whole number that each double is meant to be once it is weighted, or else 0. `dtype`: that of their leaf.

    >>> whole_counts(np.array([np.float32(2 / 7), 100 * (1 - 2 / 7), 0.3]), "f64", 7).tolist()
    [2.0, 500.0, 0.0]
    """
    weighted = values * weight
    step = np.where(_come_from_singles(values, weighted), 2.0**-_SINGLE, 2.0**-_DOUBLE)
    counts = np.zeros_like(values)
    for unit in (_PERCENT, 1):  # the nearer count comes last, and wins
        nearest = unit * np.rint(weighted / unit)
        distances = np.abs(weighted - nearest) / weight
        is_count = distances <= _errors(values, step, unit)
        # Half precision explains nearly any single number, so it must explain the whole leaf.
        is_count |= (distances <= _half_errors(values, dtype, unit)).all()
        np.copyto(counts, nearest, where=is_count)
    is_round = values == cut_to(values, _ROUND_BITS)
    counts[is_round & (counts != weighted)] = 0
    return counts


def cut_to(values: Vector, bits: int) -> Vector:
    """The nearest doubles with so many significant bits."""
    fractions, exponents = np.frexp(values)
    mantissas = np.rint(fractions * 2.0**bits)
    return np.asarray(np.ldexp(mantissas, exponents - bits))


def _is_whole(values: Vector) -> Vector:
    return np.asarray(values == np.rint(values))


def _come_from_singles(values: Vector, weighted: Vector) -> Vector:
    """A leaf's type does not tell, since `float(accuracy)` is a double. But its last bits are then zero."""
    is_ratio = (values == cut_to(values, _PERCENT_BITS)) & (np.abs(values) <= _PERCENT)
    # The script has multiplied by counts itself, as in a mean over batches. Dividing and weighting has rounded twice.
    sizes = np.abs(weighted)
    is_product = np.abs(weighted - cut_to(weighted, _SINGLE + _COUNT_BITS)) <= np.spacing(sizes)
    return np.asarray(is_ratio | (is_product & (sizes < 1 << _COUNT_BITS)))


def _errors(values: Vector, step: Vector, unit: int) -> Vector:
    """The most that rounding has moved a ratio. `step`: the last place of its type below 1. `unit`: 1 or 100."""
    sizes = np.abs(values)
    # A small 1 - k / n has the error of a number near 1, and no finer bits than that.
    may_be_difference = _is_whole(sizes / step)
    return np.asarray(_ROUNDINGS * step * np.where(may_be_difference, np.maximum(sizes, unit), sizes))


def _half_errors(values: Vector, dtype: DType, unit: int) -> Vector:
    """As `_errors`, for a leaf in half precision or a copy of one; else zeros. Its bits are too few for any slack."""
    ratios = values / unit
    errors = np.zeros_like(values)
    if not ((ratios >= 0) & (ratios <= 1)).all():
        return errors
    for half, bits in _HALVES.items():
        step = 2.0**-bits
        if dtype == half and unit == _PERCENT:  # both the ratio and the product were rounded
            errors = 2 * step * values
        elif dtype == half or (dtype not in _HALVES and np.array_equal(ratios, cut_to(ratios, bits))):
            last_places = np.where(_is_whole(ratios / step), step, np.ldexp(step, np.frexp(ratios)[1]))
            errors = np.maximum(errors, unit * last_places / 2)
    return errors
