"""Words the result of `statistics` as tables of text, for the terminal, the report and the page. Needs no torch."""

import math
from collections.abc import Iterator
from datetime import date, timedelta
from itertools import product

from p2pfl.host.monitoring.elements import TextTable
from p2pfl.tables.regression.estimates import worded_p
from p2pfl.tables.results.method_result import MethodResult, Sheet
from p2pfl.tables.results.shown import ShownResult, worded
from p2pfl.tables.summary.description import QUANTILES, ColumnPart, ColumnStatistics, Statistics
from p2pfl.tables.summary.table_one import GroupTest, TableOne, group_test
from p2pfl.tables.variables.small_cells import HIDDEN, Count

__all__ = ["DescribedColumns"]

_STRONGEST = 10  # pairs of columns
_TESTS = (
    " The p-values are Welch's for numbers and Pearson's for categories (with Yates's correction for two by two), "
    "and take all rows as independent. A test that "
    "needs a hidden value has none; ~ marks one that guesses a small count of missing cells."
)
_WEIGHTED = (
    " Means, deviations, quantiles, percentages and differences are weighted by {}; counts are those of rows. There "
    "are no tests, as the usual ones do not hold under weights. A value is also hidden if a few rows have most of its "
    "weight, or if it would tell the weight of a few."
)
_MERGED = " An information value counts hidden parts as one, and may then be too low."


class DescribedColumns(Statistics, MethodResult):
    """The result of `statistics`, which people see as tables."""

    def sheets(self) -> dict[str, Sheet]:
        """A line for each column and group, and one for each of its categories or bins. Hidden counts are text."""
        numbers, counts = list[list[object]](), list[list[object]]()
        for column, (at, group) in product(self.columns, enumerate(_group_names(self))):
            if column.kind != "categories":
                numbers.append([column.name, group, column.mean[at], column.deviation[at], *column.quantiles[at]])
            counts += ([column.name, group, each.kind, each.name, each.upper, each.counts[at]] for each in column.parts)
        sheets: dict[str, Sheet] = {
            "numbers": (["column", "group", "mean", "deviation", *(f"{share:.0%}" for share in QUANTILES)], numbers),
            "counts": (["column", "group", "kind", "value", "upper", "rows"], counts),
        }
        if self.weight:
            shares: list[list[object]] = [
                [column.name, group, part.kind, part.name, share]
                for column in self.columns
                for part in column.parts
                for group, share in zip(_group_names(self), part.shares, strict=False)
            ]
            sheets["shares"] = (["column", "group", "kind", "value", "share"], shares)
        return sheets

    def table_one(self) -> TableOne:
        """Means and deviations, or counts and shares, by group: with tests or, under weights, with differences."""
        whole, tests = self.shown(), _tests(self)
        text = ShownResult(whole.sentence, whole.legend, whole.notes, [_without_empty_columns(_table_one(self))])
        return TableOne(text=text, tests=tests).with_origin(self.origin)

    def files(self) -> dict[str, bytes]:
        return {}

    def shown(self) -> ShownResult:
        rows, sites = self.rows[0], self.site_count
        least, by = self.min_rows, f", by {self.by}" * bool(self.by)
        few = f"rows that may be those of fewer than {least} persons" if self.by_person else f"1 to {least - 1} rows"
        legend = f"<{least} stands for {few}. A value is hidden if it would give such a count away."
        if self.margin is not None:
            legend = (
                f"Noise moves the count of a category by up to {self.margin:,.0f}, and a mean by its margin, in 95 % "
                "of runs. Bins, quantiles and deviations are rougher. Numbers beyond their range count as its end."
            )
        elif least <= 1:
            legend = "No small count is hidden."
        if self.weight:
            legend += _WEIGHTED.format(self.weight)
        elif len(self.groups) > 1 and self.margin is None:
            legend += _TESTS
        legend += _MERGED * any(map(_has_merged_value, self.columns))
        groups = [_table_one(self)] if self.groups else []
        tables = (*groups, _numbers(self), *_parts(self), _separation(self), _pairs(self), _sites(self))
        return ShownResult(
            f"{rows:,} row{'s' * (rows != 1)} of {sites:,} site{'s' * (sites != 1)}{by}",
            legend,
            self.notes,
            [_without_empty_columns(each) for each in tables if each.rows],
        )


