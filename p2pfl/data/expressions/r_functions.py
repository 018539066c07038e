"""Functions of R that numpy lacks, or computes in another way."""

from collections.abc import Sequence

import numpy as np

from p2pfl.data.site_column import Numbers, SiteColumn

__all__ = ["band_places", "crossed", "labelled", "rounded"]


def labelled(places: Numbers, labels: Sequence[str]) -> SiteColumn:
    """A factor from the place of each cell among these labels. Equal labels are one level."""
    levels = tuple(dict.fromkeys(labels))
    merged = np.array([*map(levels.index, labels), np.nan])
    return SiteColumn(merged[np.nan_to_num(places, nan=len(labels)).astype(np.int64)], levels, is_ordered=True)


def band_places(x: Numbers, breaks: Sequence[float], *, right: bool, closed: bool) -> Numbers:
    """The band of each number, as R's `cut` finds it; NaN outside of all. `closed` is its `include.lowest`."""
    places = np.searchsorted(breaks, x, side="left" if right else "right") - 1.0
    last = len(breaks) - 2
    if closed:
        places[x == breaks[0 if right else -1]] = 0 if right else last
    return np.where((places < 0) | (places > last) | np.isnan(x), np.nan, places)


def crossed(one: SiteColumn, other: SiteColumn) -> SiteColumn:
    """A category for each pair of values that occurs, named as by R's `interaction`."""
    one, other = one.as_categories(), other.as_categories()
    firsts, seconds = one.values or (), other.values or ()
    codes = one.cells * len(seconds) + other.cells
    known = ~np.isnan(codes)
    pairs, codes[known] = np.unique(codes[known], return_inverse=True)
    names = [f"{firsts[int(pair) // len(seconds)]}.{seconds[int(pair) % len(seconds)]}" for pair in pairs]
    return SiteColumn(codes, tuple(names))


def rounded(x: Numbers, digits: Numbers) -> Numbers:
    """R's `round`: the nearer of the two candidates as floats, and the even one of two that are equally near."""
    factor = 10.0**digits
    steps = np.floor(x * factor)
    down, up = steps / factor, np.ceil(x * factor) / factor
    is_tie = x - down == up - x
    return np.where((x - down < up - x) | (is_tie & (steps % 2 == 0)), down, up)
