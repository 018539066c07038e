"""Finds out how a column is read: as its file or the course declares, and otherwise by its cells."""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import polars as pl

from p2pfl.data.arrays.arrays import class_name
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.data.table_readers.cells import Grid
from p2pfl.data.table_readers.cellwise import read_cellwise, use_of
from p2pfl.data.table_readers.column import Column
from p2pfl.data.table_readers.dates import Dates, dates_of, declared_dates, settle_orders
from p2pfl.data.table_readers.declared import GUESSED, Declared, hides_numbers, stored_as
from p2pfl.data.table_readers.numerals import Numerals, numerals_of, plain_numerals, settle_decimals
from p2pfl.data.table_readers.ruled import has_cells
from p2pfl.errors import ConfigError, require

__all__ = ["MISSING", "column_of", "guessed_columns", "is_categorical", "settled_columns"]

MISSING = ("?", "na", "n/a", "nan", "null", "none")
_FLAG = "(?i)^(true|false|yes|no)$"
_NO = "(?i)^(false|no)$"


def guessed_columns(path: Path, spec: DataSpec, grid: Grid, names: Collection[str]) -> dict[str, Column]:
    """Some columns with all their rows. Their cells are not checked yet."""
    return settled_columns({name: column_of(path, name, grid, spec) for name in names}, spec)


def settled_columns(columns: Mapping[str, Column], spec: DataSpec) -> dict[str, Column]:
    """The columns with the decimal mark and the order of dates that they show together."""
    numerals = {name: column.numerals for name, column in columns.items() if column.numerals is not None}
    settled = settle_decimals(numerals, spec.decimal)
    dates = settle_orders({name: each.dates for name, each in columns.items() if each.dates is not None}, spec.dates)
    return {name: replace(each, numerals=settled.get(name), dates=dates.get(name)) for name, each in columns.items()}


def column_of(path: Path, name: str, grid: Grid, spec: DataSpec) -> Column:
    if spec.cell_uses is not None and not (name and name == spec.text_column):
        return _cellwise_column(path, name, grid, spec)
    raw = grid.columns[name]
    fault = grid.declared.get(name, GUESSED).fault
    require(not fault, fault)
    if not has_cells(raw):
        raise ConfigError(
            f"{path}: column {name!r} has {raw.dtype} in its cells; put a number or a text in each, or list it in "
            "data.drop"
        )
    known = spec.labels if name and name == spec.label else spec.categories.get(name, ())
    is_text = bool(name) and name in (spec.text_column, spec.person)
    named = name in spec.categories or is_categorical(name, spec) is True
    declared = grid.declared.get(name, GUESSED)
    if known or named:
        raw, declared = declared.as_names(raw, known)
    elif _needs_numbers(name, spec, declared):
        raw, declared = declared.as_numbers(raw)
    column = Column(path, name, raw, grid.lines, None, raw, declared=declared)
    if declared.is_computed:
        spec = replace(spec, missing_values=("",))
    elif declared.labels and spec.missing_values:
        spec = replace(spec, missing_values=declared.with_counterparts(spec.missing_values))
    if is_text or known:
        return replace(column, cells=_cells(raw, spec, known))
    if declared.kind == "categories":
        return replace(column, cells=_cells(raw, spec, () if spec.missing_values else MISSING))
    if raw.dtype in (pl.Date, pl.Datetime) and not named and spec.dates != "categories":
        cells = _cells(raw, spec, ())
        return replace(column, cells=cells, dates=declared_dates(raw, cells) if cells.count() else None)
    return _guessed(column, spec, raw.is_not_null() if raw.dtype.is_numeric() else grid.stored.get(name), named=named)


def _cellwise_column(path: Path, name: str, grid: Grid, spec: DataSpec) -> Column:
    """The column in a course with noise. It is declared in full, so that nothing is left to guess."""
    use = use_of(grid, name, spec)
    read = read_cellwise(grid, name, use, replace(spec, missing_values=()) if name == spec.person else spec)
    typed = stored_as(name, read.column)[0]
    if name == spec.label and use.listed:
        typed = typed.set(~typed.is_in(list(use.listed)).fill_null(value=True), None)
    column = Column(path, name, typed.cast(pl.String), grid.lines, None, grid.columns[name], notes=read.notes)
    if column.raw.dtype.is_nested() or column.raw.dtype in (pl.Binary, pl.Object):
        column = replace(column, raw=column.cells)
    if use.listed:  # value labels tell which class is the event
        declared = grid.declared.get(name, GUESSED)
        column = replace(column, declared=Declared(labels=declared.codebook or declared.labels))
    if spec.is_apart and read.column.values and not use.listed and name not in (spec.person, spec.group):
        column = replace(column, notes=(*column.notes, *_unlisted_notes(path, name, spec)))
    if read.column.values is not None and len(typed):
        try:
            column.refuse_total()
        except ConfigError as error:
            column = replace(column, notes=(*column.notes, str(error)))
    elif read.are_dates:
        column = replace(column, dates=Dates(column.cells, {"": read.column.cells}))
    elif read.column.values is None:
        numerals = Numerals(column.cells, typed, "", stored=typed.is_not_null())
        column = replace(column, numerals=numerals, declared=Declared("numbers", labels=read.column.labels))
    return replace(column, is_cellwise=True)


