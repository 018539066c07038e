"""The first two sums of each method with noise: the number of rows, and a histogram of each column.

Scales and bins follow from these histograms alone.
"""

import math
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from typing import Annotated

import numpy as np
from msgspec import Meta
from msgspec.structs import replace

from p2pfl.data.changes import DataChange
from p2pfl.data.site_table import Counts, Numbers
from p2pfl.errors import CourseError
from p2pfl.privacy.noisy_sums import CellTerms, NoisyTotal, RowTerms, SumNoise
from p2pfl.tables.methods.noisy.public import ListedMethod, PublicColumns, PublicRows, RowQuestion
from p2pfl.tables.sums.noisy import NoisyQuestion
from p2pfl.tables.variables.design import Design, Feature

__all__ = [
    "CLEAR", "CountColumns", "CountRows", "Histogram", "NoisySurvey", "counted", "grid_of", "nearest_counts",
    "surveyed",
]  # fmt: skip

CLEAR = 3.0
"""A noisy number is clearly not 0 if it has so many deviations of its noise."""
_COUNT = 0.1  # of the survey's share, for the number of rows
_FEWEST_CELLS, _MOST_CELLS = 8, 200
_EVEN = 0.15  # the share of rows that is spread evenly before the cuts, as the noise may hide a thin tail
_NOTED = 0.01  # the share of rows outside a list that gets a note


def counted(cells: int, places: Counts, used: Numbers, weight: float = 1.0) -> CellTerms:
    """Terms that count the used rows by their places. `weight`: their share in the squared length of a row's terms."""
    return CellTerms(cells, places, math.sqrt(weight) * used[:, None])


def grid_of(low: float, high: float, cells: int) -> Numbers:
    """The multiples of the smallest round step that covers a range in about so many steps.

    >>> grid_of(17, 90, 8).tolist()
    [10.0, 20.0, 30.0, 40.0, 50.0, 60.0, 70.0, 80.0, 90.0]
    """
    first, last = Decimal(repr(float(low))), Decimal(repr(float(high)))
    least = (last - first) / cells
    step = next(step for step in (Decimal(each).scaleb(least.adjusted()) for each in (1, 2, 5, 10)) if step >= least)
    return np.array([float(step * at) for at in range(math.floor(first / step), math.ceil(last / step) + 1)])


def nearest_counts(noisy: Numbers, total: float) -> Numbers:
    """The nearest counts that are not negative, and add up to a positive total.

    >>> nearest_counts(np.array([8.0, -3.0, 4.0]), 10.0).tolist()
    [7.0, 0.0, 3.0]
    """
    falling = np.sort(noisy)[::-1]
    shifts = (np.cumsum(falling) - total) / np.arange(1, len(falling) + 1)
    shifted = noisy - shifts[falling > shifts][-1]
    return np.asarray(np.maximum(shifted, 0))


class CountRows(RowQuestion):
    """Asks for the number of rows that are used."""

    def terms(self, rows: PublicRows, history: Sequence[bytes]) -> RowTerms:
        return {"rows": counted(1, np.zeros(len(rows.used), np.int64), rows.used.astype(float))}


class CountColumns(RowQuestion):
    """Asks for the counts of each column: by category and other, or below, at and above its grid; and missing."""

    cells: Annotated[int, Meta(ge=1, le=_MOST_CELLS)]
    grouped: bool = False
    """Whether each value of the role "by" has counts of its own, and so have all other rows."""

    def terms(self, rows: PublicRows, history: Sequence[bytes]) -> RowTerms:
        features, (size, groups) = rows.columns.features, rows.groups() if self.grouped else (1, 0)
        found = {}
        for feature in features:
            cells, width = rows.cells(feature), len(feature.terms()) + 2
            if feature.values is None:
                grid = grid_of(*rows.columns.range(feature), self.cells)
                places, width = np.searchsorted((grid[1:] + grid[:-1]) / 2, cells) + 1, len(grid) + 3
                places += (cells > grid[-1]).astype(np.int64) - (cells < grid[0])
                cells = np.where(np.isnan(cells), np.nan, places)
            places = groups * width + np.nan_to_num(cells, nan=width - 1).astype(np.int64)
            used = rows.used | (feature is rows.design.label)  # so that rows without a listed class show
            found[feature.name] = counted(size * width, places, used.astype(float), 1 / len(features))
        return found


