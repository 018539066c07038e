"""The questions of `statistics`, and a site's answers to them."""

import math
from dataclasses import replace
from fractions import Fraction
from typing import Annotated, Literal

import numpy as np
from msgspec import Meta, Struct
from numpy.typing import NDArray

from p2pfl.data.input_columns import InputColumn
from p2pfl.data.names import matches, one_spelling, places_of, value_key
from p2pfl.data.site_table import Counts, Numbers, SiteColumn, SiteTable
from p2pfl.errors import CourseError
from p2pfl.sums.protocols.exact import Summand, exact_sum
from p2pfl.tables.summary.description import SiteStatistics, SiteSummary
from p2pfl.tables.variables.distribution import CELLS, cell_edges, cells_of, octave_edges
from p2pfl.tables.variables.persons import PERSON, Persons, backed, persons_at, persons_in, row_shares, shares_at
from p2pfl.tables.variables.products import exact_products, exact_squares
from p2pfl.tables.variables.small_cells import HIDDEN, is_small, outlying, shown_count

__all__ = [
    "MAX_CATEGORIES", "MAX_GROUPS", "OF_OCTAVES", "OF_PERSONS", "AskedColumn", "Enquiry", "NamedColumn", "SiteNames",
    "names_of", "own_statistics", "selected_rows", "summand_of", "told_scales", "usual_values",
]  # fmt: skip

MAX_GROUPS, MAX_CATEGORIES = 20, 200
OF_PERSONS = "\0"
"""With data.person, a column has a second vector under this prefix, which counts persons."""
OF_OCTAVES = "\1"
"""The prefix of a column's shares of persons between the powers of two."""
_Names = Annotated[list[str], Meta(max_length=MAX_CATEGORIES)]
_Numbers = Annotated[list[float], Meta(max_length=MAX_CATEGORIES)]
_Unit = Annotated[float, Meta(gt=0)]


class AskedColumn(Struct, kw_only=True):
    """A column in a question, with what the earlier totals have shown."""

    name: str
    values: _Names | None = None
    """Its categories; None for a column of numbers."""
    cuts: Annotated[list[float], Meta(max_length=CELLS)] = []
    unit: Annotated[float, Meta(gt=0)] = 0.5**32
    """A power of two far below its values. Sums are in this unit, so that tiny values keep their digits."""
    mean: float | None = None
    """None until it is known, and for a column with too few values."""
    deviation: float = 0.0
    bounds: tuple[float, float] | None = None
    """Values beyond these are added as the centre between them; see screening.py."""
    usual: _Numbers = []
    """For rare_cells.py: the numbers that most of its rows may have."""
    merged: bool = False
    """For rare_cells.py: whether other values count as the first category."""
    knots: _Numbers = []
    """Rough quantiles that get further cells, if mean and deviation do not suit it; see distribution.py."""

    @property
    def edges(self) -> Numbers:
        """Those of its cells."""
        return cell_edges(self.mean or 0.0, self.deviation, self.knots)

    def is_beyond(self, cells: Numbers) -> NDArray[np.bool_]:
        """Whether each value lies beyond the bounds."""
        low, high = self.bounds or (-np.inf, np.inf)
        return (cells < low) | (cells > high)

    def added(self, cells: Numbers) -> Numbers:
        """The values as they go into sums."""
        return cells if self.bounds is None else np.where(self.is_beyond(cells), sum(self.bounds) / 2, cells)


class Enquiry(Struct, kw_only=True):
    """A question. Sums have one vector for each column, with equally many entries for each group."""

    stage: Literal[
        "names", "levels", "spread", "extremes", "singles", "pairs", "counts", "products", "scales", "cells", "sites"
    ]
    min_rows: int
    named: list[str] | None = None
    """The columns whose values may be named; None: all that the question is about."""
    sites: int = 0
    """The number of sites, if each has a term of its own."""
    columns: list[AskedColumn] = []
    groups: Annotated[list[str], Meta(max_length=MAX_GROUPS)] = []
    rest: bool = True
    """Whether the rows outside these groups form one more. Otherwise they are left out."""
    paired: list[str] = []
    """The columns whose products are added."""
    octaves: bool = False
    """Whether the stage `products` also counts the values between the powers of two."""
    weight_units: tuple[_Unit, _Unit] | None = None
    """With course.weight: the units in which weights and their loads are counted; see weighing.py."""

    @property
    def size(self) -> int:
        """The number of groups."""
        return len(self.groups) + self.rest

    @property
    def measured(self) -> list[AskedColumn]:
        """The columns that have a mean."""
        return [column for column in self.columns if column.mean is not None]


