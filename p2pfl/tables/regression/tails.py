"""The tails of the normal, t, F and chi-squared distributions, with the same bits on every host; see portable.py.

The continued fractions are 8.9.2 and 8.17.22 of NIST's Digital Library of Mathematical Functions.
"""

import math
from collections.abc import Iterator
from itertools import count, islice

from p2pfl.tables.variables.portable import portable_exp, portable_log

__all__ = ["NORMAL_95", "chi_squared_tail", "critical_value", "f_tail", "two_sided"]

NORMAL_95 = 1.959963984540054
"""A normal variable is within so many deviations of its mean with probability 0.95."""
_PRECISION, _TINY, _MAX_TERMS = 1e-15, 1e-300, 100_000
_STIRLING = (1 / 12, -1 / 360, 1 / 1260, -1 / 1680, 1 / 1188)
_STIRLING_FROM = 20


def chi_squared_tail(value: float, freedom: int) -> float:
    """The probability of a larger value."""
    shape, half = freedom / 2, value / 2
    if half <= 0:
        return 1.0
    front = float(portable_exp(shape * _log(half) - half - _log_gamma(shape)))
    if half > shape + 1:
        return front / _fraction(half + 1 - shape, ((k * (shape - k), half + 2 * k + 1 - shape) for k in count(1)))
    term = series = 1 / shape
    while term > _PRECISION * series:
        shape += 1
        term *= half / shape
        series += term
    return 1 - front * series


def two_sided(statistic: float, freedom: int | None = None) -> float:
    """The p-value of a statistic that follows Student's t, or without `freedom` the normal distribution."""
    square = statistic * statistic
    return chi_squared_tail(square, 1) if freedom is None else f_tail(square, 1, freedom)


def f_tail(value: float, between: int, within: float) -> float:
    """The probability of a larger value of Fisher's F with these degrees of freedom."""
    if value <= 0:
        return 1.0
    a, b, scaled = within / 2, between / 2, between * value
    inner, outer = within / (within + scaled), scaled / (within + scaled)
    beta = _log_gamma(a) + _log_gamma(b) - _log_gamma(a + b)
    front = float(portable_exp(a * _log(inner) + b * _log(outer) - beta))
    if inner < (a + 1) / (a + b + 2):
        return front / a / _fraction(1.0, _beta_terms(a, b, inner))
    return 1 - front / b / _fraction(1.0, _beta_terms(b, a, outer))


def critical_value(freedom: int | None = None) -> float:
    """The statistic whose two-sided p-value is 0.05."""
    if freedom is None:
        return NORMAL_95
    low, high = NORMAL_95, 13.0
    while low < (middle := (low + high) / 2) < high:
        low, high = (middle, high) if two_sided(middle, freedom) > 0.05 else (low, middle)
    return high


def _log(value: float) -> float:
    return float(portable_log(value))


def _log_gamma(value: float) -> float:
    """Stirling's series, after raising the argument to where that is exact."""
    product, series = 1.0, 0.0
    while value < _STIRLING_FROM:
        product, value = product * value, value + 1
    for factor in reversed(_STIRLING):
        series = factor + series / (value * value)
    return (value - 0.5) * _log(value) - value + series / value + _log(math.sqrt(math.tau) / product)


def _beta_terms(a: float, b: float, x: float) -> Iterator[tuple[float, float]]:
    for m in count():
        yield -(a + m) * (a + b + m) * x / ((a + 2 * m) * (a + 2 * m + 1)), 1.0
        yield (m + 1) * (b - m - 1) * x / ((a + 2 * m + 1) * (a + 2 * m + 2)), 1.0


def _fraction(first: float, terms: Iterator[tuple[float, float]]) -> float:
    """first + a1 / (b1 + a2 / (b2 + ...)) for terms (a, b), by Lentz's method."""
    value, upper, lower = first, first, 0.0
    for numerator, denominator in islice(terms, _MAX_TERMS):
        upper, lower = denominator + numerator / upper or _TINY, 1 / (denominator + numerator * lower or _TINY)
        value *= upper * lower
        if abs(upper * lower - 1) < _PRECISION:
            break
    return value
