"""Reads a table as numbers: numbers as they are, dates as days, other columns one-hot, and one as the label."""

import hashlib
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
from p2pfl.data.changes import DataChange, DataRecord, Spelling
from p2pfl.data.described import ColumnRead, alike_notes
from p2pfl.data.held_out import RowUnits
from p2pfl.data.ids import UNKNOWN, Ids, rows_gone
from p2pfl.data.input_columns import ExpressionInputs
from p2pfl.data.limits import require_features
from p2pfl.data.names import matches, value_key
from p2pfl.data.site_column import SiteColumn
from p2pfl.data.specs import DataSpec, SiteSpec, is_import_path
from p2pfl.data.table_readers.cells import Grid, read_grid
from p2pfl.data.table_readers.column import Column, is_of_names
from p2pfl.data.table_readers.declared import GUESSED
from p2pfl.data.table_readers.guessing import column_of, guessed_columns, is_categorical, settled_columns
from p2pfl.data.table_readers.ids import repeating_id_notes
from p2pfl.data.table_readers.matching import fitted, without
from p2pfl.data.table_readers.numerals import numerals_of, point_notes
from p2pfl.data.table_readers.one_hot import encoded_column, side_by_side
from p2pfl.data.table_readers.ruled import has_cells, read_by_rule, ruled_grid
from p2pfl.data.table_readers.seasons import calendar_columns
from p2pfl.data.table_readers.spellings import spellings_of
from p2pfl.data.table_readers.warnings import settled_scale
from p2pfl.errors import ConfigError, LabelsNotClasses

__all__ = [
    "Table", "labels_of", "person_keys", "persons_of", "read_chosen", "read_columns", "read_csv", "read_recorded",
    "repeated", "site_columns", "take_timeline", "texts_of",
]  # fmt: skip

_NAMED = 40  # columns that an error message lists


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
    gaps: Mapping[int, npt.NDArray[np.bool_]] = field(default_factory=dict)  # by feature: the rows that were filled
    persons: npt.NDArray[np.int64] | None = None  # (rows,)
    all_lines: npt.NDArray[np.int64] | None = None  # also those of the rows that were left out
    timeline: RowUnits | None = None
    record: DataRecord = field(default_factory=DataRecord)
    inputs: ExpressionInputs | None = None


_Recorded = tuple[dict[str, Column], DataRecord, tuple[str, ...]]


def read_csv(path: Path, spec: DataSpec, grid: Grid | None = None) -> Table:
    """Read a table from any file that `read_grid` reads. Without a label in `spec`, y is all zeros.

    `grid`: the cells, if they are in memory already; `path` is then their name.

    Raises ConfigError with line and column for a row of the wrong length, an empty cell that `spec.missing` rejects, a
    number that is not finite, a class that `spec.labels` does not list, and a missing column.
    """
    grid, spec = _open(path, spec, grid)
    if isinstance(spec, SiteSpec) and spec.row_ids and spec.group in grid.columns:
        grid = _by_ids(path, grid, spec)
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
        encoded.append(encoded_column(column, spec, persons))
        told[name] = encoded[-1].told
        notes += encoded[-1].notes
        filled = DataChange("filled", name, told[name].missing, "the value is missing", "data.missing")
        record = record.plus([filled, *encoded[-1].changes])
    require_features(path, len(lines), sum(len(each.features) for each in encoded))
    x = side_by_side(encoded, len(lines))
    y, classes = (np.zeros(len(lines), np.float32), ()) if label is None else labels_of(label, spec)
    if label is not None:
        codebook = "" if classes else label.declared.labels_hash
        scale = None if classes or label.dates else settled_scale(spec, label.name, y.astype(np.float64))
        told[label.name] = ColumnRead(label.name, "label", classes, codebook=codebook, scale=scale)
        if len(classes) == 1:
            notes += (f"label {label.name!r} is {classes[0]!r} in all rows, so there is nothing to learn",)
    notes += tuple(note for column in told.values() for note in alike_notes(column))
    features = tuple(feature for each in encoded for feature in each.features)
    starts = accumulate((len(each.features) for each in encoded), initial=0)
    gaps = {start: each.gaps for start, each in zip(starts, encoded, strict=False) if each.gaps is not None}
    table = Table(x, y, classes, features, groups, group_names, tuple(told.values()), notes, lines, gaps, persons)
    return replace(table, all_lines=every, timeline=timeline, record=record, inputs=inputs)


