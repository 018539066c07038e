"""Applies a site's own expressions, and data.derive and data.where, to the cells of a file."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace

import polars as pl

from p2pfl.data.changes import outside_subset
from p2pfl.data.expression_syntax import blaming, parse
from p2pfl.data.expressions.values import Evaluator
from p2pfl.data.names import matches, name_key
from p2pfl.data.site_column import SiteColumn
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.data.tables.cells import Grid
from p2pfl.data.tables.typed import plain_types

__all__ = ["ReadColumns", "with_derived", "with_own_columns"]

ReadColumns = Callable[[Grid, Collection[str]], Mapping[str, SiteColumn]]
"""Reads some columns of a table as numbers, dates or categories."""


def with_own_columns(grid: Grid, spec: SiteSpec, read: ReadColumns, absent: Collection[str]) -> Grid:
    """The table with the columns that the site computes, in place of those that they read. Raises ConfigError.

    A column that needs one of the `absent` ones is left out.
    """
    if not (own := spec.own).computed:
        return grid
    sources = [source for name in own.computed for source in own.sources(name)]
    evaluator, found = _evaluator(grid, sources, read), {}
    for name, text in own.computed.items():
        if not matches(own.sources(name), absent):
            with blaming(f"--column {name}"):
                found[name] = evaluator.value(parse(text))
    gone = {*map(name_key, (*sources, *own.computed))} - {*map(name_key, (spec.person, *own.names.values()))}
    columns = {name: cells for name, cells in grid.columns.items() if name_key(name) not in gone}
    return _with(replace(grid, columns=columns), found)


def with_derived(grid: Grid, spec: DataSpec, read: ReadColumns) -> Grid:
    """The rows of data.where, with the columns of data.derive. Raises ConfigError."""
    if not (spec.where or spec.derive):
        return grid
    spec.check_new_names(grid.columns)
    evaluator = _evaluator(grid, spec.inputs, read)
    grid, kept = _with(grid, evaluator.derive(spec.derive)), evaluator.chosen(spec.where)
    return replace(grid.take(kept), changes=(*grid.changes, outside_subset(int((~kept).sum()))))


def _evaluator(grid: Grid, names: Iterable[str], read: ReadColumns) -> Evaluator:
    return Evaluator(read(grid, matches(names, grid.columns).values()), len(grid.lines))


def _with(grid: Grid, columns: Mapping[str, SiteColumn]) -> Grid:
    added = {}
    for name, column in columns.items():
        cells = pl.Series(name, column.cells, nan_to_null=True)
        if column.values is not None:
            cells = pl.Series(name, [*column.values, None], pl.String).gather(cells.cast(pl.Int64))
        elif column.date:
            cells = plain_types((cells * 86_400e3).round().cast(pl.Int64, strict=False).cast(pl.Datetime("ms")))
        added[name] = cells
    stored = {name: cells for name, cells in grid.stored.items() if name not in added}
    return replace(grid, columns={**grid.columns, **added}, stored=stored)
