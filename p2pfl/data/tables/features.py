"""Reads a table as numbers: numbers as they are, dates as days, other columns one-hot, and one as the label."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import polars as pl

from p2pfl.data.arrays.arrays import class_name
from p2pfl.data.arrays.saved import Arrays
from p2pfl.data.changes import DataChange, DataRecord, as_other
from p2pfl.data.described import ColumnRead, alike_notes
from p2pfl.data.held_out import RowUnits
from p2pfl.data.input_columns import ExpressionInputs
from p2pfl.data.limits import require_features
from p2pfl.data.names import coded_differently, in_order, listed, matches, value_key
from p2pfl.data.persons import persons_by_code
from p2pfl.data.site_column import SiteColumn
from p2pfl.data.specs import DataSpec, SiteSpec, is_import_path
from p2pfl.data.tables.cells import Grid, read_grid
from p2pfl.data.tables.cellwise import read_cellwise, use_of
from p2pfl.data.tables.dates import Dates, as_date, dates_of, declared_dates, settle_orders
from p2pfl.data.tables.declared import GUESSED, Declared, hides_numbers, places_of_cells, stored_as
from p2pfl.data.tables.ids import repeating_id_notes
from p2pfl.data.tables.matching import fitted, without
from p2pfl.data.tables.numerals import Numerals, numerals_of, plain_numerals, point_notes, settle_decimals
from p2pfl.data.tables.ruled import has_cells, read_by_rule, ruled_grid
from p2pfl.data.tables.seasons import calendar_columns
from p2pfl.data.tables.warnings import category_notes, number_notes
from p2pfl.errors import ConfigError, require

__all__ = [
    "MISSING", "Column", "Table", "guessed_columns", "is_of_names", "is_total", "labels_of", "person_keys",
    "persons_of", "read_chosen", "read_columns", "read_csv", "read_recorded", "read_texts", "repeated", "site_columns",
    "take_timeline", "texts_of",
]  # fmt: skip

MISSING = ("?", "na", "n/a", "nan", "null", "none")
_FLAG = "(?i)^(true|false|yes|no)$"
_MENDS = "fill the cell, or set data.missing to drop or fill"
_FEW = 10  # this many values raise no doubt, however few rows there are
_NAMED = 40  # columns that an error message lists
_TOTALS = (
    "total",
    "totals",
    "grand total",
    "sum",
    "average",
    "mean",
    "summe",
    "gesamt",
    "mittelwert",
    "somme",
    "totale",
)
_BLOCK = 1 << 12  # rows
_GREATEST = 3.4028234663852886e38  # of float32
_LARGEST = 1 << 28  # numbers in the one-hot encoding of one column: 1 GiB


@dataclass(frozen=True, slots=True, eq=False)
class Table:
    """A table as arrays."""

    x: npt.NDArray[np.float32]  # (rows, features)
    y: npt.NDArray[np.int64] | npt.NDArray[np.float32]  # (rows,)
    classes: tuple[str, ...]  # empty for regression
    features: tuple[str, ...]  # the name of each feature: "age", "sex=male"
    groups: npt.NDArray[np.int64] | None  # (rows,)
    group_names: tuple[str, ...]
    columns: tuple[ColumnRead, ...] = ()
    notes: tuple[str, ...] = ()  # guesses of the reader, for the user to check
    lines: npt.NDArray[np.int64] | None = None  # (rows,) the line of each row
    gaps: Mapping[int, npt.NDArray[np.bool]] = field(default_factory=dict)  # by feature: the rows that were filled
    persons: npt.NDArray[np.int64] | None = None  # (rows,)
    all_lines: npt.NDArray[np.int64] | None = None  # also those of the rows that were left out
    timeline: RowUnits | None = None
    record: DataRecord = field(default_factory=DataRecord)
    inputs: ExpressionInputs | None = None


@dataclass(frozen=True, slots=True, eq=False)
class Column:
    """The cells of one column, with their lines in the file for error messages."""

    path: Path
    name: str
    cells: pl.Series  # text; None where missing
    lines: npt.NDArray[np.int64]  # line number of each cell
    numerals: Numerals | None  # set if most cells are numbers
    raw: pl.Series  # as in the file
    dates: Dates | None = None  # set if most cells are dates
    declared: Declared = GUESSED
    is_cellwise: bool = False  # whether it is read for a course with noise, which no cell may stop
    notes: tuple[str, ...] = ()

    def filter(self, kept: pl.Series) -> Column:
        """The column with only some of its rows."""
        numerals = None if self.numerals is None else self.numerals.filter(kept)
        dates = None if self.dates is None else self.dates.filter(kept)
        cells, lines, raw = self.cells.filter(kept), self.lines[kept.to_numpy()], self.raw.filter(kept)
        return replace(self, cells=cells, lines=lines, numerals=numerals, raw=raw, dates=dates)

    def error(self, row: int, problem: str, mend: str) -> ConfigError:
        return ConfigError(f"{self.path}, line {self.lines[row]}, column {self.name!r} {problem}; {mend}")

    def require(self) -> None:
        if self.cells.has_nulls():
            row = int(self.cells.is_null().arg_true()[0])
            if text := str(self.raw[row] or "").strip():
                mend = f"{_MENDS}, or list in data.missing_values the texts that count as missing"
                raise self.error(row, f"is {text!r}, which counts as missing", mend)
            raise self.error(row, "is empty", _MENDS)

    def numbers(self) -> npt.NDArray[np.float64] | None:
        """The cells as finite numbers, with NaN for missing ones; None if most are neither numbers nor dates."""
        if self.numerals is None:
            return None if self.dates is None else self._days(self.dates)
        if (row := self.numerals.unclear) is not None:
            mend = "set data.decimal to '.' or ',', the mark that comes before the decimals"
            raise self.error(row, f"is {self.cells[row]!r}, which may have decimals or thousands", mend)
        values, row = self.numerals.values()
        if row is not None:
            mend = "correct the line, or list the values of the column in data.categories if they are names"
            raise self.error(row, f"is {self.cells[row]!r}, which is not a number", mend)
        within = len(values) and values.min() >= -_GREATEST and values.max() <= _GREATEST  # false with a NaN, too
        if not within and (huge := np.abs(values) > _GREATEST).any():
            row = int(np.flatnonzero(huge)[0])
            raise self.error(row, f"is {self.cells[row]}", "give a finite number or leave the cell empty")
        return values

    def _days(self, dates: Dates) -> npt.NDArray[np.float64]:
        if (row := dates.unclear) is not None:
            mend = f"set data.dates to {' or '.join(map(repr, dates.readings))}"
            raise self.error(row, f"is {self.cells[row]!r}, whose day and month cannot be told apart", mend)
        values, row = dates.values()
        if row is not None:
            mend = "correct the line, or list the text in data.missing_values if it means a missing value"
            raise self.error(row, f"is {self.cells[row]!r}, which is not a date like the others", mend)
        return values

    def codes(self, names: Sequence[str], setting: str = "") -> npt.NDArray[np.int64]:
        """The place of each cell in `names`, whatever its letter case; -1 if it is missing.

        Another value raises ConfigError if the `setting` that lists the names is given, and otherwise gets -1, too.
        """
        cells = self.cells.unique().drop_nulls().to_list()
        known = dict(zip(cells, places_of_cells(cells, names), strict=True))
        if setting and -1 in known.values():
            row = int(self.cells.is_in([cell for cell, place in known.items() if place < 0]).arg_true()[0])
            problem = f"is {self.cells[row]!r}, which {setting} does not list"
            raise self.error(row, problem, "add it there, or correct the cell")
        found = self.cells.replace_strict(list(known), list(known.values()), default=-1, return_dtype=pl.Int64)
        return found.fill_null(-1).to_numpy(writable=True)

    def seen(self) -> tuple[str, ...]:
        """The values that occur, sorted as numbers if all are numbers, otherwise as text."""
        return tuple(in_order(self.declared.names_of(self.cells.unique().drop_nulls().to_list())))

    def refuse_total(self) -> None:
        """Raise ConfigError if the last cell marks a row of totals."""
        if not self.is_cellwise and is_total(self.cells):
            mend = "remove the line, or list the values of the column in data.categories"
            raise self.error(len(self.cells) - 1, f"is {self.cells[-1]!r}, which looks like a total", mend)

    def site_column(self, listed: Sequence[str] = ()) -> SiteColumn:
        """The cells as numbers, or else as categories. `listed`: those that the course lists."""
        if (numbers := self.numbers()) is not None:
            unit = "" if self.numerals is None else self.numerals.unit
            return self.declared.applied_to(SiteColumn(numbers, date=self.dates is not None, unit=unit))
        values = self.declared.in_order(self.seen())
        if not values and not listed:  # an empty column takes the kind of the other sites
            return SiteColumn(np.full(len(self.cells), np.nan))
        codes = self.codes(values)
        return self.declared.applied_to(SiteColumn(np.where(codes < 0, np.nan, codes), values, tuple(listed)))

    def missing_texts(self) -> DataChange:
        """The record of the cells that have a text, but count as missing."""
        gaps = self.raw.filter(self.cells.is_null()) if self.cells.has_nulls() else self.raw.head(0)
        texts = gaps.drop_nulls().cast(pl.String).str.strip_chars()
        texts = texts.filter(texts != "")
        reason = f"the text is {listed(texts.unique().sort().to_list())}"
        return DataChange("read_as_missing", self.name, len(texts), reason, "data.missing_values")

    def warnings(self, values: npt.NDArray[np.float64]) -> tuple[str, ...]:
        """Notes on numbers and dates that may not mean what they are read as. `values`: those that are not missing."""
        if self.dates is not None:
            return tuple(self.dates.notes(self.name))
        if self.numerals is None or not len(values):
            return ()
        unit = f"column {self.name!r} is read without its unit, {self.numerals.unit!r}; all hosts must have the same"
        return (*number_notes(self.name, self.cells, values), *[unit] * bool(self.numerals.unit))

    def other_notes(self, codes: npt.NDArray[np.int64]) -> tuple[str, ...]:
        """A note on the values that `codes` has found no place for."""
        other = self.cells.filter(pl.Series(codes < 0)).drop_nulls().unique(maintain_order=True).to_list()
        return (f"column {self.name!r} has {listed(other)}, which counts as other",) if other else ()


_Recorded = tuple[dict[str, Column], DataRecord, tuple[str, ...]]


def read_csv(path: Path, spec: DataSpec, grid: Grid | None = None) -> Table:
    """Read a table from any file that `read_grid` reads. Without a label in `spec`, y is all zeros.

    `grid`: the cells, if they are in memory already; `path` is then their name.

    Raises ConfigError with line and column for a row of the wrong length, an empty cell that `spec.missing` rejects, a
    number that is not finite, a class that `spec.labels` does not list, and a missing column.
    """
    grid, spec = _open(path, spec, grid)
    if spec.missing == "refuse" and isinstance(spec, SiteSpec) and spec.skips_gaps:
        spec = replace(spec, missing="drop")
    columns, record, notes = _recorded(path, grid, spec)
    gone = [each.column for each in grid.changes if each.kind == "column_dropped" and each.column is not None]
    told = {name: ColumnRead(name, "dropped") for name in (*grid.columns, *gone)}
    every = grid.all_lines
    inputs = grid.inputs
    del grid  # frees the memory of each column once it is encoded
    if (persons := persons_of(columns, spec)) is not None and spec.person != spec.group:
        told[spec.person] = ColumnRead(columns.pop(spec.person).name, "person")
    timeline = take_timeline(columns, spec)
    label = columns.pop(spec.label) if spec.label else None
    groups: npt.NDArray[np.int64] | None = None
    group_names: tuple[str, ...] = ()
    if spec.group:
        (group := columns.pop(spec.group)).require()
        group_names = group.seen()
        groups = group.codes(group_names, "data.group")
        told[group.name] = ColumnRead(group.name, "group", group_names)
    if not columns:
        raise ConfigError(f"{path} has no feature columns besides the label and the group; it needs at least one")
    encoded, lines = [], next(iter(columns.values())).lines
    for name in list(columns):
        column = columns.pop(name)
        if spec.missing != "fill":
            column.require()
        encoded.append(_encode(column, spec, persons))
        told[name] = encoded[-1].told
        notes += encoded[-1].notes
        filled = DataChange("filled", name, told[name].missing, "the value is missing", "data.missing")
        record = record.plus([filled, *encoded[-1].changes])
    require_features(path, len(lines), sum(len(each.features) for each in encoded))
    x = _side_by_side(encoded, len(lines))
    y, classes = (np.zeros(len(lines), np.float32), ()) if label is None else labels_of(label, spec)
    if label is not None:
        codebook = "" if classes else label.declared.labels_hash
        told[label.name] = ColumnRead(label.name, "label", classes, codebook=codebook)
        if len(classes) == 1:
            notes += (f"label {label.name!r} is {classes[0]!r} in all rows, so there is nothing to learn",)
    notes += tuple(note for column in told.values() for note in alike_notes(column))
    features = tuple(feature for each in encoded for feature in each.features)
    starts = accumulate((len(each.features) for each in encoded), initial=0)
    gaps = {start: each.gaps for start, each in zip(starts, encoded, strict=False) if each.gaps is not None}
    table = Table(x, y, classes, features, groups, group_names, tuple(told.values()), notes, lines, gaps, persons)
    return replace(table, all_lines=every, timeline=timeline, record=record, inputs=inputs)


def persons_of(columns: Mapping[str, Column], spec: DataSpec) -> npt.NDArray[np.int64] | None:
    """The key of each row's person, from the text of the id alone; None without `spec.person`. Raises ConfigError."""
    if not spec.person:
        return None
    (column := columns[spec.person]).require()
    return person_keys(column.cells)