class NamedColumn(Struct, kw_only=True):
    """A column as one site names it."""

    name: str
    kind: Literal["number", "date", "categories"]
    values: _Names = []
    usual: _Numbers = []
    order: _Names = []
    """The named values in the order that the site's file declares, if it does."""
    codes: Annotated[dict[str, float], Meta(max_length=MAX_CATEGORIES)] = {}
    """The code of each label that enough persons share, also in a column of numbers."""
    apart: _Names = []
    """The keys of the named values that the site also has in another spelling."""
    unit: Annotated[str, Meta(max_length=200)] = ""
    has_numbers: bool = False
    """Of a column of numbers: whether enough persons have one without a label."""


class SiteNames(Struct, kw_only=True):
    """The answer in the stage `names`."""

    min_rows: int
    columns: list[NamedColumn]
    inputs: Annotated[tuple[InputColumn, ...], Meta(max_length=2500)]
    """The columns that the expressions of the course read."""
    whole: list[NamedColumn] | None
    """With a subset: the columns of categories as it would name them without one; see subset_levels.py."""


def names_of(
    table: SiteTable, by: str, least: int, named: list[str] | None = None, *, usual: bool = False
) -> SiteNames:
    """The columns of a site, with the categories that the course lists or that `least` of its persons share.

    `named`: the only columns whose categories it names. `usual`: whether it adds the `usual_values` of numbers.
    """
    columns, divider = [], matches([by], table.columns).get(by)
    agreed = table.columns if named is None else matches(named, table.columns).values()
    for name, column in table.columns.items():
        if column.values is None and name != divider:
            numbers = usual_values(column.cells, table.persons, least) if usual else []
            numbers = [each for each in numbers if each not in (0, 1)]  # these are counted anyway
            found = NamedColumn(name=name, kind="date" if column.date else "number", usual=numbers)
            if name in agreed:
                _add_labels(found, column, table.persons, least)
        else:
            found = NamedColumn(name=name, kind="categories")
            if name in agreed:
                _add_values(found, column.as_categories(), table.persons, least)
        columns.append(found)
    inputs = () if table.inputs is None or named == [] else table.inputs.described(least)
    categories = [each.name for each in columns if each.kind == "categories" and each.name in agreed]
    whole = None if table.whole is None else _in_whole(table.whole, categories, least)
    return SiteNames(min_rows=least, columns=columns, inputs=inputs, whole=whole)


def _in_whole(whole: SiteTable, names: list[str], least: int) -> list[NamedColumn]:
    columns = []
    for name, own in matches(names, whole.columns).items():
        columns.append(NamedColumn(name=name, kind="categories"))
        _add_values(columns[-1], whole.columns[own].as_categories(), whole.persons, least)
    return columns


def _add_labels(named: NamedColumn, column: SiteColumn, persons: Persons, least: int) -> None:
    """Tell the unit and the labels of a column of numbers."""
    if column.unit and persons_in(persons, ~np.isnan(column.cells)) >= max(1, least):
        named.unit = column.unit
    is_labelled = np.isin(column.cells, list(column.labels))
    named.has_numbers = persons_in(persons, ~is_labelled & ~np.isnan(column.cells)) >= max(1, least)
    if column.labels:
        labels = replace(column, cells=np.where(is_labelled, column.cells, np.nan)).as_categories()
        named.codes = _codes(labels, _frequent(labels, persons, least))


def _add_values(named: NamedColumn, column: SiteColumn, persons: Persons, least: int) -> None:
    """Tell the categories of a column, and what its file declares about these."""
    named.values = _frequent(column, persons, least)
    named.codes = _codes(column, named.values)
    named.apart = sorted(column.apart.intersection(map(value_key, named.values)))
    if named.codes:
        named.order = list(named.codes)
    elif column.is_ordered:
        places = places_of(column.values or (), named.values, column.apart)
        named.order = [named.values[place] for place in dict.fromkeys(places) if place >= 0]


def _codes(column: SiteColumn, names: list[str]) -> dict[str, float]:
    """The codes of those names that are labels, from the lowest. A listed name need not occur."""
    labels = {**column.labels, **dict(zip(column.codes or (), column.values or (), strict=False))}
    codes = sorted(labels)
    places = places_of((labels[code] for code in codes), names, column.apart)
    return {names[place]: float(code) for code, place in zip(codes, places, strict=True) if place >= 0}


def usual_values(cells: Numbers, persons: Persons, least: int) -> list[float]:
    """The number that half of the rows with a value have, if there is one and `least` persons share it."""
    values, rows = np.unique(cells[~np.isnan(cells)], return_counts=True)
    return [each for each in values[2 * rows >= rows.sum()].tolist() if persons_in(persons, cells == each) >= least][:1]


