"""Reads new data for a trained model, with the columns, categories and scale that it was trained with."""

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from p2pfl.course.building.file_cells import FileCells
from p2pfl.course.model_inputs import ModelInputs
from p2pfl.data.changes import outside_subset
from p2pfl.data.expression_syntax import in_sequence, parse
from p2pfl.data.names import columns_of, is_number, listed, matches
from p2pfl.data.site_table import SiteColumn, SiteTable
from p2pfl.data.specs import DataSpec, OwnExport, SiteSpec
from p2pfl.data.table_readers.cells import Grid, as_polars, column_names, grid_of, read_grid
from p2pfl.data.table_readers.column import Column
from p2pfl.data.table_readers.features import read_columns, site_columns
from p2pfl.data.table_readers.matching import renamed, with_derived, with_own_columns
from p2pfl.data.table_readers.seasons import calendar_columns, with_calendar
from p2pfl.data.table_readers.spellings import read_as_trained
from p2pfl.errors import ConfigError, require
from p2pfl.tables.variables.design import Feature
from p2pfl.text import name_key

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["NewRows", "NewTable", "check_rows", "frame_features", "numbers_of", "read_features", "read_rows"]

log = logging.getLogger("p2pfl.app")
_AS_PLAIN, _AS_ISO = "write a plain number there", "write the date like 2024-01-31"
_OTHER = "\x00other"  # stands for all values that a model does not know


@dataclass(frozen=True, slots=True, eq=False)
class NewRows:
    """The rows of a table, or other examples, as inputs of a model."""

    x: Tensor  # from `read_rows`: (rows, features), not scaled
    cells: Mapping[str, Collection[object]]
    """The identifiers of the rows: the columns of a table, the paths of images, or numbers of rows."""
    whole: npt.NDArray[np.bool_]  # (rows,) false for rows with an empty cell, if the course leaves them out
    labels: Column | None = None  # the column to predict, if it was asked for
    notes: tuple[str, ...] = ()


def read_rows(
    path: Path, spec: DataSpec, inputs: ModelInputs, *, labelled: bool = False, given: Grid | None = None
) -> NewRows:
    """Read a table whose columns are matched by name. Other columns may be there, in any order.

    `spec`: the table [data] of the course; `labelled`: read the column to predict, too. Raises ConfigError for a column
    that is missing, and with line and column for a cell that the model cannot take.

    `given`: the cells, if they are in memory already; `path` is then their name.
    """
    import torch  # noqa: PLC0415 - methods on tables need none

    features, spec = inputs.kind.features, SiteSpec.of(spec, inputs.own)
    label = (spec.label or "label",) if labelled else ()
    wanted = _in_header(spec, (*columns_of(features), *label))
    whole_grid = given or read_grid(path, wanted, _names(path, spec, features))
    if label and whole_grid.nameless and label[0] not in whole_grid.columns:
        label = (list(whole_grid.columns)[-1],)
    needed = columns_of(features, [*whole_grid.columns, *inputs.own.names, *spec.derive])
    named = [*(name for name, values in needed.items() if values), *(label if inputs.kind.classes else ())]
    spec = _without_spellings(replace(spec, spellings=inputs.spellings), named)
    whole_grid, columns, notes = _matched(path, spec, whole_grid, needed, label, subset=labelled)
    for name in (name for name, values in needed.items() if not values):
        _check_dates(columns[name], dated=name in inputs.kind.dates)
    whole = np.ones(len(whole_grid.lines), np.bool_)
    encoded = [
        _encoded(columns[name], values, spec.missing, inputs.means, whole, notes) for name, values in needed.items()
    ]
    places = {name: place for place, name in enumerate(_features(needed))}
    x = np.concatenate(encoded, 1)[:, [places[feature] for feature in features]]
    notes += [f"{len(whole) - whole.sum()} rows have empty cells, and get no prediction"] if not whole.all() else []
    found = columns[label[0]] if label else None
    return NewRows(torch.from_numpy(x), FileCells(whole_grid, spec.decimal), whole, found, tuple(notes))


@dataclass(frozen=True, slots=True, eq=False)
class NewTable:
    """The rows of a table, for the model of a method on tables."""

    table: SiteTable
    cells: Mapping[str, Collection[object]]
    """The columns of the file, by name."""
    notes: tuple[str, ...]