def person_keys(cells: pl.Series) -> npt.NDArray[np.int64]:
    """A key for each id, which follows from its text alone."""
    ids = cells.unique().to_list()
    digests = b"".join(hashlib.sha256(value_key(class_name(each)).encode()).digest()[:8] for each in ids)
    keys = pl.Series(np.frombuffer(digests, ">i8").astype(np.int64))
    return cells.replace_strict(ids, keys).to_numpy(writable=True)


def take_timeline(columns: dict[str, Column], spec: DataSpec) -> RowUnits | None:
    """The time of each row, if the latest are held out. Removes the column if it is dropped. Raises ConfigError."""
    if not spec.timeline:
        return None
    column = columns.pop(spec.timeline) if spec.timeline in spec.drop else columns[spec.timeline]
    if (times := column.numbers()) is None:
        raise ConfigError(f"data.timeline is {column.name!r}, which has neither dates nor numbers; name another column")
    if spec.test_from and (column.dates is None) == ("-" in spec.test_from[1:]):
        like = "a number" if column.dates is None else "a date such as 2024-07-01"
        raise ConfigError(
            f"data.test_from is {spec.test_from!r}, which does not fit column {column.name!r}; write {like}"
        )
    return RowUnits("times", np.nan_to_num(times, nan=-np.inf), spec.test_start) if spec.holds_latest else None


