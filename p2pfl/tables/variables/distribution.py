"""The distribution of a column from counts in 4,096 cells, which sites can add up: quantiles, and bins.

The edges lie at mean + deviation × sinh(u) / 8, for u evenly from -8 to 8. So cells are 0.0005 deviations wide near the
mean, and grow towards the tails. A cell includes its upper edge. The outermost cells also take all values beyond them.

That is too coarse if a long tail or some far values decide the deviation. Up to 4,096 more edges then divide the
powers of two that the quantiles lie between, which an earlier sum has found.
"""

import math
from collections import Counter
from collections.abc import Sequence
from fractions import Fraction

import numpy as np

from p2pfl.data.site_table import Counts, Numbers

__all__ = [
    "CELLS", "cell_edges", "cells_of", "even_bins", "even_cuts", "knots_of", "merged_bins", "octave_edges",
    "quantile", "roundest", "upper_edge",
]  # fmt: skip

CELLS = 4096
_QUANTILES = 33
_CROWDED = 0.01  # the share of the rows in one cell
_BINS = 10
_FEW = 20  # a column with values in at most so many cells gets a bin for each


def cell_edges(mean: float, deviation: float, knots: Sequence[float] = ()) -> Numbers:
    """The edges of the cells. Rounding removes the last bits of sinh, which differ between processors."""
    edges = mean + deviation * np.sinh(np.linspace(-8, 8, CELLS + 1)).astype(np.float32).astype(np.float64) / 8
    if len(knots) < 2:
        return edges
    parts = CELLS // (len(knots) - 1)
    between = (np.array(knots[:-1])[:, None] + np.diff(knots)[:, None] * np.arange(parts) / parts).ravel()
    return np.sort(np.concatenate([edges, between, knots[:1], knots[-1:], knots[-1:]]))  # the outermost ones are open


def octave_edges() -> Numbers:
    """The edges of cells that suit any column roughly: 0, and the powers of two with both signs."""
    powers = np.ldexp(1.0, np.arange(-64, 129))
    return np.concatenate([-powers[::-1], [0.0], powers])


def knots_of(octaves: Numbers, edges: Numbers, least: int, *, whole: bool) -> list[float]:
    """Rough quantiles that have `least` persons on each side, between powers of two; none if `edges` will do.

    `octaves`: the persons in each cell of `octave_edges`. `whole`: whether all values are whole numbers.
    """
    powers = octave_edges()
    spread = np.where(powers[1:] == 0, 0, octaves)  # no finer cell parts the zeros
    expected = np.diff(np.interp(edges, powers[1:], np.cumsum(spread)))
    below = np.cumsum(octaves)
    if expected[np.diff(edges) > whole].max(initial=0) <= 1 + _CROWDED * below[-1] or below[-1] < 2 * least:
        return []
    cells = np.searchsorted(below, np.linspace(max(least, 0.5), below[-1] - max(least - 1, 0.5), _QUANTILES))
    found = ((*powers[cell : cell + 2].tolist(), parts) for cell, parts in Counter(cells.tolist()).items())
    return sorted({low + (high - low) * part / parts for low, high, parts in found for part in range(parts + 1)})


def cells_of(values: Numbers, edges: Numbers) -> Counts:
    """The cell of each value."""
    return np.searchsorted(edges[1:-1], values)


def quantile(counts: Counts, edges: Numbers, share: float) -> float:
    """A quantile, within one cell. It interpolates between two ranks, as numpy and pandas do by default."""
    rank = (int(counts.sum()) - 1) * share
    cells = np.searchsorted(np.cumsum(counts), [math.floor(rank), math.ceil(rank)], side="right")
    low, high = (roundest(edges[cell], edges[cell + 1]) for cell in cells)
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


def even_cuts(counts: Counts, shares: Counts, edges: Numbers, bins: int, least: int, *, whole: bool) -> list[float]:
    """The cuts between at most so many bins of about equal size, each with `least` of the `shares` of persons."""
    starts = merged_bins(shares[None], even_bins(counts, bins, bins), least)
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
    return float(math.floor(edges[last + 1])) if whole else roundest(edges[last + 1], edges[start])


def roundest(low: float, high: float) -> float:
    """The number with the fewest decimal digits above `low`, up to `high`.

    >>> roundest(53.998, 54.003), roundest(-0.1, 0.2), roundest(2.2991, 2.3004), roundest(1.5, 1.5)
    (54.0, 0.0, 2.3, 1.5)
    """
    if low >= high:
        return float(high)
    step = Fraction(10) ** (math.floor(math.log10(max(abs(low), abs(high)))) + 1)
    while (found := Fraction(high) // step * step) <= low:
        step /= 10
    return float(found)