def _frequent(column: SiteColumn, persons: Persons, least: int) -> list[str]:
    names = one_spelling(column.values or (), column.apart)
    counts = persons_at(persons, column.places(names), len(names) + 2)[: len(names)]
    most = [names[place] for place in np.argsort(-counts, kind="stable") if counts[place] >= max(1, least)]
    unlisted = [name for name, place in zip(most, places_of(most, column.listed), strict=True) if place < 0]
    return sorted([*column.listed, *unlisted][:MAX_CATEGORIES])  # their order would tell which is more frequent


def summand_of(asked: Enquiry, table: SiteTable, by: str) -> Summand:
    """The answer of a site in one of the three sums. Raises CourseError."""
    table, groups = selected_rows(asked, table, by)
    sums = {"counts": _counts, "products": _products, "cells": _cells}
    if asked.stage not in sums:
        raise CourseError(f"the stage {asked.stage!r} of statistics is no sum")
    return sums[asked.stage](asked, table, groups)


def selected_rows(asked: Enquiry, table: SiteTable, by: str) -> tuple[SiteTable, Counts]:
    """The rows that count, under the names of the question, and the group of each."""
    own = matches((column.name for column in asked.columns), table.columns)
    numbers = [column.name for column in asked.columns if column.values is None]
    fits = 0 < len(own) == len(asked.columns) and all(table.columns[own[name]].values is None for name in numbers)
    measured = [column.name for column in asked.measured]
    if not fits or not asked.size or not set(measured) <= set(numbers) or asked.paired != measured[: len(asked.paired)]:
        raise CourseError("the question is about columns that this site does not have")
    groups = np.zeros(len(table), np.int64)
    if by:
        groups = np.minimum(table.columns[matches([by], table.columns)[by]].places(asked.groups), len(asked.groups))
    renamed = replace(table, columns={name: table.columns[mine] for name, mine in own.items()})
    kept = groups < asked.size
    return (renamed, groups) if kept.all() else (renamed.take(kept), groups[kept])


def _tally(asked: Enquiry, groups: Counts, places: Counts, width: int) -> Counts:
    """The counts of places from 0 to `width` - 1, with a row for each group."""
    return np.bincount(groups * width + places, minlength=asked.size * width).reshape(asked.size, width)


def _persons(asked: Enquiry, persons: Persons, groups: Counts, places: Counts, width: int) -> Counts:
    """The same for persons, after a first row for all groups together."""
    own = persons_at(persons, groups * width + places, asked.size * width)
    return np.vstack([persons_at(persons, places, width), own.reshape(asked.size, width)])


def _known(asked: Enquiry, cells: Numbers, groups: Counts) -> list[Numbers]:
    """The values of each group, without missing cells."""
    there = ~np.isnan(cells)
    return [cells[there & (groups == group)] for group in range(asked.size)]


def _counts(asked: Enquiry, table: SiteTable, groups: Counts) -> Summand:
    """Categories: their counts, other, missing. Numbers: zeros, other whole ones, fractions, missing; and totals.

    The persons have one more count, of those with any value.
    """
    counts, reals, persons = {}, {}, table.persons
    for column in asked.columns:
        name, cells = column.name, table.columns[column.name].cells
        if column.values is not None:
            places, width = table.columns[name].places(column.values), len(column.values) + 2
        else:
            places, width = np.select([cells == 0, cells % 1 == 0, cells == cells], [0, 1, 2], 3), 4
            known = _known(asked, column.added(cells), groups)
            reals[name] = [exact_sum(each, name) for values in known for each in (values, np.abs(values))]
        counts[name] = _tally(asked, groups, places, width)
        if persons is not None:
            with_value = _persons(asked, persons, groups, np.isnan(cells).astype(np.int64), 2)[:, :1]
            counts[OF_PERSONS + name] = np.hstack([_persons(asked, persons, groups, places, width), with_value])
            counts[OF_PERSONS] = _persons(asked, persons, groups, 0 * groups, 1)
    return Summand({name: each.ravel() for name, each in counts.items()}, reals)