def repeated(path: Path, column: str) -> str | None:
    """The first value that occurs twice in a column, if any. Raises ConfigError for a file that cannot be read."""
    cells = read_grid(path, (column,)).columns.get(column)
    if cells is None:
        return None
    names = _names(cells.cast(pl.String).str.strip_chars())
    again = (~names.is_first_distinct()).arg_true()
    return str(names[int(again[0])] or "") if len(again) else None


def read_texts(path: Path, spec: DataSpec, grid: Grid | None = None) -> Arrays:
    """Read a table's texts as x, their labels unless `spec.task` is language, and any groups and persons.

    `grid` is that of `read_csv`. Raises the same errors as `read_csv`.
    """
    return texts_of(read_recorded(path, spec, grid)[0], spec)


def texts_of(columns: Mapping[str, Column], spec: DataSpec) -> Arrays:
    """The result of `read_texts`, from columns that are read already."""
    if spec.missing != "fill":
        columns[spec.text].require()
    texts = np.array(columns[spec.text].cells.fill_null("").to_list(), object)  # str_ would pad all to the longest
    members: dict[str, npt.NDArray[Any]] = {"x": texts}
    classes: tuple[str, ...] = ()
    if spec.task != "language":
        members["y"], classes = labels_of(columns[spec.label], spec)
    if spec.group:
        columns[spec.group].require()
        members["groups"] = np.array(_names(columns[spec.group].cells).to_list())
    if (persons := persons_of(columns, spec)) is not None:
        members["persons"] = persons
    return Arrays(members, classes)


