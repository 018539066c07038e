"""The distribution of a column from counts in 4,096 cells, which sites can add up: quantiles, and bins.

The edges lie at mean + deviation × sinh(u) / 8, for u evenly from -8 to 8. So cells are 0.0005 deviations wide near the
mean, and grow towards the tails. A cell includes its upper edge. The outermost cells also take all values beyond them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction

import numpy as np

from p2pfl.learn.columns.site_table import Counts, Numbers

__all__ = ["CELLS", "cell_edges", "cells_of", "even_bins", "even_cuts", "merged_bins", "quantile", "upper_edge"]

CELLS = 4096
_BINS = 10
_FEW = 20  # a column with values in at most so many cells gets a bin for each


def cell_edges(mean: float, deviation: float) -> Numbers:
    """The 4,097 edges of the cells. Rounding removes the last bits of sinh, which differ between processors."""
    return mean + deviation * np.sinh(np.linspace(-8, 8, CELLS + 1)).astype(np.float32).astype(np.float64) / 8


def cells_of(values: Numbers, edges: Numbers) -> Counts:
    """The cell of each value."""
    return np.searchsorted(edges[1:-1], values)


def quantile(counts: Counts, edges: Numbers, share: float) -> float:
    """A quantile, within one cell. It interpolates between two ranks, as numpy and pandas do by default."""
    rank = (int(counts.sum()) - 1) * share
    cells = np.searchsorted(np.cumsum(counts), [math.floor(rank), math.ceil(rank)], side="right")
    low, high = (_roundest(edges[cell], edges[cell + 1]) for cell in cells)
    return low + (high - low) * (rank - math.floor(rank))


def even_bins(counts: Counts, bins: int = _BINS, few: int = _FEW) -> list[int]:
    """The first cell of each of about so many bins with equally many values. A value that many rows share takes one."""
    occupied: list[int] = np.flatnonzero(counts).tolist()
    if len(occupied) <= few:
        return [0, *occupied[1:]]
    starts, left, held = [0], int(counts.sum()), 0
    for cell in occupied:
        if held * (bins + 1 - len(starts)) >= left:
            starts.append(cell)
            left, held = left - held, 0
        held += int(counts[cell])
    return starts


def even_cuts(
    counts: Counts, edges: Numbers, bins: int, least: int, *, whole: bool, behind: Counts | None = None
) -> list[float]:
    """The cuts between at most so many bins of about equal size, each with `least` values, or so much of `behind`."""
    starts = merged_bins((counts if behind is None else behind)[None], even_bins(counts, bins, bins), least)
    return [upper_edge(counts, edges, start, whole=whole) for start in starts[1:bins]]


def merged_bins(counts: Counts, starts: Sequence[int], least: int) -> list[int]:
    """Merge neighbouring bins until each has `least` values in every row of `counts`, or only one is left."""
    below = np.concatenate([np.zeros((len(counts), 1), np.int64), np.cumsum(counts, 1)], 1)
    kept = [0]
    for start in starts[1:]:
        if min((below[:, start] - below[:, kept[-1]]).min(), (below[:, -1] - below[:, start]).min()) >= least:
            kept.append(start)
    return kept


def upper_edge(counts: Counts, edges: Numbers, start: int, *, whole: bool) -> float:
    """A round number such that exactly the values of the cells before `start` are at most this number.

    `whole`: whether all values are whole numbers.
    """
    last = int(np.flatnonzero(counts[:start])[-1])
    return float(math.floor(edges[last + 1])) if whole else _roundest(edges[last + 1], edges[start])


def _roundest(low: float, high: float) -> float:
    """The number with the fewest decimal digits above `low`, up to `high`.

    >>> _roundest(53.998, 54.003), _roundest(-0.1, 0.2), _roundest(2.2991, 2.3004), _roundest(1.5, 1.5)
    (54.0, 0.0, 2.3, 1.5)
    """
    if low >= high:
        return float(high)
    step = Fraction(10) ** (math.floor(math.log10(max(abs(low), abs(high)))) + 1)
    while (found := Fraction(high) // step * step) <= low:
        step /= 10
    return float(found)
