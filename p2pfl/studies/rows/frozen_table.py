"""A frozen copy of a site's table as its data dictionary reads it, and the guesses that complete the dictionary."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

import numpy as np
import polars as pl

from p2pfl.data.column_rule import ColumnRule
from p2pfl.data.doubts import REPEATS
from p2pfl.data.names import listed, matches
from p2pfl.data.site_column import SiteColumn
from p2pfl.data.specs import DataSpec, OwnExport, SiteSpec
from p2pfl.data.table_readers.cells import Grid
from p2pfl.data.table_readers.column import Column, is_of_names, is_total
from p2pfl.data.table_readers.guessing import guessed_columns
from p2pfl.data.table_readers.ids import repeating_id
from p2pfl.data.table_readers.numerals import shown_decimal, shown_sign
from p2pfl.data.table_readers.ruled import has_cells, read_by_rule, ruled_grid
from p2pfl.data.table_readers.warnings import number_doubts
from p2pfl.errors import ConfigError, require
from p2pfl.studies.rows.dictionary_file import DataDictionary

__all__ = ["FrozenTable", "completed"]

_MAX_LEVELS = 100
_EXACT = 2.0**53  # larger whole numbers are ids, which float64 would merge


@dataclass(frozen=True, eq=False)
class FrozenTable:
    """All columns are converted once, so that no job parses them again."""

    file: Path
    grid: Grid
    dictionary: DataDictionary
    rules: dict[str, ColumnRule]
    """The rule in force for each column of the file, after the settings of site.toml."""
    person: str
    """The file's name for the column of persons; empty if there is none."""
    columns: dict[str, SiteColumn]
    misfits: frozenset[str]
    """The columns in which most cells cannot be read."""
    has_total: bool
    """Whether the last row has a word such as Total where a number or a date should be."""

    @classmethod
    def read(cls, file: Path, cells: Grid, dictionary: DataDictionary, export: OwnExport, person: str) -> FrozenTable:
        """Read the cells of a file. Raises ConfigError if the column `person` is not there, or has empty cells."""
        mine = matches([person] if person else [], cells.columns).get(person, "")
        require(bool(mine) or not person, f"person is {person!r}, but {file.name} has no such column; correct the name")
        rules = {}
        for name, own in matches(dictionary.columns, cells.columns).items():
            if has_cells(cells.columns[own]):
                rules[own] = _in_force(dictionary.columns[name], export, is_person=bool(mine) and own == mine)
        if mine:
            is_empty = cells.columns[mine].cast(pl.String).str.strip_chars().fill_null("") == ""
            for line in cells.lines[is_empty.to_numpy()][:1]:
                raise ConfigError(f"person is {mine!r}, but line {line} has none; remove the rows without a person")
        read = {name: read_by_rule(cells, name, rule, export.missing_values) for name, rule in rules.items()}
        misfits = frozenset(name for name, each in read.items() if 2 * len(each.unreadable) > each.texts.count())
        columns = {name: each.column for name, each in read.items()}
        has_total = any(len(each.unreadable) and is_total(each.texts) for each in read.values())
        return cls(file, ruled_grid(file, cells, rules, read), dictionary, rules, mine, columns, misfits, has_total)

    @cached_property
    def doubts(self) -> list[tuple[str, str]]:
        """Each doubt that is not settled, as a column and a word. All rows count, so no job can aim at a cell."""
        unsettled = {name: self.grid.columns[name] for name, rule in self.rules.items() if REPEATS not in rule.real}
        found = [(name, REPEATS)] if not self.person and (name := repeating_id(unsettled)) else []
        for name, rule in self.rules.items():
            if rule.type == "number":
                cells = self.columns[name].cells
                found += ((name, word) for word in number_doubts(cells[~np.isnan(cells)], rule.real))
        return found

    def fault(self, name: str) -> str:
        """A sentence about the unreadable cells of a column; empty if it has none."""
        return self.grid.declared[name].fault

    def findings(self, name: str) -> Iterator[str]:
        """Anything in a column that the site's user should look at."""
        if fault := self.fault(name):
            yield f"{fault}. Until then, jobs without noise that read the column fail"
        rule, column = self.rules[name], self.columns[name]
        others = [place for place, value in enumerate(column.values or ()) if value not in rule.levels]
        if rule.type == "category" and others:
            values = listed([(column.values or ())[place] for place in others])
            line = self.grid.lines[np.isin(column.cells, others)][0]
            yield (
                f"{self.file.name}, line {line}, column {name!r} has a value that is not among its levels ({values}), "
                "and counts as a further one; correct the cell, or add it to levels or missing_values in the dictionary"
            )

    def without_unused_levels(self) -> DataDictionary:
        """The dictionary without the levels that no row has. Labels of codes say nothing about a row, and stay."""
        columns, mine = dict(self.dictionary.columns), matches(self.dictionary.columns, self.columns)
        for name, rule in columns.items():
            if not rule.codes:
                used = (self.columns[mine[name]].values or ()) if name in mine else ()
                columns[name] = replace(rule, levels=tuple(level for level in rule.levels if level in used))
        return replace(self.dictionary, columns=columns)


