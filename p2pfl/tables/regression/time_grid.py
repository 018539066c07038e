"""A grid of times on which sites count events, and the merging of its cells. A cell includes its upper edge."""

import math
from itertools import pairwise
from typing import Self

import numpy as np
from msgspec import Struct
from numpy.typing import ArrayLike

from p2pfl.data.site_table import Counts, Numbers
from p2pfl.errors import CourseError
from p2pfl.tables.variables.design import Design
from p2pfl.tables.variables.distribution import merged_bins
from p2pfl.tables.variables.persons import PERSON, Persons, persons_in, shares_at

__all__ = ["TimeGrid", "TimeIntervals", "merged_cells", "octave_counts"]

_LOWEST, _OCTAVES = -40, 128
_USUAL_CELLS, _MAX_CELLS = 4096, 65_536
_SLACK = 1e-9  # of a step: 1.1 / 0.1 is a little above 11


def octave_counts(times: Numbers) -> Counts:
    """The times between each two powers of two. Their total tells the length of the grid, but no maximum."""
    return np.bincount(np.clip(np.frexp(times[times > 0])[1] - _LOWEST, 0, _OCTAVES - 1), minlength=_OCTAVES)


def _usual_span(octaves: Counts, least: int) -> float:
    """The time up to which cells are equal. It follows from the median and the lowest tenth, not from far times."""
    rows = octaves.sum()
    low, middle = np.searchsorted(np.cumsum(octaves), [max(rows / 10, least), max(rows / 2, least)]).tolist()
    return math.ldexp(1.0, min(low + 4, middle + 1) + _LOWEST)


def _round_above(least: float) -> float:
    return min(step for power in range(-20, 30) for digit in "125" if (step := float(f"{digit}e{power}")) >= least)


class TimeGrid(Struct, frozen=True):
    """The times 0, `step`, 2 `step`, and so on. With `parts`, the cells grow after 4,096 steps."""

    step: float = 1.0
    size: int = 1
    parts: int = 0
    """The cells for each further doubling of the time."""

    def __post_init__(self) -> None:
        most = min(_MAX_CELLS, _USUAL_CELLS + 2 * _OCTAVES * self.parts) if self.parts else _MAX_CELLS
        if not (0 < self.step < math.inf and 0 < self.size <= most + 1 and 0 <= self.parts <= _USUAL_CELLS):
            raise ValueError("the grid of times is impossible")

    @classmethod
    def over(cls, octaves: Counts, step: float, design: Design, *, whole: bool) -> Self:
        """The grid for the total of `octave_counts`. `step`: 0 chooses a round one. Raises CourseError."""
        span = math.ldexp(1.0, int(np.flatnonzero(octaves).max(initial=0)) + _LOWEST)
        usual = min(span, _usual_span(octaves, design.min_rows))
        chosen, step = step, step or _round_above(max(usual / _USUAL_CELLS, whole))
        if not chosen and span / step > _USUAL_CELLS:
            doublings = (math.ceil(span / step / _USUAL_CELLS) - 1).bit_length()
            parts = _USUAL_CELLS // 2 >> (doublings // 16).bit_length()
            return cls(step, _USUAL_CELLS + doublings * parts + 1, parts)
        if span / step > _MAX_CELLS:
            raise CourseError(
                f"course.step is {step:g}, which divides the times into more than {_MAX_CELLS:,} cells",
                remedy=f"raise it to {_round_above(span / _MAX_CELLS):g}",
            )
        return cls(step, math.ceil(span / step) + 1)

    def _steps(self, cells: ArrayLike) -> Numbers:
        """The upper edges of cells, in steps."""
        if not self.parts:
            return np.asarray(cells, np.float64)
        doublings, part = np.divmod(np.asarray(cells) - _USUAL_CELLS, self.parts)
        return np.where(doublings < 0, cells, np.ldexp(_USUAL_CELLS * (1 + part / self.parts), doublings))

    def cells(self, times: Numbers) -> Counts:
        """The cell of each time."""
        return np.searchsorted(self._steps(np.arange(self.size - 1)), times / self.step - _SLACK)

    def time(self, cell: int | np.integer) -> float:
        """The upper edge of a cell."""
        return float(f"{self._steps(cell) * self.step:.12g}")

    def rounded(self, times: Numbers, persons: Persons) -> list[int]:
        """The rows whose time is no edge of a cell, their persons, and the persons of the other rows."""
        edges = self._steps(self.cells(times))
        between = np.abs(edges - times / self.step) > _SLACK * edges.clip(1)
        return [int(between.sum()), persons_in(persons, between), persons_in(persons, ~between)]

    def totals(self, times: Numbers, events: Numbers, persons: Persons, kinds: int = 2) -> dict[str, Counts]:
        """The censorings in each cell and then each kind of events, as "times"; with `persons`, also "shares"."""
        places = self.cells(times) + self.size * events.astype(np.int64)
        found = {"times": np.bincount(places, minlength=kinds * self.size)}
        return found if persons is None else found | {"shares": shares_at(persons, places, kinds * self.size)}