def read_columns(path: Path, spec: DataSpec, header: Sequence[str] = (), grid: Grid | None = None) -> dict[str, Column]:
    """The columns of a table by name, except those of `spec.drop`.

    `header`: the names, for a file without a header; `grid`: see `read_csv`. Raises ConfigError for a row of the wrong
    length, for a missing column that `spec` names, and if no row is left.
    """
    return _columns(path, *_open(path, replace(spec, names=tuple(header) or spec.names), grid))[0]


def read_recorded(path: Path, spec: DataSpec, grid: Grid | None = None) -> _Recorded:
    """The columns to learn from, the record of changes, and the reader's guesses. See `read_columns`."""
    return _recorded(path, *_open(path, spec, grid))


def read_chosen(
    path: Path, spec: DataSpec, grid: Grid | None, names: Collection[str] | None
) -> tuple[dict[str, Column | SiteColumn], DataRecord, tuple[str, ...]]:
    """Like `read_recorded`, for these columns and those with a role in `spec`; None: for all.

    A column that a data dictionary has read already is a SiteColumn. `spec.missing` must not be `drop`.
    """
    grid, spec = _open(path, spec, grid)
    roles = {*filter(None, (spec.person, spec.group, spec.timeline))}
    chosen = {*grid.columns} if names is None else {*matches(names, grid.columns).values(), *roles}
    if chosen <= {*spec.drop, *roles}:  # the error about the missing columns comes later, and needs a table
        chosen = {*grid.columns}
    unread = [name for name in grid.columns if name not in chosen and name not in spec.drop]
    ready = _converted(grid, spec, chosen - {"", *roles, *spec.drop, *spec.categories})
    _refuse_total(path, grid, spec, [*unread, *ready])
    columns, record, notes = _recorded(path, grid, spec, {*unread, *ready})
    if spec.person and len(lines := columns[spec.person].lines) < len(grid.lines):
        ready = {name: replace(each, cells=each.cells[np.isin(grid.lines, lines)]) for name, each in ready.items()}
    found: dict[str, Column | SiteColumn] = {**columns, **ready}
    return {name: found[name] for name in grid.columns if name in found}, record, notes