def _in_force(rule: ColumnRule, export: OwnExport, *, is_person: bool) -> ColumnRule:
    if is_person or (rule.type == "date" and export.dates == "categories"):
        return ColumnRule("text", missing_values=rule.missing_values)
    if rule.type == "date" and export.dates:
        return replace(rule, dates=export.dates)  # type: ignore[arg-type]
    if rule.type == "number" and export.decimal:
        return replace(rule, decimal=export.decimal)  # type: ignore[arg-type]
    return rule


def completed(
    given: DataDictionary, file: Path, cells: Grid, export: OwnExport, person: str, *, settles: bool
) -> DataDictionary:
    """The dictionary with a guess for each column that it lacks.

    `settles`: a decimal mark or an order of dates that no version has needed so far is guessed too.
    """
    known = {mine: name for name, mine in matches(given.columns, cells.columns).items()}
    names = [name for name, raw in cells.columns.items() if has_cells(raw)]
    if not settles and all(name in known for name in names):
        return given
    spec = SiteSpec.of(DataSpec(label=""), export)
    guesses = _guesses(guessed_columns(file, spec, cells, names), matches([person] if person else [], names).values())
    columns = dict(given.columns)
    for name, guess in guesses.items():
        rule = columns.setdefault(known.get(name, name), guess)
        if settles and rule.type == guess.type:
            settled = replace(rule, decimal=rule.decimal or guess.decimal, dates=rule.dates or guess.dates)
            columns[known.get(name, name)] = settled
    return replace(given, columns=columns)


def _guesses(columns: Mapping[str, Column], persons: Collection[str]) -> dict[str, ColumnRule]:
    return {name: ColumnRule("text") if name in persons else _guess(column) for name, column in columns.items()}


def _guess(column: Column) -> ColumnRule:
    declared = column.declared
    if declared.is_truth:
        return ColumnRule("truth")
    if column.dates is not None:
        order = next(iter(column.dates.readings)) if len(column.dates.readings) == 1 else ""
        return ColumnRule("date", dates=order)  # type: ignore[arg-type]
    codes = tuple(sorted(declared.labels))
    labels = tuple(declared.labels[code] for code in codes)
    if len({*labels}) < len(labels):
        codes, labels = (), ()
    if (numerals := column.numerals) is not None:
        with suppress(ConfigError):
            numbers = column.numbers()
            if numbers is not None and (np.abs(numbers) >= _EXACT).any() and column.cells.str.contains(r"^\d+$").all():
                return ColumnRule("text")
        unit = declared.unit or numerals.unit or shown_sign(column.raw.cast(pl.String))
        return ColumnRule("number", labels, codes, unit=unit, decimal=shown_decimal(numerals))  # type: ignore[arg-type]
    if codes:
        return ColumnRule("category", labels, codes, ordered=True)
    if declared.levels:
        return ColumnRule("category", tuple(dict.fromkeys(declared.levels)), ordered=True)
    values = column.seen()
    if len(values) > _MAX_LEVELS or is_of_names(len(values), column.cells.count()):
        return ColumnRule("text")
    return ColumnRule("category", values)
