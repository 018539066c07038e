"""The columns that all sites of a method on tables have agreed on, and their encoding as numbers. Needs no torch."""

from collections.abc import Callable

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from p2pfl.data.changes import DataChange
from p2pfl.data.expression_syntax import Expression, parse
from p2pfl.data.expressions.formula import spline_name
from p2pfl.data.expressions.values import Evaluator
from p2pfl.data.names import matches
from p2pfl.data.site_table import Numbers, SiteColumn, SiteTable
from p2pfl.errors import ConfigError

__all__ = ["Design", "Feature", "is_stratum"]


def is_stratum(role: str) -> bool:
    """Whether a role is "strata 0", "strata 1" and so on. Each site keeps the values of such a column to itself."""
    return role.startswith("strata ")


class Feature(Struct, kw_only=True, omit_defaults=True):
    """A column, with what the totals of all sites have shown."""

    name: str
    values: list[str] | None = None
    """Its categories; None for a column of numbers."""
    mean: float = 0.0
    deviation: float = 0.0
    """It and the mean are 0 in a result that does not need them."""
    bounds: tuple[float, float] | None = None
    """While a method learns: the few values beyond these count as missing, since its result would tell them."""
    date: bool = False
    """Whether the numbers are days since 1970."""
    is_truth: bool = False
    """Whether a formula reads it, and its numbers are 0 for FALSE and 1 for TRUE."""
    has_missing: bool = False
    cuts: list[float] = []
    """The upper edges of all bins but the last, if the method wants bins. A bin includes its edge."""
    expression: str = ""
    """The expression by which course.formula computes it, if any."""

    def terms(self, *, reference: bool = False) -> list[str]:
        """The names of the numbers that encode it. `reference`: without the first category."""
        return [self.name] if self.values is None else [f"{self.name}={value}" for value in self.values[reference:]]

    def cells(self, column: SiteColumn) -> Numbers:
        """The numbers of a column, or the places of its categories. NaN: missing; `len(values)`: another value."""
        if self.values is not None:
            places = column.places(self.values)
            return np.where(places > len(self.values), np.nan, places)
        column = column.as_codes()
        if column.values is not None:
            raise ConfigError(f"column {self.name!r} has texts here, but numbers in the course; correct its cells")
        low, high = self.bounds or (-np.inf, np.inf)
        return np.where((column.cells < low) | (column.cells > high), np.nan, column.cells)

    def unbounded(self) -> Feature:
        """The column as a model reads it in new rows."""
        return replace(self, bounds=None)

    def bare(self) -> Feature:
        """The same without a mean and a deviation."""
        return replace(self, mean=0.0, deviation=0.0, bounds=None)


class Design(Struct, kw_only=True):
    """All that a model needs to read a table. It has no counts of values, so it can be published.

    A question of `kmeans` with noise contains it. Sites record those by their hash, so other fields stop such a run.
    """

    features: list[Feature]
    label: Feature | None = None
    roles: dict[str, Feature] = {}
    """The columns that are neither features nor the label, by their role, such as "time"."""
    rows: int = 0
    """The rows of all sites that the method uses. 0 in a question that comes before some more are left out."""
    by_person: bool = False
    """Whether `data.person` is set, so that `min_rows` counts persons."""
    strict: bool = False
    """Whether the policy of a site forbids totals of single rows."""
    graded: bool = False
    """Whether a grid of times follows their quantiles. With noise it does not, as these are not known."""
    site_count: int = 0
    min_rows: int = 0
    """The highest limit of the course and of the sites' policies."""
    complete: bool = False
    """Whether rows with a missing feature are left out, as `data.missing = "drop"` demands."""
    seed: int = 0
    changes: list[DataChange] = []
    """All that the method has changed in the rows of the sites. The notes have their sentences."""
    notes: list[str] = []

    @property
    def merged_rows(self) -> int:
        """The fewest rows or persons behind a number that a site adds to the metrics; 0: there is no such limit."""
        return self.min_rows if self.strict and self.min_rows > 1 else 0

    def changed(self, change: Callable[[Feature], Feature]) -> Design:
        """The design with this change to each column."""
        label, roles = self.label and change(self.label), {role: change(each) for role, each in self.roles.items()}
        return replace(self, features=[*map(change, self.features)], label=label, roles=roles)

    def terms(self, *, reference: bool = False) -> list[str]:
        """The names of the columns of `matrix`, such as "age" and "sex=f"."""
        return [term for feature in self.features for term in feature.terms(reference=reference)]

    def cells(self, table: SiteTable) -> list[Numbers]:
        """The cells of each feature; see `Feature.cells`. Raises ConfigError if the table lacks one."""
        return _cells(self.features, table)

    def matrix(self, table: SiteTable) -> Numbers:
        """(rows, terms) Numbers as they are, with NaN for missing ones, and a flag for each category.

        A value that is none of the categories has no flag, and neither has a missing one.
        """
        found, at = np.zeros((len(table), len(self.terms())), order="F"), 0
        for feature, cells in zip(self.features, self.cells(table), strict=True):
            block = found[:, at : (at := at + len(feature.terms()))]
            block[:] = cells[:, None] if feature.values is None else cells[:, None] == range(len(feature.values))
        return found

    def labels(self, table: SiteTable) -> Numbers:
        """(rows,) The place of each row's class, or its number. NaN: the row is left out."""
        assert self.label is not None, "the method has a label"
        (labels,) = _cells([self.label], table)
        unknown = False if self.label.values is None else labels == len(self.label.values)
        return np.where(unknown | ~self.kept(table), np.nan, labels)

    def kept(self, table: SiteTable) -> np.typing.NDArray[np.bool_]:
        """(rows,) False for the rows that `complete` leaves out."""
        kept = np.ones(len(table), bool)
        for cells in self.cells(table) if self.complete else ():
            kept &= ~np.isnan(cells)
        return kept

    def column(self, role: str, table: SiteTable) -> Numbers:
        """(rows,) The cells of the column with this role; see `Feature.cells`. Strata keep the table's own codes."""
        if is_stratum(role) and (own := matches([name := self.roles[role].name], table.columns)):
            return table.columns[own[name]].cells
        return _cells([self.roles[role]], table)[0]


def _cells(features: list[Feature], table: SiteTable) -> list[Numbers]:
    own = matches((feature.name for feature in features), table.columns)
    return [each.cells(table.columns[own[each.name]] if each.name in own else _basis(each, table)) for each in features]


def _basis(feature: Feature, table: SiteTable) -> SiteColumn:
    """A column of a spline. The table of a site has only its argument if the run has found the knots."""
    call = parse(feature.expression) if feature.expression else None
    if call is None or call.kind not in ("ns", "bs") or spline_name(call) not in table.columns:
        raise ConfigError(f"the table lacks the column {feature.name!r}, which the course uses; add it")
    argument = Expression("column", value=spline_name(call))
    return Evaluator(table.columns, len(table)).value(Expression(call.kind, (argument, *call.arguments[1:])))