def _converted(grid: Grid, spec: DataSpec, names: Collection[str]) -> dict[str, SiteColumn]:
    """Those of these columns that a data dictionary has read. With noise, the course decides their kind."""
    declared = {name: grid.declared.get(name, GUESSED) for name in names if spec.cell_uses is None}
    return {name: each.converted for name, each in declared.items() if each.converted is not None and not each.fault}


def _refuse_total(path: Path, grid: Grid, spec: DataSpec, unread: Collection[str]) -> None:
    """A row of totals has its word in any column, also in one that nobody reads."""
    for name in unread if spec.cell_uses is None else ():
        raw = grid.columns[name]
        if raw.dtype in (pl.String, pl.Enum, pl.Categorical) and name not in spec.categories:
            Column(path, name, raw, grid.lines, None, raw).refuse_total()


def _recorded(path: Path, grid: Grid, spec: DataSpec, unread: Collection[str] = ()) -> _Recorded:
    """Also leaves out the row names that R and pandas write, unless the course has a use for them."""
    first = next(iter(grid.columns), None)
    free = first == "" and "" not in (*spec.drop, *spec.categories) and _is_categorical("", spec) is None
    if free and (spec.cell_uses is not None or grid.columns[""].is_unique().all()):
        grid = without(grid, [""], "it has the row names of R or pandas")
    columns, record = _columns(path, grid, spec, unread)
    notes = (*grid.notes, *(note for column in columns.values() for note in column.notes))
    if grid.separator == ";" and not spec.decimal:
        notes += point_notes({name: each.numerals for name, each in columns.items() if each.numerals is not None})
    unnamed = 'one column has no name; if it only numbers the rows, set data.drop to [""]'
    return columns, record, notes + (unnamed,) * ("" in columns)


def _open(path: Path, spec: DataSpec, grid: Grid | None = None) -> tuple[Grid, DataSpec]:
    """Read a table, and complete `spec`: in a file without names, the label may be the last column."""
    spec = replace(spec, label=str(spec.label))  # programs may pass a column's number as an int
    if grid is None:
        grid = read_grid(path, _in_header(spec), spec.names)
    if isinstance(spec, SiteSpec) and (rules := spec.own.dictionary):
        unruled = (name for name in rules if not grid.declared.get(name, GUESSED).is_computed)
        read = {name: read_by_rule(grid, name, rules[name], spec.own.missing_values) for name in unruled}
        grid = ruled_grid(path, grid, rules, read)
    grid = replace(grid, notes=(*grid.notes, *repeating_id_notes(grid.columns, spec)))
    return fitted(path, *_with_last_label(path, grid, spec), partial(site_columns, path, spec))


def site_columns(path: Path, spec: DataSpec, grid: Grid, names: Collection[str]) -> dict[str, SiteColumn]:
    """Some columns with all their rows, as expressions read them. Raises ConfigError."""
    ready = _converted(grid, spec, names)
    columns = guessed_columns(path, spec, grid, [name for name in names if name not in ready])
    return ready | {name: column.site_column() for name, column in columns.items()}


def guessed_columns(path: Path, spec: DataSpec, grid: Grid, names: Collection[str]) -> dict[str, Column]:
    """Some columns with all their rows. Their cells are not checked yet."""
    return _settled({name: _column(path, name, grid, spec) for name in names}, spec)


