"""`statistics` with noise: counts, quantiles and bins from the histograms, and means and deviations from one more sum.

There are no correlations: their many sums would take most of the budget.
"""

import math
from collections.abc import Generator, Sequence

import numpy as np

from p2pfl.data.names import matches
from p2pfl.data.site_table import Numbers
from p2pfl.errors import require
from p2pfl.privacy.noisy_sums import CellTerms, NoisyTotal, RowTerms, SumNoise
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.tables.methods.noisy.public import ListedMethod, PublicColumns, PublicRows, RowQuestion
from p2pfl.tables.methods.noisy.survey import CLEAR, CountColumns, CountRows, Histogram, NoisySurvey, surveyed
from p2pfl.tables.regression.tails import NORMAL_95
from p2pfl.tables.summary.description import QUANTILES, REST, ColumnPart, ColumnStatistics, Statistics
from p2pfl.tables.sums.noisy import NoisyQuestion
from p2pfl.tables.variables.design import Feature

__all__ = ["NoisyStatistics"]

_SURVEY = 0.6  # of the budget
_BINS = 5


class SumMoments(RowQuestion):
    """Asks for the sums of 1, x and 2 x² - 1 in each group, where x goes from -1 to 1 over a column's range."""

    def terms(self, rows: PublicRows, history: Sequence[bytes]) -> RowTerms:
        numbers = [each for each in rows.design.features if each.values is None]
        (size, groups), found = rows.groups(), {}
        for feature in numbers:
            low, high = rows.columns.range(feature)
            x = ((2 * rows.cells(feature) - low - high) / (high - low)).clip(-1, 1)
            values = np.column_stack([0 * x + 1, x, 2 * x * x - 1]) * rows.used[:, None]
            found[feature.name] = CellTerms(size, groups, values / math.sqrt(3 * len(numbers)))
        return found


class NoisyStatistics(ListedMethod):
    """The method `statistics` in a course with noise."""

    questions = CountRows | CountColumns | SumMoments
    result = Statistics

    def __init__(self, context: SeatContext) -> None:
        require(not context.settings.weight, "course.weight has no form with noise in statistics; leave one out")
        super().__init__(context, PublicColumns(context.data, context.seed, "none", {"by": context.settings.by}))

    def steps(self, noise: SumNoise) -> Generator[NoisyQuestion, NoisyTotal, Statistics]:
        """Count, and add the numbers if there are any."""
        numbers = sum(each.values is None for each in self.columns.design.features)
        survey = yield from surveyed(self, noise, _SURVEY if numbers else 1.0, grouped=True)
        total = (yield NoisyQuestion(SumMoments(), 1 - _SURVEY)) if numbers else NoisyTotal({}, 0.0)
        design, by = survey.design, survey.design.roles.get("by")
        sizes = [] if by is None else survey.sums[by.name].diagonal().tolist()
        if by is not None:
            sizes[-1] += float(survey.sums[by.name][-1, -1])  # missing values
        named = list(zip([*(by.values or ()), REST], sizes, strict=True)) if by is not None else []
        kept = [at for at, (_, size) in enumerate(named) if size > max(1.0, CLEAR * survey.deviation)]
        rows = [design.rows, *(round(sizes[at]) for at in kept)]
        columns = [self._column(each, survey, kept, rows) for each in design.features]
        for column in (each for each in columns if each.kind == "number"):
            factor = math.sqrt(3 * numbers)
            sums = total.sums[column.name].reshape(-1, 3) * factor
            deviations = [total.deviation * factor * math.sqrt(len(sums)), *[total.deviation * factor] * len(kept)]
            for own, deviation in zip(_all_first(sums, kept), deviations, strict=True):
                _add_moments(column, own, deviation, self.columns.range(Feature(name=column.name)))
        drowned = [f"the noise drowns the group {name!r}" for at, (name, _) in enumerate(named[:-1]) if at not in kept]
        return Statistics(
            min_rows=0,
            site_count=design.site_count,
            by="" if by is None else by.name,
            groups=[named[at][0] for at in kept],
            rows=rows,
            columns=columns,
            correlated=[],
            correlations=[[] for _ in rows],
            changes=design.changes,
            notes=[*design.notes, *drowned],
            margin=NORMAL_95 * survey.deviation * math.sqrt(max(1, len(named))),
        )

    def _column(self, feature: Feature, survey: NoisySurvey, kept: list[int], rows: list[int]) -> ColumnStatistics:
        """A column with its counts and quantiles: first of all rows, then of each group."""
        grid = survey.histograms[feature.name].grid
        found = [
            Histogram.of(*each, grid) for each in zip(_all_first(survey.sums[feature.name], kept), rows, strict=True)
        ]
        missing = ColumnPart(kind="missing", counts=[round(each.missing) for each in found])
        if grid is None:
            parts = [ColumnPart(kind="category", name=name, counts=[]) for name in feature.values or ()]
            parts, starts = [*parts, ColumnPart(kind="other", counts=[])], list(range(len(parts) + 1))
        else:
            given = matches([feature.name], self.settings.cuts).get(feature.name)
            cuts = self.settings.cuts[given] if given else found[0].cuts(_BINS)
            starts = sorted({0, *np.searchsorted(grid, cuts, side="right").tolist()} - {len(grid)})
            uppers = [float(f"{(grid[at - 1] + grid[at]) / 2:.15g}") for at in starts[1:]]
            parts = [ColumnPart(kind="bin", upper=upper, counts=[]) for upper in (*uppers, None)]
        for each in found:
            for part, start, stop in zip(parts, starts, [*starts[1:], None], strict=True):
                part.counts.append(round(math.fsum(each.counts[start:stop])))
        if grid is None:
            return ColumnStatistics(name=feature.name, kind="categories", parts=[*parts, missing])
        below = [np.cumsum(each.counts) for each in found]
        quantiles: list[list[float | None]] = [
            [float(grid[np.searchsorted(each, share * each[-1])]) if each[-1] else None for share in QUANTILES]
            for each in below
        ]
        zeros = [""] * len(found)
        return ColumnStatistics(
            name=feature.name, kind="number", parts=[*parts, missing], zeros=[*zeros], quantiles=quantiles
        )


def _all_first(sums: Numbers, kept: Sequence[int]) -> list[Numbers]:
    """The sum of all groups, and those of the kept ones."""
    return [np.cumsum(sums, 0)[-1], *sums[list(kept)]]


def _add_moments(column: ColumnStatistics, sums: Numbers, deviation: float, limits: tuple[float, float]) -> None:
    """Add the mean of a group, its margin and its deviation, unless the noise drowns them."""
    (count, first, second), (low, high) = sums.tolist(), limits
    mean = spread = margin = None
    if count > max(1.0, CLEAR * deviation):
        x, half = min(1.0, max(-1.0, first / count)), (high - low) / 2
        mean, margin = low + (x + 1) * half, NORMAL_95 * half * deviation * math.sqrt(1 + x * x) / count
        variance = (second / count + 1) / 2 - x * x
        noise = deviation / count * math.sqrt(0.5 + 8 * x * x)
        spread = half * math.sqrt(variance) if variance > CLEAR * noise else None
    column.mean.append(mean)
    column.deviation.append(spread)
    column.margin.append(margin)