def _products(asked: Enquiry, table: SiteTable, groups: Counts) -> Summand:
    """The sums of values, of deviations and of their squares; for each pair, the same over the rows that have both."""
    counts: dict[str, list[int]] = {name: [] for name in asked.paired}
    reals: dict[str, list[Fraction]] = {column.name: [] for column in asked.measured}
    shares = None if table.persons is None else row_shares(table.persons)
    for group in range(asked.size):
        rows, paired = groups == group, []
        for column in asked.measured:
            name, cells = column.name, column.added(table.columns[column.name].cells[rows])
            apart, there = (cells - (column.mean or 0.0)) / column.unit, ~np.isnan(cells)
            total = exact_sum(cells[there] / column.unit, name)
            reals[name] += [total, exact_sum(apart[there], name), exact_squares(apart[there], name)]
            paired += [apart] if name in counts else []
        if paired:
            values = np.stack(paired, 1)
            present = (~np.isnan(values)).astype(np.float64)
            np.nan_to_num(values, copy=False)
            sums = [exact_products(*each) for each in ((values, values), (values, present), (values**2, present))]
            for place, (name, both) in enumerate(zip(asked.paired, present.T @ present, strict=True)):
                counts[name] += both.astype(np.int64).tolist()
                reals[name] += [value for matrix in sums for value in matrix[place]]
            if shares is not None:
                counts.setdefault(OF_PERSONS, []).extend((present.T * shares[rows] @ present).astype(np.int64).flat)
    for column in asked.measured if asked.octaves else ():
        counts[OF_OCTAVES + column.name] = _octaves(column, table).tolist()
    return Summand(counts, reals)


def _octaves(asked: AskedColumn, table: SiteTable) -> Counts:
    """The shares of persons in the cells of `octave_edges`. An extreme value counts as its bound."""
    cells, edges = table.columns[asked.name].cells, octave_edges()
    there, size = ~np.isnan(cells), len(edges) - 1
    places = cells_of(cells[there].clip(*asked.bounds or (-np.inf, np.inf)), edges)
    if table.persons is None:
        return np.bincount(places, minlength=size) * PERSON
    return shares_at(table.persons[there], places, size)


def _cells(asked: Enquiry, table: SiteTable, groups: Counts) -> Summand:
    """The counts in the cells of distribution.py, and then those between the column's cuts."""
    counts = {}
    for column in asked.measured:
        there = ~np.isnan(table.columns[column.name].cells)
        values, own = table.columns[column.name].cells[there], groups[there]
        fine = cells_of(values, edges := column.edges)
        grids = (fine, len(edges) - 1), (np.searchsorted(column.cuts, values), len(column.cuts) + 1)
        counts[column.name] = np.hstack([_tally(asked, own, *grid) for grid in grids]).ravel()
        if table.persons is not None:
            shares = (shares_at(table.persons[there], own * size + at, asked.size * size) for at, size in grids)
            counts[OF_PERSONS + column.name] = np.hstack([each.reshape(asked.size, -1) for each in shares]).ravel()
    return Summand(counts)


def told_scales(asked: Enquiry, table: SiteTable) -> bytes:
    """The answer in the stage `scales`: a sentence on a column that may have another unit, without any number."""
    for column in asked.measured:
        for name in matches([column.name], table.scales).values():
            if table.scales[name].is_far_from(column.mean or 0.0, column.deviation):
                return table.scales[name].doubt.encode()
    return b""


def own_statistics(asked: Enquiry, table: SiteTable, by: str, least: int) -> SiteStatistics:
    """Return a site's own statistics, after hiding its own small cells. Raises CourseError."""
    chosen, _ = selected_rows(asked, table, by)
    columns = [_summary(column, chosen.columns[column.name], chosen.persons, least) for column in asked.columns]
    rows = shown_count(int(backed(len(chosen), chosen.units, least)), least)
    return SiteStatistics(name=table.name, rows=rows, columns=columns)


def _summary(asked: AskedColumn, column: SiteColumn, persons: Persons, least: int) -> SiteSummary:
    def count(chosen: NDArray[np.bool_]) -> int:
        return int(backed(chosen.sum(), persons_in(persons, chosen), least))

    there = ~np.isnan(column.cells)
    values, missing = column.cells[there], count(~there)
    if count(there) < max(1, least):
        return SiteSummary(missing=HIDDEN if len(values) else shown_count(missing, least))
    summary = SiteSummary(missing=shown_count(missing, least))
    distinct, counts = np.unique(values, return_counts=True)
    apart = count(there & (column.cells != distinct[counts.argmax()]))
    if not apart:
        only = replace(column, cells=values[:1]).as_categories()
        summary.constant = (only.values or ())[int(only.cells[0])]
    if asked.values is None:
        zeros, others = count(column.cells == 0), count(there & (column.cells != 0))
        gives_missing = is_small(missing, least) and zeros > 0 and len(counts) <= 2  # with the mean of a flag
        summary.zeros = shown_count(zeros, least, hidden=gives_missing or is_small(others, least))
        telling = is_small(apart, least) or outlying(values, None if persons is None else persons[there], least).any()
        summary.mean = None if telling else math.fsum(values.tolist()) / len(values)
    return summary
