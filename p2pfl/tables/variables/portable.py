"""Arithmetic that gives the same bits on every host, for peers that advance by themselves.

BLAS, LAPACK, and the `exp` and `log` of numpy and of C choose their code by the CPU, and their last digits differ.
These functions use only single additions, products, quotients and roots, which IEEE 754 defines, in a fixed order.
"""

import math

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pfl.data.site_table import Numbers

__all__ = ["combined", "gram", "portable_exp", "portable_log", "product", "root_of", "swept"]

_LN2_HIGH, _LN2_LOW = 2977044471 / (1 << 32), 1.9082149292705877e-10  # the first has an exact product with exponents
_BLOCK = 1024  # rows that fit into the cache


def portable_exp(values: ArrayLike) -> Numbers:
    """The exponential function, within two units of the last place. Arguments above 709 count as 709."""
    given = np.clip(np.asarray(values, np.float64), -750.0, 709.0)
    twos = np.rint(given / (_LN2_HIGH + _LN2_LOW))
    rest, series = given - twos * _LN2_HIGH - twos * _LN2_LOW, np.ones_like(given)
    for power in range(14, 0, -1):
        series = 1 + series * rest / power
    return np.asarray(np.ldexp(series, np.nan_to_num(twos).astype(np.int32)))


def portable_log(values: ArrayLike) -> Numbers:
    """The natural logarithm of positive numbers, within a few units of the last place."""
    fraction, twos = np.frexp(np.asarray(values, np.float64))
    low = fraction < math.sqrt(0.5)
    fraction, twos = np.where(low, 2 * fraction, fraction), twos - low
    ratio, series = (fraction - 1) / (fraction + 1), np.zeros_like(fraction)
    square = ratio * ratio
    for power in range(23, 0, -2):
        series = 1 / power + series * square
    return np.asarray(twos * _LN2_HIGH + (2 * ratio * series + twos * _LN2_LOW))


def combined(matrix: Numbers, factors: ArrayLike) -> Numbers:
    """`matrix @ factors`."""
    return np.asarray((np.ascontiguousarray(matrix) * np.asarray(factors)).sum(1))


def product(left: Numbers, right: Numbers) -> Numbers:
    """`left @ right`."""
    return np.array([combined(right.T, row) for row in left])


def root_of(matrix: Numbers) -> Numbers | None:
    """The lower triangle L with `L @ L.T == matrix`, by Cholesky's method; None unless the matrix is positive definite.

    >>> root_of(np.array([[4.0, 2.0], [2.0, 10.0]])).tolist(), root_of(np.array([[1.0, 2.0], [2.0, 1.0]]))
    ([[2.0, 0.0], [1.0, 3.0]], None)
    """
    work, root = matrix.copy(), np.zeros_like(matrix)
    for place in range(len(work)):
        if not work[place, place] > 0:
            return None
        root[place:, place] = work[place:, place] / math.sqrt(work[place, place])
        work -= root[:, place, None] * root[:, place]
    return root


def gram(matrix: Numbers, weights: Numbers) -> Numbers:
    """`matrix.T @ diag(weights) @ matrix`."""
    upper = np.zeros((matrix.shape[1], matrix.shape[1]))
    for start in range(0, len(matrix), _BLOCK):
        columns = np.ascontiguousarray(matrix[start : start + _BLOCK].T)
        for place, column in enumerate(columns * weights[start : start + _BLOCK]):
            upper[place, place:] += (columns[place:] * column).sum(1)
    return upper + np.triu(upper, 1).T


def swept(matrix: Numbers, floors: Numbers) -> tuple[Numbers, NDArray[np.bool_]]:
    """Invert a positive semidefinite matrix column by column, and skip each column whose pivot is not above its floor.

    Returns the matrix and the kept columns. Among those it holds the inverse. In their rows, a skipped column holds the
    factors with which they add up to it. J. H. Goodnight: "A tutorial on the SWEEP operator", 1979.

    >>> found, kept = swept(np.array([[2.0, 4.0], [4.0, 8.0]]), np.zeros(2))
    >>> found[0].tolist(), kept.tolist()
    ([0.5, 2.0], [True, False])
    """
    work, kept = matrix.copy(), np.zeros(len(matrix), np.bool_)
    for place in range(len(work)):
        if (pivot := work[place, place]) > floors[place]:
            row, column = work[place] / pivot, work[:, place].copy()
            work -= column[:, None] * row
            work[place], work[:, place] = row, -column / pivot
            work[place, place], kept[place] = 1 / pivot, True
    return work, kept
