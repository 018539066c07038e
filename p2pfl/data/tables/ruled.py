"""Reads a column by its rule in a data dictionary. No cell has any effect on how another one is read."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import numpy as np
import polars as pl

from p2pfl.data.arrays.arrays import class_name
from p2pfl.data.column_rule import ColumnRule
from p2pfl.data.names import in_order, is_number
from p2pfl.data.site_column import Counts, Numbers, SiteColumn
from p2pfl.data.tables.dates import NO_DATES, fixed_days
from p2pfl.data.tables.numerals import GAPS, fixed_numbers

__all__ = ["RuledCells", "missing_texts", "read_by_rule"]

_USUAL = ("?", "na", "n/a", "nan", "null")
_TRUTHS = dict.fromkeys(("true", "t", "yes", "y", "1"), 1.0) | dict.fromkeys(("false", "f", "no", "n", "0"), 0.0)
_FLAGS = {"true", "false", "yes", "no"}
_GREATEST = float(np.finfo(np.float32).max)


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
    if rule.type != "category" or (levels and levels <= _FLAGS):  # otherwise a level, as in None, Mild, Severe
        usual.add("none")
    common = {class_name(text.strip()).lower() for text in of_table} or usual
    return (common - levels) | {class_name(text.strip()).lower() for text in rule.missing_values}


def read_by_rule(raw: pl.Series, stored: pl.Series | None, rule: ColumnRule, of_table: Sequence[str]) -> RuledCells:
    """Read a column of a Grid. `stored`: the cells that the file stores as numbers; `of_table`: see `missing_texts`."""
    missing = missing_texts(rule, of_table)
    texts = _texts(raw, missing)
    if rule.type == "number":
        stored = raw.is_not_null() if raw.dtype.is_numeric() else stored
        numbers = fixed_numbers(texts, rule.decimal, rule.unit, stored)
        is_code = np.isin(numbers, [float(text) for text in missing if is_number(text)])
        texts = texts.set(pl.Series(is_code), None)
        numbers = np.where(is_code | (np.abs(numbers) > _GREATEST), np.nan, numbers)
        column = SiteColumn(numbers, labels=dict(zip(rule.codes, rule.levels, strict=True)), unit=rule.unit)
    elif rule.type == "date":
        column = SiteColumn(fixed_days(texts, rule.dates), date=True)
    elif rule.type == "truth":
        truths = {text: _TRUTHS.get(class_name(text).lower(), np.nan) for text in _different(texts)}
        column = SiteColumn(_mapped(texts, truths), is_truth=True)
    else:
        column = _categories(texts, rule, is_coded=raw.dtype.is_numeric())
    return RuledCells(column, texts, np.flatnonzero(np.isnan(column.cells) & texts.is_not_null().to_numpy()))


def _texts(raw: pl.Series, missing: Collection[str]) -> pl.Series:
    texts = raw.cast(pl.String).str.strip_chars()
    words = "|".join(pl.escape_regex(word) + r"(?:[.,]0+)?" * word[-1:].isdecimal() for word in missing)
    return texts.set(texts.str.contains(f"^(?i:{words})?$").fill_null(value=False), None)


def _categories(texts: pl.Series, rule: ColumnRule, *, is_coded: bool) -> SiteColumn:
    """`is_coded`: whether the file stores numbers, so that a cell is a code even if a level is spelt like it."""
    names = {text: class_name(text) for text in _different(texts)}
    codes = dict(zip(rule.levels, rule.codes, strict=False))
    if codes:
        labels = dict(zip(rule.codes, rule.levels, strict=True))
        for text, name in names.items():
            if is_number(name) and (is_coded or name not in codes):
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