@dataclass(frozen=True, slots=True, eq=False)
class Histogram:
    """The estimated counts of a column: of each category and other, or at each point of its grid."""

    counts: Numbers
    missing: float
    grid: Numbers | None = None
    outside: float = 0.0
    """The rows beyond the grid. They are counted at its ends too."""

    @classmethod
    def of(cls, noisy: Numbers, rows: float, grid: Numbers | None) -> Histogram:
        """The estimate from the sums of `CountColumns`, for a column with this number of rows."""
        *found, missing = nearest_counts(noisy, rows).tolist()
        if grid is None:
            return cls(np.array(found), missing)
        below, *counts, above = found
        counts[0], counts[-1] = counts[0] + below, counts[-1] + above
        return cls(np.array(counts), missing, grid, float(noisy[0] + noisy[-2]))

    def moments(self) -> tuple[float, float]:
        """The mean, and the deviation with that within a step of the grid."""
        assert self.grid is not None, "the column has numbers"
        shares = self._shares(1e-6)
        mean, step = math.fsum(shares * self.grid), float(self.grid[1] - self.grid[0])
        return mean, math.sqrt(math.fsum(shares * np.square(self.grid - mean)) + step * step / 12)

    def cuts(self, bins: int) -> list[float]:
        """The cuts between at most so many bins with about equally many rows."""
        assert self.grid is not None, "the column has numbers"
        shares = self._shares(_EVEN)
        own = np.minimum((np.cumsum(shares) - shares / 2) * bins, bins - 1).astype(np.int64)
        return [float(f"{(self.grid[at] + self.grid[at + 1]) / 2:.15g}") for at in np.flatnonzero(np.diff(own))]

    def _shares(self, even: float) -> Numbers:
        spread = self.counts + even * max(1.0, math.fsum(self.counts)) / len(self.counts)
        return spread / math.fsum(spread)


@dataclass(frozen=True, slots=True, eq=False)
class NoisySurvey:
    """All that the first two sums tell."""

    design: Design
    histograms: dict[str, Histogram]
    deviation: float
    """That of the noise in each count."""
    sums: dict[str, Numbers]
    """(groups, cells) the noisy counts of each column as they came; see `CountColumns`."""


def surveyed(
    method: ListedMethod, noise: SumNoise, share: float, *, grouped: bool = False
) -> Generator[NoisyQuestion, NoisyTotal, NoisySurvey]:
    """Ask for the rows, and then for histograms as fine as they allow. Raises CourseError if the noise drowns them."""
    columns, public = method.columns, method.columns.design
    first = yield NoisyQuestion(CountRows(), _COUNT * share)
    rows, factor = float(first.sums["rows"][0]), math.sqrt(len(columns.features))
    size = len(public.roles["by"].terms()) + 1 if grouped and "by" in public.roles else 1
    cells = int(np.clip(rows / size / factor / noise.deviation(share), _FEWEST_CELLS, _MOST_CELLS))
    total = yield NoisyQuestion(CountColumns(cells, grouped), (1 - _COUNT) * share)
    sums = {name: each.reshape(size, -1) * factor for name, each in total.sums.items()}
    deviation = total.deviation * factor
    estimates = [(rows, first.deviation * first.deviation)]
    estimates += (
        (math.fsum(each.ravel()), each.size * deviation * deviation)
        for name, each in sums.items()
        if public.label is None or name != public.label.name
    )
    precision = math.fsum(1 / variance for _, variance in estimates)
    rows = math.fsum(value / variance for value, variance in estimates) / precision
    if rows < max(1.0, CLEAR / math.sqrt(precision)):
        classes = ", and check that data.labels has the sites' classes" * bool(public.label and public.label.values)
        raise CourseError(
            f"privacy.epsilon is {method.epsilon:g}, whose noise drowns so few usable rows, and this run has spent it; "
            f"raise it or bring more rows{classes}"
        )
    histograms, changes = {}, []
    for feature in columns.features:
        noisy = np.cumsum(sums[feature.name], 0)[-1]
        grid = None if feature.values is not None else grid_of(*columns.range(feature), cells)
        whole = max(rows, math.fsum(noisy)) if feature is public.label else rows
        histograms[feature.name] = found = Histogram.of(noisy, whole, grid)
        unlisted = found.outside if grid is not None else float(noisy[-2])
        if unlisted > max(_NOTED * whole, CLEAR * deviation * math.sqrt(2 * size)):
            changes.append(_unlisted(columns, feature, min(1.0, unlisted / whole)))
    design = public.changed(partial(_estimated, histograms, CLEAR * deviation * math.sqrt(size)))
    whose = "persons, each of whom counts once" if columns.data.person else "rows"
    notes = [f"all numbers have noise for epsilon {method.epsilon:g}, also the counts of {whose}", *map(str, changes)]
    design = replace(design, rows=round(rows), site_count=noise.sites, changes=changes, notes=notes)
    return NoisySurvey(design, histograms, deviation, sums)


def _unlisted(columns: PublicColumns, feature: Feature, share: float) -> DataChange:
    """The record of values that the course does not provide for. Its reason has their noisy share, and no count."""
    rows = f"about {share:.0%} of the rows have a value"
    if feature.values is None:
        return DataChange("rounded", feature.name, None, f"{rows} beyond the column's range", "data.ranges")
    if feature is columns.design.label:
        return DataChange("rows_dropped", feature.name, None, f"{rows} that is no listed class", "data.labels")
    return DataChange("levels_merged", feature.name, None, f"{rows} that is not listed", "data.categories")


def _estimated(histograms: dict[str, Histogram], clear: float, feature: Feature) -> Feature:
    found = histograms[feature.name]
    mean, deviation = found.moments() if feature.values is None else (0.0, 0.0)
    return replace(feature, mean=mean, deviation=deviation, has_missing=found.missing > clear)
