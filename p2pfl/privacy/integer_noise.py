"""Integer noise, for sums in a ring, and to avoid the leaks of floating-point noise.

Skellam noise is the difference of two Poisson numbers, which are looked up in a table of their distribution. The
table's total error is below 1e-12.
"""

import math
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from p2pfl.privacy.noise import Source, uniform

__all__ = ["MAX_TABLED", "reach", "skellam"]


MAX_TABLED = 1 << 32
"""The largest variance of `skellam`: above it, the table of a distribution takes more than 10 MB."""

Integers = npt.NDArray[np.int64]

_TAIL = 10.0  # standard deviations that the table covers on either side of the mean


def skellam(source: Source, numel: int, variance: float) -> Integers:
    """Integers from a Skellam distribution with mean 0, (numel,). Sums of such numbers are again Skellam.

    Raises ValueError for a variance that is not above 0, or is above MAX_TABLED.
    """
    if not 0 < variance <= MAX_TABLED:
        raise ValueError(f"the variance is {variance}; it must lie in (0, {MAX_TABLED}]")
    table, first = _poisson_table(variance / 2)
    counts = np.searchsorted(table, uniform(source, 2 * numel), side="right") + first
    return (counts[:numel] - counts[numel:]).astype(np.int64)


def reach(variance: float) -> int:
    """The largest absolute value that `skellam` can return."""
    return 2 * _reach(variance / 2)


def _reach(rate: float) -> int:
    """The distance from its mode that the table of a Poisson number covers."""
    return math.ceil(_TAIL * math.sqrt(rate)) + 40


@lru_cache(maxsize=4)
def _poisson_table(rate: float) -> tuple[npt.NDArray[np.float64], int]:
    """P(x <= first), P(x <= first + 1), ... of a Poisson number, without the last; computed by ratios from its mode."""
    mode, most = math.floor(rate), _reach(rate)
    first = max(0, mode - most)
    below = np.cumprod(np.arange(mode, first, -1) / rate)[::-1]
    above = np.cumprod(rate / np.arange(mode + 1, mode + most + 1))
    weights = np.concatenate((below, [1.0], above))
    return np.cumsum(weights / math.fsum(weights))[:-1], first
