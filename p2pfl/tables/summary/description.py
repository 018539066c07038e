"""The result of `statistics`, as it is published: small cells are hidden, and there is no minimum or maximum.

Each list called "by group" has the value for all rows first, and then one for each of `Statistics.groups`. A count is a
number, `<10` or `hidden`. None stands for any other value that is hidden or does not exist.
"""

from collections.abc import Sequence, Sized
from typing import Literal

from msgspec import Struct

from p2pfl.data.changes import DataChange
from p2pfl.tables.variables.small_cells import Count

__all__ = ["QUANTILES", "REST", "ColumnPart", "ColumnStatistics", "SiteStatistics", "SiteSummary", "Statistics"]

QUANTILES = (0.05, 0.25, 0.5, 0.75, 0.95)
REST = "other or missing"
"""The name of the last group, if enough rows are in no other."""


class ColumnPart(Struct, kw_only=True):
    """A category, a bin of numbers, or the missing cells of a column."""

    kind: Literal["category", "other", "bin", "missing"]
    name: str = ""
    """The name of a category."""
    upper: float | None = None
    """A bin has the values above the previous bin's `upper`, up to this one. The last bin has none."""
    counts: list[Count]
    """By group."""
    shares: list[float | None] = []
    """By group, with weights and in a column of categories: its share of the weight."""
    difference: float | None = None
    """The standardised difference of its share; see ColumnStatistics."""
    evidence: float | None = None
    """With two groups, the weight of evidence: the logarithm of its share in the second over that in the first."""


class ColumnStatistics(Struct, kw_only=True):
    """One column. The lists are by group; a column of categories has them empty."""

    name: str
    kind: Literal["number", "date", "categories"]
    """Dates are days since 1970."""
    parts: list[ColumnPart]
    """Its categories or bins. The missing cells come last."""
    zeros: list[Count] = []
    mean: list[float | None] = []
    deviation: list[float | None] = []
    """The standard deviation of a sample, with n - 1."""
    quantiles: list[list[float | None]] = []
    """At the shares in QUANTILES."""
    difference: float | None = None
    """The second group's mean minus the first's, over the root of their mean variance. With more groups, the largest
    such difference."""
    information_value: float | None = None
    margin: list[float | None] = []
    """With noise: it has moved each mean by at most this, with a probability of 95 %."""


class SiteSummary(Struct, kw_only=True):
    """One column at one site."""

    missing: Count
    zeros: Count | None = None
    mean: float | None = None
    constant: str | None = None
    """Its only value, if it has no other."""


class SiteStatistics(Struct, kw_only=True):
    """The statistics of one site, with `course.sites`."""

    name: str = ""
    rows: Count
    columns: list[SiteSummary]
    """In the order of `Statistics.columns`."""


class Statistics(Struct, kw_only=True):
    """The columns of all sites."""

    min_rows: int
    by_person: bool = False
    """Whether `min_rows` counts persons. All counts are of rows."""
    site_count: int
    by: str
    groups: list[str]
    rows: list[int]
    """By group."""
    columns: list[ColumnStatistics]
    correlated: list[str]
    """The columns of `correlations`."""
    correlations: list[list[list[float | None]]]
    """By group: Pearson's coefficient for each pair, over the rows that have both values."""
    sites: list[SiteStatistics] = []
    changes: list[DataChange] = []
    """The rows and columns that are left out, and the values that are merged. The notes have their sentences."""
    notes: list[str] = []
    margin: float | None = None
    """With noise: it has moved the count of a category by at most this, with a probability of 95 %."""
    weight: str = ""
    """The column that weights the means, deviations, quantiles, shares and differences, if any. Counts are of rows."""
    weights: list[float] = []
    """By group: their sum."""
    effective_rows: list[float] = []
    """By group: Kish's effective sample size."""

    def __post_init__(self) -> None:
        """A result may come from a peer or a file, so the lengths of its lists are checked."""
        numbers = [column for column in self.columns if column.kind != "categories"]
        by_group: list[Sized] = [self.rows, self.correlations]
        by_group += (part.counts for column in self.columns for part in column.parts)
        by_group += (each for own in numbers for each in (own.zeros, own.mean, own.deviation, own.quantiles))
        by_group += (own.margin for own in numbers if own.margin)
        by_group += (part.shares for column in self.columns for part in column.parts if part.shares)
        by_group += (self.weights, self.effective_rows) if self.weight else ()
        lengths: list[tuple[Sequence[Sized], int]] = [
            (by_group, 1 + len(self.groups)),
            ([each for column in numbers for each in column.quantiles], len(QUANTILES)),
            ([*self.correlations, *(line for matrix in self.correlations for line in matrix)], len(self.correlated)),
            ([site.columns for site in self.sites], len(self.columns)),
        ]
        if any(len(each) != length for lists, length in lengths for each in lists):
            raise ValueError("its lists differ in length")
        if not all(column.parts for column in self.columns):
            raise ValueError("a column has no parts")
