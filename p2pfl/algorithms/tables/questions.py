"""The questions of `statistics`, and a site's answers to them."""

from __future__ import annotations

import math
from dataclasses import replace
from fractions import Fraction
from typing import Annotated, Literal

import numpy as np
from msgspec import Meta, Struct

from p2pfl.data.names import matches, places_of, value_key
from p2pfl.errors import CourseError
from p2pfl.learn.columns.description import SiteFigures, SiteStatistics
from p2pfl.learn.columns.distribution import CELLS, cell_edges, cells_of
from p2pfl.learn.columns.products import exact_products, exact_squares
from p2pfl.learn.columns.site_table import Counts, Numbers, SiteColumn, SiteTable
from p2pfl.learn.columns.small_cells import HIDDEN, is_small, shown_count
from p2pfl.privacy.protocols.exact import Summand, exact_sum

__all__ = [
    "MAX_CATEGORIES", "MAX_GROUPS", "AskedColumn", "Enquiry", "NamedColumn", "SiteNames", "names_of", "own_statistics",
    "summand_of",
]  # fmt: skip

MAX_GROUPS, MAX_CATEGORIES = 20, 200
_Names = Annotated[list[str], Meta(max_length=MAX_CATEGORIES)]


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


class Enquiry(Struct, kw_only=True):
    """A question. Sums have one vector for each column, with equally many entries for each group."""

    stage: Literal["names", "counts", "products", "cells", "sites"]
    min_rows: int
    columns: list[AskedColumn] = []
    groups: Annotated[list[str], Meta(max_length=MAX_GROUPS)] = []
    rest: bool = True
    """Whether the rows outside these groups form one more. Otherwise they are left out."""
    paired: list[str] = []
    """The columns whose products are added."""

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


class SiteNames(Struct, kw_only=True):
    """The answer in the stage `names`."""

    min_rows: int
    columns: list[NamedColumn]


def names_of(table: SiteTable, by: str, least: int) -> SiteNames:
    """The columns of a site, with the categories that the course lists or that `least` of its rows share."""
    columns, divider = [], matches([by], table.columns).get(by)
    for name, column in table.columns.items():
        if column.values is None and name != divider:
            columns.append(NamedColumn(name=name, kind="date" if column.date else "number"))
        else:
            columns.append(NamedColumn(name=name, kind="categories", values=_frequent(column.as_categories(), least)))
    return SiteNames(min_rows=least, columns=columns)


def _frequent(column: SiteColumn, least: int) -> list[str]:
    names = list({value_key(name): name for name in sorted(column.values or (), reverse=True)}.values())
    counts = np.bincount(column.places(names), minlength=len(names))[: len(names)]
    most = [names[place] for place in np.argsort(-counts, kind="stable") if counts[place] >= max(1, least)]
    unlisted = [name for name, place in zip(most, places_of(most, column.listed), strict=True) if place < 0]
    return sorted([*column.listed, *unlisted][:MAX_CATEGORIES])  # their order would tell which is more frequent


def summand_of(asked: Enquiry, table: SiteTable, by: str) -> Summand:
    """The answer of a site in one of the three sums. Raises CourseError."""
    table, groups = _selected(asked, table, by)
    match asked.stage:
        case "counts":
            return _counts(asked, table, groups)
        case "products":
            return _products(asked, table, groups)
        case "cells":
            return _cells(asked, table, groups)
    raise CourseError(f"the stage {asked.stage!r} of statistics is no sum")


def _selected(asked: Enquiry, table: SiteTable, by: str) -> tuple[SiteTable, Counts]:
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
    renamed, kept = SiteTable({name: table.columns[mine] for name, mine in own.items()}), groups < asked.size
    return (renamed, groups) if kept.all() else (renamed.take(kept), groups[kept])


def _tally(asked: Enquiry, groups: Counts, places: Counts, width: int) -> Counts:
    """The counts of places from 0 to `width` - 1, with a row for each group."""
    return np.bincount(groups * width + places, minlength=asked.size * width).reshape(asked.size, width)


def _known(asked: Enquiry, cells: Numbers, groups: Counts) -> list[Numbers]:
    """The values of each group, without missing cells."""
    there = ~np.isnan(cells)
    return [cells[there & (groups == group)] for group in range(asked.size)]


def _counts(asked: Enquiry, table: SiteTable, groups: Counts) -> Summand:
    """Categories: their counts, other, missing. Numbers: zeros, other whole ones, fractions, missing; and totals."""
    counts, reals = {}, {}
    for column in asked.columns:
        name, cells = column.name, table.columns[column.name].cells
        if column.values is not None:
            counts[name] = _tally(asked, groups, table.columns[name].places(column.values), len(column.values) + 2)
            continue
        counts[name] = _tally(asked, groups, np.select([cells == 0, cells % 1 == 0, cells == cells], [0, 1, 2], 3), 4)
        known = _known(asked, cells, groups)
        reals[name] = [exact_sum(each, name) for values in known for each in (values, np.abs(values))]
    return Summand({name: each.ravel() for name, each in counts.items()}, reals)


def _products(asked: Enquiry, table: SiteTable, groups: Counts) -> Summand:
    """The sums of values, of deviations and of their squares; for each pair, the same over the rows that have both."""
    counts: dict[str, list[int]] = {name: [] for name in asked.paired}
    reals: dict[str, list[Fraction]] = {column.name: [] for column in asked.measured}
    for group in range(asked.size):
        rows, paired = groups == group, []
        for column in asked.measured:
            name, cells = column.name, table.columns[column.name].cells[rows]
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
    return Summand(counts, reals)


def _cells(asked: Enquiry, table: SiteTable, groups: Counts) -> Summand:
    """The counts in the cells of distribution.py, and then those between the column's cuts."""
    counts = {}
    for column in asked.measured:
        there = ~np.isnan(table.columns[column.name].cells)
        values, own = table.columns[column.name].cells[there], groups[there]
        fine = _tally(asked, own, cells_of(values, cell_edges(column.mean or 0.0, column.deviation)), CELLS)
        cut = _tally(asked, own, np.searchsorted(column.cuts, values), len(column.cuts) + 1)
        counts[column.name] = np.hstack([fine, cut]).ravel()
    return Summand(counts)


def own_statistics(asked: Enquiry, table: SiteTable, by: str, least: int) -> SiteStatistics:
    """Return a site's own statistics, after hiding its own small cells. Raises CourseError."""
    chosen, _ = _selected(asked, table, by)
    columns = [_figures(column, chosen.columns[column.name], least) for column in asked.columns]
    return SiteStatistics(name=table.name, rows=shown_count(len(chosen), least), columns=columns)


def _figures(asked: AskedColumn, column: SiteColumn, least: int) -> SiteFigures:
    values = column.cells[~np.isnan(column.cells)]
    missing = len(column.cells) - len(values)
    if len(values) < max(1, least):
        return SiteFigures(missing=HIDDEN if len(values) else shown_count(missing, least))
    figures = SiteFigures(missing=shown_count(missing, least))
    counts = np.unique(values, return_counts=True)[1]
    apart = len(values) - int(counts.max())
    if not apart:
        only = replace(column, cells=values[:1]).as_categories()
        figures.constant = (only.values or ())[int(only.cells[0])]
    if asked.values is None:
        zeros = int((values == 0).sum())
        gives_missing = is_small(missing, least) and zeros > 0 and len(counts) <= 2  # with the mean of a flag
        figures.zeros = shown_count(zeros, least, hidden=gives_missing or is_small(len(values) - zeros, least))
        figures.mean = None if is_small(apart, least) else math.fsum(values.tolist()) / len(values)
    return figures