def _by_ids(path: Path, grid: Grid, spec: SiteSpec) -> Grid:
    """The rows that `spec.row_ids` names, in that order. Raises ConfigError if the table has none of them."""
    names = _names(grid.columns[spec.group].cast(pl.String).str.strip_chars())
    rows = Ids(private=tuple(names)).rows_of(spec.row_ids)
    rows = rows[rows != UNKNOWN]
    if not len(rows):
        raise rows_gone(str(path), spec.row_ids)
    further = DataChange("rows_dropped", None, len(grid.lines) - len(rows), "the run began without them", "")
    return replace(grid.in_order(rows), changes=(*grid.changes, further))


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


def texts_of(columns: Mapping[str, Column], spec: DataSpec) -> Arrays:
    """A table's texts as x, their labels unless `spec.task` is language, and any groups and persons."""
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
    free = first == "" and "" not in (*spec.drop, *spec.categories) and is_categorical("", spec) is None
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
        unruled = (name for name in rules if name in grid.columns and not grid.declared.get(name, GUESSED).is_computed)
        read = {name: read_by_rule(grid, name, rules[name], spec.own.missing_values) for name in unruled}
        grid = ruled_grid(path, grid, rules, read)
    grid = replace(grid, notes=(*grid.notes, *repeating_id_notes(grid.columns, spec)))
    spellings: list[Spelling] = []
    grid, spec = fitted(path, *_with_last_label(path, grid, spec), partial(site_columns, path, spec, record=spellings))
    if spec.calendar and spec.cell_uses is None:  # nothing else records these dates if data.drop lists them
        dated = guessed_columns(path, spec, grid, matches(spec.calendar, grid.columns).values())
        spellings += spellings_of((each for each in dated.values() if each.dates), spec)
    return replace(grid, spellings=tuple(spellings)), spec


def site_columns(
    path: Path, spec: DataSpec, grid: Grid, names: Collection[str], record: list[Spelling] | None = None
) -> dict[str, SiteColumn]:
    """Some columns with all their rows, as expressions read them. `record` gets their spellings. Raises ConfigError."""
    ready = _converted(grid, spec, names)
    columns = {name: column_of(path, name, grid, spec) for name in names if name not in ready}
    others = [name for name in grid.columns if name not in columns and name not in spec.drop]
    settled = settled_columns(_witnesses(path, grid, spec, columns, others) | columns, spec)
    columns = {name: settled[name] for name in columns}
    if record is not None:
        record += spellings_of(columns.values(), spec)
    return ready | {name: column.site_column() for name, column in columns.items()}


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
    columns = {name: column_of(path, name, grid, spec) for name in kept if name not in unread}
    witnesses = _witnesses(path, grid, spec, columns, [name for name in kept if name in unread])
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
    settled = settled_columns(witnesses | columns, spec)
    spellings = tuple(dict.fromkeys((*grid.spellings, *spellings_of(settled.values(), spec))))
    return {name: settled[name] for name in columns}, DataRecord(len(grid.all_lines), (), spellings).plus(changes)


def _witnesses(
    path: Path, grid: Grid, spec: DataSpec, columns: Mapping[str, Column], others: Collection[str]
) -> dict[str, Column]:
    """Those other columns that can show a decimal mark or an order of dates, if `columns` leave one open."""
    is_open = bool(others) and spec.cell_uses is None and any(_is_open(each, spec) for each in columns.values())
    return {name: column_of(path, name, grid, spec) for name in others if is_open and _may_witness(grid, name)}


def _is_open(column: Column, spec: DataSpec) -> bool:
    """Whether other columns decide the decimal mark or the order of dates of this one."""
    if column.numerals is not None:
        return not spec.decimal and column.numerals.is_open
    return column.dates is not None and not spec.dates and column.dates.unclear is not None


def _may_witness(grid: Grid, name: str) -> bool:
    return has_cells(grid.columns[name]) and not grid.declared.get(name, GUESSED).is_computed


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
            raise column.error(row, f"is {column.cells[row]}, which does not look like a class", mend, LabelsNotClasses)
        if is_of_names(len(classes), len(column.cells)):
            raise LabelsNotClasses(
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
