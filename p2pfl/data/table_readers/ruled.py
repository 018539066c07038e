"""Reads a column by its rule in a data dictionary. No cell has any effect on how another one is read."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from unicodedata import normalize

import numpy as np
import polars as pl

from p2pfl.data.arrays.arrays import class_name
from p2pfl.data.changes import DataChange
from p2pfl.data.column_rule import ColumnRule
from p2pfl.data.names import in_order, is_number
from p2pfl.data.site_column import Counts, Numbers, SiteColumn
from p2pfl.data.table_readers.cells import Grid
from p2pfl.data.table_readers.dates import NO_DATES, fixed_days
from p2pfl.data.table_readers.declared import GUESSED, stored_as
from p2pfl.data.table_readers.numerals import GAPS, fixed_numbers, plain_numerals
from p2pfl.data.table_readers.typed import plain_types

__all__ = ["RuledCells", "has_cells", "missing_texts", "present_texts", "read_by_rule", "ruled_grid", "why_unreadable"]

_USUAL = ("?", "na", "n/a", "nan", "null")
_TRUTHS = {"true": 1.0, "t": 1.0, "yes": 1.0, "y": 1.0, "1": 1.0, "false": 0.0, "f": 0.0, "no": 0.0, "n": 0.0, "0": 0.0}
_FLAGS = {"true", "false", "yes", "no"}
_NAMED = 5  # lines in one sentence
_GREATEST = 3.4028234663852886e38  # of float32


@dataclass(frozen=True, slots=True, eq=False)
class RuledCells:
    """A column as its rule reads it."""

    column: SiteColumn
    """Unreadable cells are NaN in it."""
    texts: pl.Series
    """The cells as written, without blanks around them; None where missing."""
    unreadable: Counts
    """The rows whose cell is neither missing nor of the rule's type."""


def missing_texts(rule: ColumnRule, of_table: Sequence[str]) -> set[str]:
    """All texts that mean a missing value in a column, in small letters. `of_table` replaces the usual ones."""
    levels = {level.lower() for level in rule.levels}
    usual = {*_USUAL, *{"number": GAPS, "date": NO_DATES}.get(rule.type, ())}
    if rule.type not in ("category", "text") or (levels and levels <= _FLAGS):
        usual.add("none")  # otherwise a level, as in None, Mild, Severe
    common = {class_name(text.strip()).lower() for text in of_table} or usual
    return (common - levels) | {class_name(text.strip()).lower() for text in rule.missing_values}


def has_cells(raw: pl.Series) -> bool:
    """Whether a column has a number or a text in each cell, so that a rule can read it."""
    return not raw.dtype.is_nested() and raw.dtype not in (pl.Binary, pl.Object)


def read_by_rule(grid: Grid, name: str, rule: ColumnRule, of_table: Sequence[str]) -> RuledCells:
    """Read one column. `of_table`: see `missing_texts`."""
    raw, declared = grid.columns[name], grid.declared.get(name, GUESSED)
    if rule.type in ("number", "truth") and declared.codes:
        raw = declared.as_numbers(raw)[0]
    missing = missing_texts(rule, of_table)
    if rule.type in ("category", "text") and declared.labels:
        missing = {*map(str.lower, declared.with_counterparts(rule.missing_values))} | missing
    plain = plain_numerals(raw) if rule.type == "number" else None
    texts = present_texts(raw, missing) if plain is None else plain.cells
    if rule.type == "number":
        stored = raw.is_not_null() if raw.dtype.is_numeric() else grid.stored.get(name)
        is_plain = rule.decimal == "." or raw.dtype.is_numeric()
        if plain is not None and is_plain:  # most columns, and much faster
            numbers = plain.values()[0]
        else:
            numbers = fixed_numbers(texts, rule.decimal, rule.unit, stored)
        is_code = np.isin(numbers, [float(text) for text in missing if is_number(text)])
        texts = texts.set(pl.Series(is_code), None) if is_code.any() else texts
        numbers = np.where(is_code | (np.abs(numbers) > _GREATEST), np.nan, numbers)
        column = SiteColumn(numbers, labels=dict(zip(rule.codes, rule.levels, strict=True)), unit=rule.unit)
    elif rule.type == "date":
        column = SiteColumn(fixed_days(texts, rule.dates), date=True)
    elif rule.type == "truth":
        truths = {text: _TRUTHS.get(class_name(text).lower(), np.nan) for text in _different(texts)}
        column = SiteColumn(_mapped(texts, truths), ("False", "True"), is_truth=True)
    else:
        column = _categories(texts, rule, declared.codes, is_coded=raw.dtype.is_numeric())
    return RuledCells(column, texts, np.flatnonzero(np.isnan(column.cells) & texts.is_not_null().to_numpy()))