def _in_header(spec: DataSpec) -> Collection[str]:
    """The names by which the header is found. A site's own table need not have all that the course names."""
    if not isinstance(spec, SiteSpec):
        return spec.underived(name for _, name in _wanted(spec) if name not in calendar_columns(spec))
    if spec.own.dictionary:  # or a course could choose another header, or another sheet
        return spec.own.dictionary
    sure = (name for setting, name in _wanted(spec) if setting not in ("data.drop", "data.categories"))
    return dict.fromkeys(own for name in spec.underived(sure) for own in spec.own.sources(name))


def _with_last_label(path: Path, grid: Grid, spec: DataSpec) -> tuple[Grid, DataSpec]:
    usual = spec.label == DataSpec().label and spec.task != "language"
    if not grid.nameless or spec.names or not usual or not grid.columns:
        return grid, spec
    last = list(grid.columns)[-1]
    if numerals_of(grid.columns[last], gaps=not spec.missing_values) is not None:
        raise ConfigError(
            f"{path} does not name its columns; set data.label to the number of the column to predict, 1 to {last}, or "
            "data.names to the names of all columns"
        )
    return replace(grid, notes=(*grid.notes, f"column {last}, the last, is the label")), replace(spec, label=last)


def _wanted(spec: DataSpec) -> list[tuple[str, str]]:
    """The columns that must exist, each with the setting that names it."""
    labels = [("data.targets" if spec.targets else "data.label", name) for name in spec.label_columns]
    used = [*labels, ("data.group", spec.group), ("data.person", spec.person), ("data.smiles", spec.smiles)]
    used.append(("data.timeline", spec.timeline))
    named = [("data.drop", name) for name in spec.drop] + [("data.categories", name) for name in spec.categories]
    return [(setting, name) for setting, name in (*used, ("data.text", spec.text), *named) if name]


def _columns(
    path: Path, grid: Grid, spec: DataSpec, unread: Collection[str] = ()
) -> tuple[dict[str, Column], DataRecord]:
    """`unread`: columns that are neither converted nor dropped."""
    for setting, name in _wanted(spec):
        if name not in grid.columns:
            there = ", ".join(list(grid.columns)[:_NAMED])
            more = f" and {len(grid.columns) - _NAMED} more" if len(grid.columns) > _NAMED else ""
            raise ConfigError(f"{setting} is {name!r}, but {path} has no such column; it has {there}{more}; name one")
    person = spec.person or None  # a column may have no name
    if person in (*spec.label_columns, spec.text_column, spec.time, spec.timeline) or (
        person and spec.categories.get(person)
    ):
        role = "data.categories lists its values" if spec.categories.get(spec.person) else "the model would use it too"
        raise ConfigError(f"data.person is {person!r}, whose ids must not leave, but {role}; change one of them")
    used = {spec.text_column, spec.group, person, *spec.label_columns}  # the only ones with texts
    left_out = set(spec.drop) - {person, spec.timeline or None}
    kept = [name for name in grid.columns if (name in used if spec.text_column else name not in left_out)]
    columns = {name: _column(path, name, grid, spec) for name in kept if name not in unread}
    is_open = bool(unread) and spec.cell_uses is None and any(_is_open(each, spec) for each in columns.values())
    witnesses = [name for name in kept if is_open and name in unread and _may_witness(grid, name)]
    why = ("the course says so", "data.drop")
    why = ("the model takes one column", "data.text" if spec.text else "data.smiles") if spec.text_column else why
    dropped = [name for name in grid.columns if name not in columns and name not in unread]
    changes = [*without(grid, dropped, *why).changes]
    changes += (column.missing_texts() for column in columns.values())
    unfilled = (spec.label, person, spec.group if spec.is_apart else person)
    needed = [column for name, column in columns.items() if spec.missing == "drop" or name in unfilled]
    if spec.missing != "refuse" and needed:  # neither a label nor a person can be filled
        whole = pl.Series([True]).new_from_index(0, len(grid.lines))
        for column in needed:
            count = int((whole & column.cells.is_null()).sum())
            setting = "" if column.name in unfilled else "data.missing"
            changes.append(DataChange("rows_dropped", column.name, count, "the value is missing", setting))
            whole &= column.cells.is_not_null()
        if not whole.all():
            columns = {name: column.filter(whole) for name, column in columns.items()}
    if not kept or not len(next(iter(columns.values())).lines if columns else grid.lines):
        raise ConfigError(f"{path} has no rows to learn from; check the file and data.missing")
    settled = _settled({name: _column(path, name, grid, spec) for name in witnesses} | columns, spec)
    return {name: settled[name] for name in columns}, DataRecord(len(grid.all_lines)).plus(changes)