def _without_empty_columns(whole: TextTable) -> TextTable:
    kept = [place for place in range(len(whole.columns)) if any(row[place] for row in whole.rows)]
    return TextTable(whole.title, [whole.columns[at] for at in kept], [[row[at] for at in kept] for row in whole.rows])


def _has_merged_value(column: ColumnStatistics) -> bool:
    hides = any(isinstance(count, str) for part in column.parts for count in part.counts[1:3])
    return hides and column.information_value is not None


def _group_names(result: Statistics) -> list[str]:
    return ["all", *(f"{result.by} = {name}" for name in result.groups)]


def _tests(result: Statistics) -> dict[str, GroupTest]:
    return {column.name: test for column in result.columns if (test := group_test(result, column))}


def _table_one(result: Statistics) -> TextTable:
    """The last column has the tests or, under weights, the standardised differences."""
    tests = _tests(result)
    rows = [["rows", "", *(_count(size, 0 if result.weight else result.rows[0]) for size in result.rows), ""]]
    if result.weight:
        rows.append(["sum of weights", "", *map(worded, result.weights), ""])
        rows.append(["effective rows", "", *(f"{each:,.0f}" for each in result.effective_rows), ""])
    for column in result.columns:
        lines = list(_lines(result, column))
        if test := tests.get(column.name):
            lines[0][-1] = "~" * test.approximate + worded_p(test.p)
        rows += (["" if at else column.name, *line] for at, line in enumerate(lines))
    last = "std. difference" if result.weight else "p"
    return TextTable("Groups", ["column", "value", *_group_names(result), last], rows)


def _lines(result: Statistics, column: ColumnStatistics) -> Iterator[list[str]]:
    """The lines of a column in Table 1, without its name and its test."""
    if column.kind != "categories":
        moments = ((_mean(result, column, at), worded(each)) for at, each in enumerate(column.deviation))
        cells = (f"{mean} ({spread})" if spread else mean for mean, spread in moments)
        yield ["mean (SD)", *cells, _fixed(column.difference if result.weight else None)]
        if any(each is not None for each in column.margin):
            yield ["noise in the mean", *(_margin(column, at).strip() for at in range(len(column.margin))), ""]
    for part in column.parts:
        if part.kind != "bin" and any(part.counts):
            difference = _fixed(part.difference if result.weight else None)
            yield [part.name or f"({part.kind})", *_counts(result, part), difference]


def _counts(result: Statistics, part: ColumnPart) -> list[str]:
    """The counts of a part, each with its share of the rows or of the weight."""
    if not result.weight:
        return [*map(_count, part.counts, result.rows, strict=True)]
    cells = [*map(_count, part.counts)]
    for at, (count, share) in enumerate(zip(part.counts, part.shares, strict=False)):
        if isinstance(count, int) and count:
            cells[at] += f" ({HIDDEN})" if share is None else f" ({share:.0%})"
    return cells


def _mean(result: Statistics, column: ColumnStatistics, group: int) -> str:
    is_empty = column.parts[-1].counts[group] == result.rows[group]
    return "" if is_empty else _value(column, column.mean[group], column.deviation[group]) or HIDDEN


def _margin(column: ColumnStatistics, group: int) -> str:
    margin = column.margin[group] if column.margin else None
    return "" if margin is None else f" ± {worded(float(f'{margin:.2g}'))}"


def _numbers(result: Statistics) -> TextTable:
    rows = []
    for column in (column for column in result.columns if column.kind != "categories"):
        for group, name in enumerate(_group_names(result)):
            missing, deviation = column.parts[-1].counts[group], column.deviation[group]
            rows.append(
                [
                    "" if group else column.name,
                    name if result.groups else "",
                    _count(missing),
                    "" if column.kind == "date" else _count(column.zeros[group]),
                    _mean(result, column, group) + _margin(column, group),
                    worded(deviation) + " days" * (column.kind == "date" and deviation is not None),
                    *(_value(column, value, deviation) for value in column.quantiles[group]),
                ]
            )
    shares = ["median" if share == 0.5 else f"{share:.0%}" for share in QUANTILES]
    return TextTable("Numbers", ["column", "group", "missing", "zeros", "mean", "deviation", *shares], rows)