def _unlisted_notes(path: Path, name: str, spec: DataSpec) -> list[str]:
    """Under DP-SGD, one person's rare value must not add a feature or a class for all others. Raises ConfigError."""
    is_label = name == spec.label
    if not is_label and is_categorical(name, spec):  # the course has its features already
        return []
    fix = "list them in data.labels" if is_label else "list them in data.categories, or the column in data.drop"
    cause = f"the values of column {name!r} shape the model, and epsilon holds only if the course fixes them"
    require(spec.takes_unlisted_values, f"{path}: {cause}; {fix}; `p2pfl init --epsilon` proposes such lists")
    return [f"{cause}; in your next course, {fix}"]


def _needs_numbers(name: str, spec: DataSpec, declared: Declared) -> bool:
    """Whether the course takes numbers from a column. Another site's numbers need not be this site's codes."""
    if name in spec.label_columns and spec.task == "regression":
        return True
    return declared.kind == "text" and (name == spec.timeline or is_categorical(name, spec) is False)


def _guessed(column: Column, spec: DataSpec, stored: pl.Series | None, *, named: bool) -> Column:
    """The column with the numbers or dates that its cells spell. `named`: whether the course has categories in it."""
    raw = column.raw
    is_text = column.declared.kind == "text"
    is_free = not named and not is_text and not _has_digit(spec.missing_values)
    if is_free and (plain := plain_numerals(raw)) is not None:
        return replace(column, cells=plain.cells, numerals=plain.with_stored(stored))
    cells = _cells(raw, spec, ())
    numerals = numerals_of(cells, gaps=not spec.missing_values)
    if numerals is not None:
        numerals = numerals.with_stored(stored)
    dated = not named and numerals is None and spec.dates != "categories"
    if dated and (dates := dates_of(cells, spec.dates, gaps=not spec.missing_values)) is not None:
        return replace(column, cells=dates.cells, dates=dates)
    if is_text and numerals is not None and cells.count() and not hides_numbers(cells, numerals, raw):
        numerals = None
    if numerals is not None and numerals.cells.null_count() > cells.null_count():
        cells = cells.set(numerals.cells.is_null(), None)
    elif numerals is None and not spec.missing_values and cells.null_count() > raw.null_count():
        # Beside `yes` alone, `none` is the other answer. It means a gap only if the column has its own word for no.
        has_no = cells.str.contains(_NO).any() or "none-missing" in spec.reading
        is_flag = has_no and cells.str.contains(_FLAG).all()
        cells = cells if is_flag else _cells(raw, spec, ["none"])  # a level, as in None, Mild, Severe
    return replace(column, cells=cells, numerals=None if named else numerals)


def is_categorical(name: str, spec: DataSpec) -> bool | None:
    """Whether the course has categories in a column, and not numbers; None if only this table can tell."""
    return spec.categorical.get(name) if isinstance(spec, SiteSpec) else None


def _cells(raw: pl.Series, spec: DataSpec, known: Collection[str]) -> pl.Series:
    """The text of cells without surrounding blanks; None for texts that mean a missing value and are not listed."""
    words = [class_name(word.strip()) for word in spec.missing_values or MISSING]
    values = {name.lower() for name in known}
    missing = "|".join(
        pl.escape_regex(word) + r"(?:[.,]0+)?" * _has_digit([word]) for word in words if word.lower() not in values
    )
    cells = raw.cast(pl.String)
    if cells.str.contains(rf"^\s|\s$|^$|^(?i:{missing})$").any():
        cells = cells.str.strip_chars()
        cells = cells.set(cells.str.contains(f"^(?i:{missing})?$"), None)
    return cells


def _has_digit(words: Sequence[str]) -> bool:
    return any(re.search(r"\d$", word) for word in words)
