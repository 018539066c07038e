"""The result of vertical-statistics: how each column of each party is related to the label."""

import math
from collections.abc import Iterator, Sequence

from msgspec import Struct

from p2pfl.host.monitoring.elements import TextTable
from p2pfl.tables.results.method_result import MethodResult, Sheet
from p2pfl.tables.results.shown import Bars, Picture, ShownResult
from p2pfl.tables.variables.small_cells import is_small

__all__ = ["BinEvidence", "ColumnRelevance", "Relevance", "evidence_of", "joined_bins"]

_CATEGORIES = "A column of categories shows the size of the strongest correlation of one of its values, without a sign."
_LEGEND = (
    "A positive weight of evidence speaks for the class {}. A bin with only one class counts half a row more of each. "
    "The ranges of another party's bins are in its own report. Bins with a few rows of one class are joined; a column "
    "then has no figure that would tell these rows."
)


class BinEvidence(Struct, frozen=True):
    """A range of values, or some categories."""

    name: str  # empty for another party's bin
    rows: int
    positives: int | None = None  # rows of the second class
    evidence: float | None = None
    parts: int = 1  # the number of its owner's bins that were joined in it


class ColumnRelevance(Struct, frozen=True):
    """One column of one party."""

    seat: int
    name: str
    bins: list[BinEvidence]
    information_value: float | None = None
    correlation: float | None = None  # of categories: the size of the strongest one of a flag


def evidence_of(rows: Sequence[int], positives: Sequence[int]) -> tuple[list[float | None], float]:
    """The weight of evidence of each bin, and the information value. There are no weights unless both classes occur.

    A bin with only one class counts half a row more of each, so that its weight is large and finite.

    >>> weights, value = evidence_of([40, 40, 5], [10, 30, 0])
    >>> [round(weight, 3) for weight in weights], round(value, 3)
    ([-0.981, 1.216, -2.28], 1.301)
    """
    ones, zeros = sum(positives), sum(rows) - sum(positives)
    if not ones or not zeros:
        return [None] * len(rows), 0.0
    weights, terms = list[float | None](), []
    for size, found in zip(rows, positives, strict=True):
        more = 0.0 if 0 < found < size else 0.5
        second, first = (found + more) / ones, (size - found + more) / zeros
        weights.append(math.log(second / first))
        terms.append((second - first) * math.log(second / first))
    return weights, math.fsum(terms)


def joined_bins(bins: Sequence[BinEvidence], least: int) -> list[BinEvidence]:
    """Join neighbours until each class has no row in each bin, or at least `least`. They have no weights yet."""

    def joined(some: Sequence[BinEvidence]) -> BinEvidence:
        name, rows = "; ".join(each.name for each in some if each.name), sum(each.rows for each in some)
        return BinEvidence(name, rows, sum(each.positives or 0 for each in some), parts=len(some))

    found, start = list[BinEvidence](), 0
    for end in range(1, len(bins) + 1):
        both = joined(bins[start:end]), joined(bins[end:])
        counts = (count for each in both for count in (each.positives or 0, each.rows - (each.positives or 0)))
        if end == len(bins) or not any(is_small(count, least) for count in counts):
            found, start = [*found, both[0]], end
    return found


class Relevance(MethodResult, kw_only=True):
    """The columns of all parties, at seat 0. The result of another seat has only the bins of its own columns."""

    seat: int
    rows: int
    columns: list[ColumnRelevance]
    positive: str = ""  # the second of two classes; empty for a label of numbers
    notes: list[str]

    def shown(self) -> ShownResult:
        """The columns, strongest first, and their bins."""
        if self.seat:
            sentence = f"the bins of this party's columns in {self.rows:,} rows; seat 0 has their statistics"
            return ShownResult(sentence, tables=[self._bins(self.columns)])
        ranked = sorted(self.columns, key=lambda each: (-(each.information_value or 0), -abs(each.correlation or 0)))
        heads = ["column", "seat", "correlation", "information value"][: 4 if self.positive else 3]
        rows = [
            [each.name, str(each.seat), _fixed(each.correlation), _fixed(each.information_value)] for each in ranked
        ]
        tables = [TextTable("Columns and the label", heads, [row[: len(heads)] for row in rows])]
        amounts = {
            f"{each.name} (seat {each.seat})": abs((each.information_value if self.positive else each.correlation) or 0)
            for each in ranked
        }
        title = "Information value" if self.positive else "Size of the correlation"
        pictures: list[Picture] = [Bars(title, amounts, as_shares=False)]
        return ShownResult(
            f"{len(self.columns)} columns of {len({each.seat for each in self.columns})} parties, {self.rows:,} rows",
            f"{_CATEGORIES} {_LEGEND.format(self.positive)}" if self.positive else _CATEGORIES,
            self.notes,
            tables + [self._bins(ranked)] * bool(self.positive),
            pictures,
        )

    def _bins(self, columns: Sequence[ColumnRelevance]) -> TextTable:
        heads = ["column", "bin", "values", "rows", *(() if self.seat else (self.positive, "weight of evidence"))]
        rows = [
            [column.name * (each is column.bins[0]), number, each.name, f"{each.rows:,}", *_labels(each)]
            for column in columns
            for number, each in _numbered(column)
        ]
        return TextTable("Bins", heads, [row[: len(heads)] for row in rows])

    def sheets(self) -> dict[str, Sheet]:
        """A line for each column, and one for each bin."""
        columns = [(each.seat, each.name, each.correlation, each.information_value) for each in self.columns]
        bins = [
            (column.seat, column.name, at, each.name, each.rows, each.positives, each.evidence)
            for column in self.columns
            for at, each in _numbered(column)
        ]
        return {
            "columns": (("seat", "column", "correlation", "information_value"), columns),
            "bins": (("seat", "column", "bin", "values", "rows", "positives", "weight_of_evidence"), bins),
        }


def _numbered(column: ColumnRelevance) -> Iterator[tuple[str, BinEvidence]]:
    """Each bin with the numbers that it has in its owner's report."""
    last = 0
    for each in column.bins:
        first, last = last + 1, last + each.parts
        yield f"{first} to {last}" if first < last else str(last), each


def _labels(each: BinEvidence) -> tuple[str, str]:
    return f"{each.positives or 0:,}", _fixed(each.evidence)


def _fixed(value: float | None) -> str:
    return "" if value is None else f"{value:.3f}"