def read_features(
    path: Path, spec: SiteSpec, features: Sequence[Feature], label: Feature | None, frame: Any = None
) -> NewTable:
    """Read these columns as `read_rows` does, but keep their missing cells. `frame`: a data frame named `path`."""
    every = [*features, *filter(None, [label])]
    needed = {each.name: each.values or [] for each in every}
    if frame is None:
        wanted = _in_header(spec, needed)
        grid = read_grid(path, wanted, _names(path, spec, [each.name for each in features]))
    else:
        grid = grid_of(as_polars(path, frame))
    if not every:  # a model such as y ~ 1 needs only the number of rows
        check_rows(path, grid)
        rows = SiteTable({"": SiteColumn(np.zeros(len(grid.lines)))})
        return NewTable(rows, FileCells(grid, spec.decimal), ())
    spec = _without_spellings(spec, [each.name for each in every if each.values is not None])
    (grid, columns, notes), found = _matched(path, spec, grid, needed, (), subset=label is not None), {}
    for feature in every:
        column = columns[feature.name]
        gaps = column.cells.is_null().to_numpy()
        if feature.values is None:
            _check_dates(column, dated=feature.date)
            found[feature.name] = SiteColumn(np.full(len(gaps), np.nan) if gaps.all() else numbers_of(column))
            continue
        values = feature.values or column.seen()  # a model does not know the values of strata
        codes = column.codes(values)
        unknown = f"; the model has no such class, so {(~gaps & (codes < 0)).sum()} rows are left out"
        notes += (note + unknown * (feature is label) for note in column.other_notes(codes))
        cells = np.where(gaps, np.nan, np.where(codes < 0, len(values), codes))
        found[feature.name] = SiteColumn(cells, (*values, _OTHER))
    return NewTable(SiteTable(found), FileCells(grid, spec.decimal), tuple(notes))


def _in_header(spec: SiteSpec, names: Iterable[str]) -> list[str]:
    return [
        own for name in spec.underived(names) if name not in calendar_columns(spec) for own in spec.own.sources(name)
    ]


def _without_spellings(spec: SiteSpec, named: Sequence[str]) -> SiteSpec:
    """The settings without the spellings of the `named` columns, which are read by the model's list of values."""
    made = matches(named, [*spec.derive, *spec.own.computed])
    skipped = {*map(name_key, _in_header(spec, (name for name in named if name not in made)))}
    texts = {name_key(name) for name, rule in spec.spellings if rule.type == "category"}
    skipped -= texts.intersection(map(name_key, _in_header(spec, spec.inputs)))  # an expression has no such list
    return replace(spec, spellings=tuple(each for each in spec.spellings if name_key(each[0]) not in skipped))


def _lacking(spec: SiteSpec, grid: Grid, needed: Iterable[str], where: str) -> SiteSpec:
    """The settings that derive only the columns which are needed, and which the table does not have."""
    wanted, derive = {*map(name_key, (*needed, *parse(where or "true").columns))}, {}
    for name, expression in reversed(in_sequence(spec.derive).items()):
        if name_key(name) in wanted and not matches([name], grid.columns):
            derive[name] = spec.derive[name]
            wanted.update(map(name_key, expression.columns))
    return replace(spec, derive=derive, where=where)


def _matched(
    path: Path, spec: SiteSpec, whole: Grid, needed: Mapping[str, list[str]], label: Sequence[str], *, subset: bool
) -> tuple[Grid, dict[str, Column], list[str]]:
    """The rows, their needed columns and label under the names of the run, and notes. `subset`: apply data.where."""
    check_rows(path, whole)
    known = (*needed, *label, spec.label, spec.group, *filter(None, [spec.time, spec.person]), *spec.drop)
    known += (*spec.calendar, *calendar_columns(spec), *filter(None, [spec.timeline]))
    read, sources = partial(site_columns, path, spec), _in_header(spec, spec.own.computed)
    lacking = _lacking(spec, whole, (*needed, *label), spec.where * subset)
    used = [*sources, *_in_header(lacking, (*needed, *label, *lacking.inputs, *spec.calendar))]
    grid, notes = read_as_trained(path, whole, spec, used)
    for name in matches(spec.own.computed, matches(sources, whole.columns)):  # both units have the same name
        notes.append(f"column {name!r} is converted as in this site's run: {spec.own.computed[name]}")
    grid = with_own_columns(grid, spec, read, {*sources} - {*matches(sources, whole.columns)})
    grid = renamed(with_calendar(path, grid, spec), known, spec.own.names)
    grid = renamed(with_derived(grid, _lacking(spec, grid, (*needed, *label), spec.where * subset), read), known, {})
    unknown = [name for name in spec.underived(grid.columns) if name not in (*known, *spec.own.drop, *spec.inputs)]
    _check_columns(path, [*needed, *label], grid, unknown)
    notes += [f"the model does not use {listed(unknown)} of {path}"] if unknown else []
    if outside := len(whole.lines) - len(grid.lines):
        require(len(grid.lines) > 0, f"data.where is true for no row of {path}; give rows like those of the run")
        whole, notes = whole.take(np.isin(whole.lines, grid.lines)), [*notes, str(outside_subset(outside))]
    return whole, _read(path, spec, grid, needed, label), notes


def frame_features(frame: Any, spec: DataSpec, inputs: ModelInputs) -> Tensor:
    """The features of all rows of a data frame, not scaled. Raises ConfigError as `read_rows` does."""
    path = Path("the data frame")
    if (inputs.own.missing or spec.missing) == "drop":  # each row needs a result
        inputs = replace(inputs, own=replace(inputs.own, missing="refuse"))
    found = read_rows(path, spec, inputs, given=grid_of(as_polars(path, frame)))
    for note in found.notes:
        log.info("%s", note)
    return found.x