def _is_open(column: Column, spec: DataSpec) -> bool:
    """Whether other columns decide the decimal mark or the order of dates of this one."""
    if column.numerals is not None:
        return not spec.decimal and column.numerals.is_open
    return column.dates is not None and not spec.dates and column.dates.unclear is not None


def _may_witness(grid: Grid, name: str) -> bool:
    return has_cells(grid.columns[name]) and not grid.declared.get(name, GUESSED).is_computed


def _settled(columns: Mapping[str, Column], spec: DataSpec) -> dict[str, Column]:
    """The columns with the decimal mark and the order of dates that they show together."""
    numerals = {name: column.numerals for name, column in columns.items() if column.numerals is not None}
    settled = settle_decimals(numerals, spec.decimal)
    dates = settle_orders({name: each.dates for name, each in columns.items() if each.dates is not None}, spec.dates)
    return {name: replace(each, numerals=settled.get(name), dates=dates.get(name)) for name, each in columns.items()}


def _column(path: Path, name: str, grid: Grid, spec: DataSpec) -> Column:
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
    named = name in spec.categories or _is_categorical(name, spec) is True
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
        setting = "data.labels" if name == spec.label else "data.categories"
        note = f"the values of column {name!r} shape the model, which epsilon does not cover; list them in {setting}"
        column = replace(column, notes=(*column.notes, note))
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


def _needs_numbers(name: str, spec: DataSpec, declared: Declared) -> bool:
    """Whether the course takes numbers from a column. Another site's numbers need not be this site's codes."""
    if name in spec.label_columns and spec.task == "regression":
        return True
    return declared.kind == "text" and (name == spec.timeline or _is_categorical(name, spec) is False)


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
        is_flag = cells.str.contains(_FLAG).all()
        cells = cells if is_flag else _cells(raw, spec, ["none"])  # a level, as in None, Mild, Severe
    return replace(column, cells=cells, numerals=None if named else numerals)


def _is_categorical(name: str, spec: DataSpec) -> bool | None:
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


def _names(cells: pl.Series) -> pl.Series:
    """Applies `class_name` to a whole column."""
    if cells.str.contains(r"[^\x00-\x7f]").any():
        cells = cells.str.normalize("NFC")
    return cells.str.replace(r"^([+-]?[0-9]+)\.0*$", "$1")


def labels_of(column: Column, spec: DataSpec) -> tuple[npt.NDArray[Any], tuple[str, ...]]:
    """The numbers of the classes in a column, and their names; for regression, its numbers. Raises ConfigError."""
    column.require()
    own = is_import_path(spec.task)
    of_classes = spec.has_classes or (own and (bool(spec.labels) or _fraction(column) is None))
    if of_classes and spec.labels:
        return column.codes(spec.labels, "data.labels"), spec.labels
    if of_classes:
        classes = column.declared.in_order(column.seen())
        if (row := _fraction(column)) is not None:
            mend = "set data.task to regression, or list the classes in data.labels"
            raise column.error(row, f"is {column.cells[row]}, which does not look like a class", mend)
        if is_of_names(len(classes), len(column.cells)):
            raise ConfigError(
                f"{column.path}: label {column.name!r} has {len(classes)} classes in {len(column.cells)} rows; set "
                "data.task to regression if it is a quantity, or data.label to another column"
            )
        return column.codes(classes, "data.labels"), classes
    values_ = column.numbers()
    if values_ is None:
        raise ConfigError(f"{column.path}: label {column.name!r} is not numeric; set data.task to classification")
    return values_.astype(np.float32), ()


def _fraction(column: Column) -> int | None:
    """The first row with a number that is not whole, if all cells are numbers."""
    values = column.cells.unique(maintain_order=True)
    by_comma = column.numerals is not None and column.numerals.decimal == ","
    numbers = (values.str.replace(",", ".", literal=True) if by_comma else values).cast(pl.Float64, strict=False)
    if numbers.has_nulls() or not (numbers % 1 != 0).any():
        return None
    return int((column.cells == values.filter(numbers % 1 != 0)[0]).arg_true()[0])


def is_total(cells: pl.Series) -> bool:
    """Whether the last cell of a column of texts marks a row of totals."""
    last = str(cells[-1] or "") if len(cells) else ""
    return last.strip(" :").casefold() in _TOTALS and int((cells == last).sum()) == 1


def is_of_names(values: int, rows: int) -> bool:
    """Whether a column has nearly as many values as rows, like names, ids and dates."""
    return values >= _FEW and 2 * values > rows