def ruled_grid(path: Path, grid: Grid, rules: Mapping[str, ColumnRule], read: Mapping[str, RuledCells]) -> Grid:
    """The table with the columns that `read_by_rule` has read. They are typed, so no setting changes them again."""
    columns, declared, changes = dict(grid.columns), dict(grid.declared), list(grid.changes)
    for name, cells in read.items():
        is_empty = rules[name].type in ("category", "text") and cells.column.values is None
        typed, said = stored_as(name, replace(cells.column, values=()) if is_empty else cells.column)
        columns[name] = plain_types(typed)
        fault = why_unreadable(path, grid, name, rules[name], cells)
        declared[name] = replace(said, converted=cells.column, fault=fault)
        if count := cells.texts.null_count() - grid.columns[name].null_count():
            changes.append(DataChange("read_as_missing", name, count, "the site's data dictionary says so"))
    stored = {name: mask for name, mask in grid.stored.items() if name not in read}
    return replace(grid, columns=columns, declared=declared, stored=stored, changes=tuple(changes))


def why_unreadable(path: Path, grid: Grid, name: str, rule: ColumnRule, cells: RuledCells) -> str:
    """A sentence with the lines of the unreadable cells of a column, and their cure; empty if there are none."""
    if not len(rows := cells.unreadable):
        return ""
    first = cells.texts.slice(int(rows[0]), 1)
    problem = {"number": "is not a number", "date": "is not a date", "truth": "is neither true nor false"}
    cure = "correct the cell, or the column's missing_values or type"
    why = problem.get(rule.type, "is none of the levels or codes")
    if rule.type == "number" and any(np.isfinite(fixed_numbers(first, mark, rule.unit, None)) for mark in ".,"):
        if not np.abs(fixed_numbers(first, rule.decimal, rule.unit, None)) > _GREATEST:
            why, cure = "may have another decimal mark", "correct the cell, or set the column's decimal"
    elif rule.type == "date" and any(np.isfinite(fixed_days(first, order)) for order in ("day-first", "month-first")):
        why, cure = "may have another order of day and month", "correct the cell, or set the column's dates"
    others = ", ".join(map(str, grid.lines[rows[1:_NAMED]].tolist()))
    more = f" and {len(rows) - _NAMED:,} more" if len(rows) > _NAMED else ""
    also = f" (also line{'s' * (len(rows) > 2)} {others}{more})" if others else ""
    place = f"{path.name}, line {grid.lines[rows[0]]}, column {name!r}"
    return f"{place} is {first[0][:80]!r}, which {why}{also}; {cure} in the data dictionary, and publish"


def present_texts(raw: pl.Series, missing: Collection[str]) -> pl.Series:
    """The cells as texts without blanks around them; None for those that are empty or `missing`."""
    texts = raw.cast(pl.String).str.strip_chars()
    words = "|".join(pl.escape_regex(word) + r"(?:[.,]0+)?" * word[-1:].isdecimal() for word in missing)
    return texts.set(texts.str.contains(f"^(?i:{words})?$").fill_null(value=False), None)


def _categories(texts: pl.Series, rule: ColumnRule, in_file: Mapping[str, float], *, is_coded: bool) -> SiteColumn:
    """`in_file`: the file's code for each of its labels; `is_coded`: whether its cells are numbers, not labels."""
    names = {text: normalize("NFC", text) for text in _different(texts)}
    if rule.type == "category":  # 1.0 is called 1, unless it is a level of its own
        names = {text: name if name in rule.levels else class_name(name) for text, name in names.items()}
    codes = dict(zip(rule.levels, rule.codes, strict=False))
    if codes:
        labels = dict(zip(rule.codes, rule.levels, strict=True))
        for text, name in names.items():
            if text in in_file and name not in codes:
                names[text] = labels.get(in_file[text], name)
                codes.setdefault(names[text], in_file[text])
            elif is_number(name) and (is_coded or name not in codes):
                names[text] = labels.get(float(name), name)
                codes.setdefault(names[text], float(name))
        names = {text: name for text, name in names.items() if name in codes}
    seen = {*names.values()}
    if not seen:  # an empty column takes the kind of the other sites
        return SiteColumn(np.full(len(texts), np.nan))
    is_ordered = rule.ordered or list(rule.levels) != in_order(rule.levels)
    declared = [level for level in rule.levels if is_ordered and level in seen]
    values = (*declared, *in_order(seen.difference(declared)))
    places = {name: float(place) for place, name in enumerate(values)}
    cells = _mapped(texts, {text: places[name] for text, name in names.items()})
    return SiteColumn(
        cells,
        values,
        codes=tuple(codes[name] for name in values) if codes else None,
        labels=dict(zip(rule.codes, rule.levels, strict=False)),
        is_ordered=is_ordered,
    )


def _different(texts: pl.Series) -> list[str]:
    return texts.unique().drop_nulls().to_list()


def _mapped(texts: pl.Series, numbers: dict[str, float]) -> Numbers:
    if not numbers:
        return np.full(len(texts), np.nan)
    found = texts.replace_strict(list(numbers), list(numbers.values()), default=None, return_dtype=pl.Float64)
    return found.fill_null(np.nan).to_numpy()
