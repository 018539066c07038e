"""The "Table 1" of a paper: each column by group, with a test of whether the groups differ.

It reads only the published result of `statistics`, so no p-value can give a hidden count away.
"""

import math

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from p2pfl.tables.regression.tails import chi_squared_tail, f_tail
from p2pfl.tables.results.method_result import MethodResult, Sheet
from p2pfl.tables.results.shown import ShownResult
from p2pfl.tables.summary.description import REST, ColumnStatistics, Statistics

__all__ = ["GroupTest", "TableOne", "group_test"]


class GroupTest(Struct):
    """Welch's F for numbers, as in R's `oneway.test`, or Pearson's chi-squared for categories, as in `chisq.test`."""

    statistic: float
    p: float
    approximate: bool = False
    """Whether a small count of missing cells was taken as half of `min_rows`."""


class TableOne(MethodResult, kw_only=True):
    """The table as text, and the tests by column with all digits. A test that needs a hidden value is left out."""

    text: ShownResult
    tests: dict[str, GroupTest]

    def shown(self) -> ShownResult:
        return self.text

    def sheets(self) -> dict[str, Sheet]:
        tests = [[name, each.statistic, each.p, each.approximate] for name, each in self.tests.items()]
        (table,) = self.text.tables
        return {"table_one": (table.columns, table.rows), "tests": (["column", *GroupTest.__struct_fields__], tests)}


def group_test(result: Statistics, column: ColumnStatistics) -> GroupTest | None:
    """The test over the named groups, without missing cells. None with noise, weights or a hidden value."""
    missing = column.parts[-1].counts
    groups = [at for at, name in enumerate(result.groups, 1) if name != REST and missing[at] != result.rows[at]]
    if len(groups) < 2 or result.margin is not None or result.weight:
        return None
    with np.errstate(all="ignore"):  # a result from a peer may have any numbers
        return _pearson(column, groups) if column.kind == "categories" else _welch(result, column, groups)


def _pearson(column: ColumnStatistics, groups: list[int]) -> GroupTest | None:
    lines = [line for part in column.parts[:-1] if any(line := [part.counts[at] for at in groups])]
    if len(lines) < 2 or any(isinstance(count, str) for line in lines for count in line):
        return None
    counts, freedom = np.array(lines, np.float64), (len(lines) - 1) * (len(groups) - 1)
    expected = np.outer(counts.sum(1), counts.sum(0)) / counts.sum()
    apart = (np.abs(counts - expected) - 0.5 * (freedom == 1)).clip(0)  # Yates's correction for two by two
    statistic = float((apart * apart / expected).sum())
    return GroupTest(statistic, chi_squared_tail(statistic, freedom)) if math.isfinite(statistic) else None


def _welch(result: Statistics, column: ColumnStatistics, groups: list[int]) -> GroupTest | None:
    gaps = _missing(result, column)[groups]
    is_guessed = any(isinstance(column.parts[-1].counts[at], str) for at in groups)
    rows, means, deviations = np.array([result.rows, column.mean, column.deviation], np.float64)[:, groups]
    weights, size = (rows - gaps) / deviations**2, len(groups)
    shares = weights / weights.sum()
    spread = ((1 - shares) ** 2 / (rows - gaps - 1)).sum() / (size * size - 1)
    statistic = float(weights @ (means - shares @ means) ** 2 / (size - 1) / (1 + 2 * (size - 2) * spread))
    if not (math.isfinite(statistic) and (rows - gaps).min() >= 2):
        return None
    return GroupTest(statistic, f_tail(statistic, size - 1, float(1 / (3 * spread))), is_guessed)


def _missing(result: Statistics, column: ColumnStatistics) -> NDArray[np.float64]:
    """The missing cells of all rows and of each group, with guesses for small counts. NaN: there is no good guess."""
    counts, few = column.parts[-1].counts, f"<{result.min_rows}"
    guesses = {} if result.by_person else {few: result.min_rows / 2}  # few persons may have many rows
    gaps = np.array([guesses.get(each, math.nan) if isinstance(each, str) else each for each in counts], np.float64)
    hidden = np.flatnonzero(np.isnan(gaps))
    if guesses and len(hidden) == 1 and hidden[0] and few in counts:  # it is hidden only to protect the small counts
        gaps[hidden] = max(result.min_rows, gaps[0] - np.nansum(gaps[1:]))
    return gaps