def _names(path: Path, spec: DataSpec, features: Sequence[str]) -> Sequence[str]:
    """The names of the columns, for a file without a header. The label may be missing."""
    if not spec.names:
        return ()
    wanted, others = columns_of(features), [name for name in spec.names if name != spec.label]
    there = column_names(path, wanted)
    if wanted.keys() <= {*there, *calendar_columns(spec), *spec.derive} and (wanted.keys() | spec.inputs) & {*there}:
        # the file of the run has no header, but this one has
        return ()
    return others if len(there) == len(others) else spec.names


def _features(needed: Mapping[str, Sequence[str]]) -> list[str]:
    return [f"{name}={value}" if values else name for name, values in needed.items() for value in values or ("",)]


def check_rows(path: Path, grid: Grid) -> None:
    """Raise ConfigError for a table that has only a header. The readers of columns assume a row."""
    require(len(grid.lines) > 0, f"{path} has no rows below its header; it needs at least one")


def _check_columns(path: Path, needed: Sequence[str], grid: Grid, unknown: Sequence[str]) -> None:
    missing = [name for name in needed if name not in grid.columns]
    also = f", and has {listed(unknown)}, which the model does not know" if unknown else ""
    require(not missing, f"{path} lacks {listed(missing)}{also}; name the columns as in the data of the run")


def _check_dates(column: Column, *, dated: bool) -> None:
    """Refuse numbers where the model has learnt from dates, such as the day counts of Excel, and the reverse."""
    if column.cells.count() and dated != (column.dates is not None):
        row = int(column.cells.is_not_null().arg_max() or 0)
        what, mend = ("date", _AS_ISO) if dated else ("number", _AS_PLAIN)
        raise column.error(row, f"is {column.cells[row]!r}, which is not a {what}", mend)


def _read(
    path: Path, spec: SiteSpec, grid: Grid, needed: Mapping[str, list[str]], label: Sequence[str]
) -> dict[str, Column]:
    """Read the cells of these columns as the cells of the training data were read."""
    first = next(iter((*label, *needed)))
    categories = {name: tuple(values) for name, values in needed.items() if values}
    own = replace(
        spec.without_expressions(),
        own=OwnExport(),
        label=first,
        labels=spec.labels if label else categories.pop(first, ()),
        group="",
        person="",
        timeline="",
        test_from="",
        calendar=(),
        text="",
        tokenizer="",
        task="classification",
        drop=tuple(name for name in grid.columns if name not in (*needed, *label)),
        categories=categories,
        missing="refuse",
    )
    numbers = [name for name, values in needed.items() if not values]
    numbers += label if spec.task == "regression" else ()
    columns = read_columns(path, own, grid=replace(grid.as_numbers(numbers), nameless=False))
    for name, values in needed.items():
        _check_labels(columns[name], values)
    return columns


def _check_labels(column: Column, values: Sequence[str]) -> None:
    """Refuse codes where the model has learnt from their labels. Each would count as another value."""
    if values and not any(map(is_number, values)) and (seen := column.seen()) and all(map(is_number, seen)):
        row = int(column.cells.is_not_null().arg_max() or 0)
        problem = f"is {column.cells[row]!r}, but the model has learnt from {listed(values)}"
        raise column.error(row, problem, "write these names in place of codes")


def _encoded(
    column: Column,
    values: Sequence[str],
    missing: str,
    means: Mapping[str, float],
    whole: npt.NDArray[np.bool_],
    notes: list[str],
) -> npt.NDArray[np.float32]:
    """The features of a column, of shape (rows, features). Marks rows that the course would leave out in `whole`.

    Adds a note if values count as other.
    """
    gaps = column.cells.is_null().to_numpy()
    # Only an empty cell asks for a mean: one that the course hides has to be read from the training data.
    fills = bool(gaps.any()) and missing == "fill" and (bool(values) or column.name in means)
    if gaps.any() and missing != "drop" and not fills:
        raise column.error(int(gaps.argmax()), "is empty", "fill the cell, or remove the line")
    whole &= ~gaps | fills
    if values:
        codes = column.codes(values)
        notes += column.other_notes(codes)
        return np.equal.outer(codes, np.arange(len(values))).astype(np.float32)
    numbers = np.full(len(gaps), np.nan) if gaps.all() else numbers_of(column)
    if np.isnan(numbers).any():
        numbers = np.where(np.isnan(numbers), means.get(column.name, 0.0), numbers)
    return numbers.astype(np.float32)[:, None]


def numbers_of(column: Column) -> npt.NDArray[np.float64]:
    """The cells of a column as numbers, NaN where they are empty. Raises ConfigError with the line of another cell."""
    mend = _AS_PLAIN if column.dates is None else _AS_ISO
    if column.dates is not None and column.dates.unclear is not None:
        mend += f", or use p2pfl predict with --data.dates {' or '.join(column.dates.readings)}"
    try:
        found = column.numbers()
    except ConfigError as error:  # it names settings for training
        raise ConfigError(error.problem, remedy=mend) from error
    if found is None:
        row = int(column.cells.is_not_null().arg_max() or 0)
        raise column.error(row, f"is {column.cells[row]!r}, which is not a number", mend)
    return found