@dataclass(frozen=True, slots=True, eq=False)
class _Encoded:
    """The features that a column becomes."""

    features: tuple[str, ...]
    values: npt.NDArray[Any]  # a number for each row; for categories, the index of the feature that is one
    told: ColumnRead
    notes: tuple[str, ...] = ()
    gaps: npt.NDArray[np.bool] | None = None  # the rows of a column of numbers that are filled
    changes: tuple[DataChange, ...] = ()


def _side_by_side(encoded: Sequence[_Encoded], rows: int) -> npt.NDArray[np.float32]:
    x = np.zeros((rows, sum(len(each.features) for each in encoded)), np.float32)
    for start in range(0, rows, _BLOCK):  # a block stays in the processor's cache until it has all columns
        block, place = x[start : start + _BLOCK], 0
        for each in encoded:
            values = each.values[start : start + _BLOCK]
            if each.told.kind == "number":
                block[:, place] = values
            else:
                known = np.flatnonzero(values >= 0)
                block[known, place + values[known]] = 1
            place += len(each.features)
    return x


def _one_hot(column: Column, spec: DataSpec, persons: npt.NDArray[np.int64] | None) -> _Encoded:
    name, gaps, agreed = column.name, column.cells.null_count(), _is_categorical(column.name, spec)
    names, known = spec.categories.get(name) or column.seen(), len(column.cells) - gaps
    if agreed is False:  # the course has numbers here, which is reported with all other differences
        return _Encoded((), np.full(len(column.cells), -1), ColumnRead(name, "categories", names, gaps))
    free = name not in spec.categories
    if (free and not agreed and is_of_names(len(names), known)) or len(names) * known > _LARGEST:
        raise ConfigError(
            f"{column.path}: column {name!r} has {len(names)} values in {known} rows, as names and ids do; "
            "list it in data.drop, set data.group to it if each value has several rows, or list the values in "
            "data.categories if each should become a feature"
        )
    if free:
        column.refuse_total()
    if not (free or column.is_cellwise) and len(names) == 2 and coded_differently(seen := column.seen(), names):
        differ = f"{column.path}: column {name!r} has {listed(seen)}, but data.categories lists {listed(names)}"
        raise ConfigError(f"{differ}; code it alike, or list all values there if they mean different things")
    codes = column.codes(names)
    notes = tuple(category_notes(name, names)) if free else column.other_notes(codes)
    merged = (as_other(name, int((codes < 0).sum()) - gaps),)
    told = ColumnRead(name, "categories", names, gaps, rows=tuple(persons_by_code(codes, len(names), persons)))
    return _Encoded(tuple(f"{name}={each}" for each in names), codes, told, notes, changes=merged)


def _public_middle(name: str, spec: DataSpec) -> float:
    """The number for a missing cell where no other row may have a part in it: the middle of its range, or 0."""
    own = matches([name], spec.ranges)
    return sum(spec.ranges[own[name]]) / 2 if own else 0.0


def _encode(column: Column, spec: DataSpec, persons: npt.NDArray[np.int64] | None) -> _Encoded:
    name, gaps = column.name, column.cells.null_count()
    may_be_empty = _is_categorical(name, spec) is False  # other sites have the values for it
    may_be_empty |= column.is_cellwise and (column.numerals is not None or column.dates is not None)
    if gaps == len(column.cells) and may_be_empty:
        empty = np.full(gaps, _public_middle(name, spec) if column.is_cellwise else 0.0, np.float32)
        return _Encoded(
            (name,), empty, ColumnRead(name, "number", (), gaps), (f"column {name!r} is empty",), np.ones(gaps, bool)
        )
    values = column.numbers()
    if values is None:
        return _one_hot(column, spec, persons)
    missing = np.isnan(values) if gaps else np.zeros(0, np.bool_)
    if gaps and missing.all():
        raise ConfigError(f"{column.path}: column {name!r} is completely empty; list it in data.drop")
    there = values[~missing] if gaps else values
    size = float(np.sqrt(np.dot(there, there) / len(there)))
    told = ColumnRead(name, "number", (f"{there.min():g}", f"{there.max():g}"), gaps, size)
    if gaps:
        values = np.where(missing, _public_middle(name, spec) if column.is_cellwise else there.mean(), values)
    if column.dates is not None:
        told = replace(told, values=(as_date(there.min()), as_date(there.max())), date=True)
    return _Encoded((name,), values.astype(np.float32), told, column.warnings(there), missing if gaps else None)