def _parts(result: Statistics) -> Iterator[TextTable]:
    for title, heading in (("Categories", "value"), ("Bins", "range")):
        rows = []
        for column in (each for each in result.columns if (each.kind == "categories") == (heading == "value")):
            for place, part in enumerate(column.parts):
                if part.kind != "missing" or part.counts[0]:
                    counts = _counts(result, part)
                    difference = _fixed(part.difference) if heading == "value" else ""
                    label = _label(column, part, column.parts[place - 1].upper if place else None)
                    rows.append(["" if place else column.name, label, *counts, difference, _fixed(part.evidence)])
        names = _group_names(result) if result.groups else ["rows"]
        yield TextTable(title, ["column", heading, *names, "std. difference", "weight of evidence"], rows)


def _label(column: ColumnStatistics, part: ColumnPart, lower: float | None) -> str:
    if part.kind != "bin":
        return part.name if part.kind == "category" else f"({part.kind})"
    low, high = (_value(column, edge, column.deviation[0]) for edge in (lower, part.upper))
    return " ".join(filter(None, (low and f"over {low}", high and f"{'' if low else 'up '}to {high}"))) or "any"


def _separation(result: Statistics) -> TextTable:
    ranked = sorted(result.columns, key=lambda each: (-(each.information_value or 0), -abs(each.difference or 0)))
    rows = [[each.name, _fixed(each.difference), _fixed(each.information_value)] for each in ranked]
    columns = ["column", "std. difference", "information value"]
    return TextTable("How the groups differ", columns, [row for row in rows if any(row[1:])])


def _pairs(result: Statistics) -> TextTable:
    names, whole = result.correlated, result.correlations[0]
    pairs = [(one, other) for other in range(len(names)) for one in range(other) if whole[one][other] is not None]
    pairs.sort(key=lambda pair: -abs(whole[pair[0]][pair[1]] or 0))
    rows = [
        [f"{names[one]} and {names[other]}", *(_fixed(matrix[one][other]) for matrix in result.correlations)]
        for one, other in pairs[:_STRONGEST]
    ]
    return TextTable("Strongest correlations", ["columns", *_group_names(result)], rows)


def _sites(result: Statistics) -> TextTable:
    sites = result.sites
    rows = [["rows", "", *(_count(site.rows) for site in sites)]] if sites else []
    for place, column in enumerate(result.columns if sites else ()):
        told = [(site.columns[place], site.rows if isinstance(site.rows, int) else 0) for site in sites]
        lines = {}
        if column.kind != "categories":
            lines["mean"] = [
                "" if own.missing == size else _value(column, own.mean, column.deviation[0]) or HIDDEN
                for own, size in told
            ]
        if any(own.missing for own, _ in told):
            lines["missing"] = [_count(own.missing, size) for own, size in told]
        if column.kind == "number" and any(own.zeros for own, _ in told):
            lines["zeros"] = ["" if own.zeros is None else _count(own.zeros, size) for own, size in told]
        rows += [["" if at else column.name, name, *cells] for at, (name, cells) in enumerate(lines.items())]
    return TextTable("Sites", ["column", "", *(site.name for site in sites)], rows)


def _count(count: Count, size: int = 0) -> str:
    """A count, with its share of `size` rows."""
    if isinstance(count, str):
        return count
    return f"{count:,} ({count / size:.0%})" if count and size else f"{count:,}"


def _fixed(value: float | None) -> str:
    return "" if value is None else f"{value:.3f}"


def _value(column: ColumnStatistics, value: float | None, deviation: float | None) -> str:
    """A value of a column: a day, or a number with enough digits to show its deviation."""
    if value is not None and column.kind == "date" and -719_162 <= value <= 2_932_896:  # the years 1 to 9999
        return str(date(1970, 1, 1) + timedelta(math.floor(value)))
    return worded(value, deviation)