def merged_cells(counts: Counts, least: int) -> list[int]:
    """The first cell of each of the shortest runs of cells that have a count of `least`. The last takes the rest."""
    return merged_bins(counts[None], [0, *np.flatnonzero(counts)[1:].tolist()], max(1, least))


def _runs(counts: Counts, shares: Counts, least: int) -> tuple[list[int], list[int], list[int]]:
    """The first cell, the median cell and the count of each run of `merged_cells` that has `least` persons."""
    starts = merged_cells(shares, least * PERSON * (least > 1))
    sizes = np.add.reduceat(counts, starts)
    middles = np.searchsorted(np.cumsum(counts), np.cumsum(sizes) - sizes // 2)
    return starts, middles.tolist(), sizes.tolist()


class TimeIntervals(Struct, frozen=True):
    """Intervals whose events count as tied, for a baseline that all sites share.

    The difference of two sums over those at risk is the sum of the rows that leave in between. So the events of an
    interval are many, and the censored rows leave in batches too. A batch is at risk until its median time.
    """

    starts: list[int]
    """The first cell of each interval."""
    events: list[int]
    batch_starts: list[int]
    batch_ends: list[int]
    """The last interval in which each batch is at risk; -1: in none."""
    batch_rows: list[int]

    def __post_init__(self) -> None:
        for starts, others in ((self.starts, [self.events]), (self.batch_starts, [self.batch_ends, self.batch_rows])):
            rising = all(low < high <= _MAX_CELLS for low, high in pairwise(starts))
            if starts[:1] != [0] or not rising or any(len(each) != len(starts) for each in others):
                raise ValueError("the intervals are impossible")
        if not all(-1 <= end < len(self.starts) for end in self.batch_ends):
            raise ValueError("a batch ends in no interval")

    @classmethod
    def of(cls, counts: Counts, least: int, shares: Counts | None = None) -> Self:
        """Merge the total of `TimeGrid.totals`. With `least` up to 1, the risk sets are those of the grid's times."""
        censored, events = counts.reshape(2, -1)
        behind = (counts * PERSON if shares is None else shares).reshape(2, -1)
        starts, middles, sizes = _runs(events, behind[1], least)
        batch_starts, batch_middles, batch_rows = _runs(censored, behind[0], least)
        ends = np.searchsorted(middles, batch_middles, side="right") - 1
        return cls(starts, sizes, batch_starts, ends.tolist(), batch_rows)

    def places(self, cells: Counts, events: Numbers, least: int) -> Counts:
        """The last interval in which each row of a site is at risk.

        Raises CourseError if the intervals admit to fewer than `least` rows, or the site has more than they claim.
        """
        happened = events > 0
        own, batch = (np.searchsorted(each, cells, side="right") - 1 for each in (self.starts, self.batch_starts))
        for claimed, found in ((self.events, own[happened]), (self.batch_rows, batch[~happened])):
            held = np.bincount(found, minlength=len(claimed)).tolist()
            if any(count < max(mine, least * bool(len(found))) for count, mine in zip(claimed, held, strict=True)):
                raise CourseError(f"this site answers only for intervals of time with at least {least} rows")
        return np.where(happened, own, np.array(self.batch_ends)[batch])
