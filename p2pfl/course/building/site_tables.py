"""Reads the tables of a course that works on tables: all rows, in float64, with their missing cells."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from p2pfl.course.building.cell_uses import with_cell_uses
from p2pfl.course.building.data_function import returned_by, takes_seat
from p2pfl.course.building.derived_tables import course_table, role_columns
from p2pfl.course.config import Config
from p2pfl.data.changes import outside_subset
from p2pfl.data.column_uses import column_uses
from p2pfl.data.dealing import Integers, RowKeys, deal_rows, ids_left_out, natural_notes
from p2pfl.data.described import ColumnRead, alike_notes
from p2pfl.data.doubts import real_words
from p2pfl.data.expressions.cellwise import evaluator_of
from p2pfl.data.held_out import RowUnits
from p2pfl.data.id_names import FEWEST_PATIENTS
from p2pfl.data.names import matches
from p2pfl.data.site_table import SiteColumn, SiteTable
from p2pfl.data.specs import DataSpec, SiteSpec, calendar_columns, is_table, names_function
from p2pfl.errors import require
from p2pfl.text import name_key

__all__ = ["columns_read", "count_ids", "reading_spec", "site_tables", "whole_table"]

_NAMED = 3  # natural ids in the name of a site
_MADE_UP_STRATA = (
    "the rows were dealt to simulated sites, and each site is a stratum, so the estimates depend on the seed; to use "
    "real sites, set data.group to their column and partition.scheme to 'natural'"
)


def site_tables(
    config: Config[Any], holders: Sequence[int], seat: int | None, data: Any = None
) -> dict[int, SiteTable]:
    """The tables of all holders, or of the one in `seat`. `data`: a data frame, or one for each seat.

    Raises ConfigError.
    """
    config = with_cell_uses(config)
    spec, wanted = config.data, [each for each in holders if seat in (None, each)]
    if not wanted:
        return {}
    names = columns_read(config)
    if config.partition.scheme == "own" and (seat is not None or data is not None or _is_apart(spec)):
        by_seat = data is None or (isinstance(data, Mapping) and all(each in data for each in wanted))
        require(by_seat, f"partition.scheme is 'own', so data must be a dict with a data frame for the seats {wanted}")
        files = spec.files if seat is None and data is None else ()
        several = f"data.files has {len(files)} files, but {len(holders)} seats have rows"
        require(len(files) in (0, len(holders)), f"{several}; change topology.n, or name one file for each")
        sources = zip(wanted, files or [spec.source.replace("{seat}", str(each)) for each in wanted], strict=True)
        spec = SiteSpec.of(spec)  # a site need not have the columns that the course drops
        tables = {}
        for each, own in sources:
            frame = _frame(own, config.seed, each) if data is None else data[each]
            tables[each] = whole_table(replace(spec, source=own), frame, names)
    else:
        dealt = dict(zip(holders, _dealt(config, _to_deal(config, data), len(holders)), strict=True))
        tables = {each: dealt[each] for each in wanted}
    is_person = spec.person and spec.person == spec.group
    has_role = spec.group in (config.shape.settings.by, *config.shape.settings.strata)
    ids = () if has_role and not is_person else (spec.group,)
    used = {each: _without(course_table(config, _with_patients(config, table)), ids) for each, table in tables.items()}
    if isinstance(spec, SiteSpec) and spec.settles_doubts:
        used = {each: _settled(config, spec, tables[each], table) for each, table in used.items()}
    if spec.where and len(records := {table.record for table in tables.values()}) == 1:  # seats share one file's record
        record = records.pop().plus([outside_subset(sum(len(tables[each]) - len(used[each]) for each in used))])
        return {each: replace(table, record=record) for each, table in used.items()}
    return used


def _settled(config: Config[Any], spec: SiteSpec, whole: SiteTable, used: SiteTable) -> SiteTable:
    """A site's table with its `scales`. Raises ConfigError for a doubtful column that the course reads."""
    from p2pfl.data.table_readers.warnings import settled_scale  # noqa: PLC0415 - loads polars

    if spec.where and not spec.own.dictionary:  # it may leave out a code; but no job may aim at a standing site's rows
        whole = whole.take(np.isin(whole.origins, used.origins))
    read = {name: whole.columns[name] for name in matches([*used.columns, *spec.inputs], whole.columns).values()}
    numbers = {name: each.cells for name, each in read.items() if each.values is None and not each.date}
    scales = {name: settled_scale(spec, name, cells[~np.isnan(cells)]) for name, cells in numbers.items()}
    factors = matches([config.shape.settings.weight, config.shape.settings.offset], scales).values()  # these may differ
    return replace(used, scales={name: own for name, own in scales.items() if own and name not in factors})


def _with_patients(config: Config[Any], table: SiteTable) -> SiteTable:
    """Keep the `patients` unless they are too few. Under noise, no row may decide for the others."""
    if table.patients is None:
        return table
    are_few = config.privacy.plain and len(np.unique(table.patients.keys)) < FEWEST_PATIENTS
    return replace(table, patients=None) if are_few else table


def _is_apart(spec: DataSpec) -> bool:
    """Whether a simulation has a file for each site. A single file is divided among them."""
    return bool(spec.files) or "{seat}" in spec.source or takes_seat(spec.source)


def _frame(source: str, seed: int, seat: int | None) -> Any:
    """The data frame that a function of the user returns; None if `source` is a file."""
    if not names_function(source):
        return None
    kind = type(frame := returned_by(source, seed, seat)).__name__
    require(kind == "DataFrame", f"data.source {source!r} returns a {kind}; return a data frame of pandas or polars")
    return frame


def reading_spec(spec: DataSpec) -> DataSpec:
    """The settings that decide `whole_table`."""
    refuses = spec.missing == "refuse" and spec.cell_uses is None
    missing: Final = "refuse" if refuses else "fill"  # either keeps all rows that have a person
    whole = replace(spec, label="", labels=(), text="", tokenizer="", task="regression", missing=missing)
    inputs = {*map(name_key, spec.inputs)}  # `course_table` does the rest
    drop = tuple(name for name in spec.underived(spec.drop) if name_key(name) not in inputs)
    whole = replace(whole.without_expressions(), drop=drop)
    if isinstance(whole, SiteSpec):
        uses = None if whole.uses is None else column_uses(spec.derive, spec.where, whole.uses)
        whole = replace(whole, own=replace(whole.own, missing=""), uses=uses)
    return whole


def columns_read(config: Config[Any]) -> tuple[str, ...] | None:
    """The columns that a course reads; None if it takes all that it does not drop."""
    spec = config.data
    if not spec.use:
        return None
    dealt_by = [spec.label] * (config.partition.scheme in ("dirichlet", "classes"))
    # The derived ones are there, so that a column of the same name is noticed.
    return tuple(dict.fromkeys((*spec.use, *role_columns(config), *dealt_by, *spec.inputs, *spec.derive)))


def _computing_only(spec: DataSpec, names: Collection[str] | None) -> DataSpec:
    """The settings without the site's own expressions that have nothing to do with these columns."""
    if names is None or not isinstance(spec, SiteSpec):
        return spec
    own = spec.own
    keys = {*map(name_key, (*names, spec.person, spec.group, spec.timeline, *spec.calendar, *spec.categories))}
    # One that reads a wanted column stays, because it hides that column.
    needed = (name for name in own.computed if keys.intersection(map(name_key, (name, *own.sources(name)))))
    return replace(spec, own=replace(own, computed={name: own.computed[name] for name in needed}))


def whole_table(spec: DataSpec, frame: Any, names: Collection[str] | None = None) -> SiteTable:
    """All rows of a file or a frame, without the subset and the derived columns. `names`: see `columns_read`."""
    from p2pfl.data.table_readers.cells import frame_grid  # noqa: PLC0415 - loads polars
    from p2pfl.data.table_readers.features import person_keys, persons_of, read_chosen, take_timeline  # noqa: PLC0415 - as above
    from p2pfl.data.table_readers.warnings import category_notes  # noqa: PLC0415 - as above

    if isinstance(frame, SiteTable):  # it has been read already
        return frame
    path = Path(spec.source).expanduser()
    if frame is None:
        require(
            is_table(path), f"data.source is {spec.source!r}, but this course reads a table; name a file, as a .csv"
        )
        require(path.is_file(), f"data.source: there is no file {path}; the path is relative to {Path.cwd()}")
    whole = _computing_only(reading_spec(spec), names)
    read, record, notes = read_chosen(path, whole, None if frame is None else frame_grid(path, frame), names)
    ready = {name: each for name, each in read.items() if isinstance(each, SiteColumn)}
    columns = {name: each for name, each in read.items() if not isinstance(each, SiteColumn)}
    if (persons := persons_of(columns, spec)) is not None and spec.person != spec.group:
        del columns[spec.person]
    timeline, listed = take_timeline(columns, spec), calendar_columns(spec) | spec.categories
    found = {name: column.site_column(listed.get(name, ())) for name, column in columns.items()}
    for name, column in found.items():
        if column.values and name not in listed:
            columns[name].refuse_total()
        if column.values is None and name != spec.group:
            notes += columns[name].warnings(column.cells[~np.isnan(column.cells)], real_words(spec, name))
        elif column.values and name not in listed and name != spec.group:
            notes += (*category_notes(name, column.values), *alike_notes(ColumnRead(name, "categories", column.values)))
    found |= ready
    found = {name: found[name] for name in read if name in found}
    keys = None if persons is None else persons.view(np.uint64)
    patients = None
    if spec.groups_patients:
        patients = RowUnits("persons", person_keys(columns[spec.group].cells.fill_null("")).view(np.uint64))
    return SiteTable(found, persons=keys, timeline=timeline, patients=patients, record=record, notes=notes)


def count_ids(config: Config[Any], data: Any) -> int:
    """The number of natural ids whose rows are dealt."""
    table, group = _to_deal(with_cell_uses(config), data), config.data.group
    return len(np.unique(_codes(table, "data.group", group)[0])) if group else 0


def _to_deal(config: Config[Any], data: Any) -> SiteTable:
    spec = config.data
    table = whole_table(spec, _frame(spec.source, config.seed, None) if data is None else data, columns_read(config))
    if config.partition.id_share == 1 or not spec.group:
        return table
    ids, _ = _codes(table, "data.group", spec.group)
    return table.take(np.flatnonzero(~np.isin(ids, ids_left_out(ids, config.partition, config.seed))))


def _dealt(config: Config[Any], table: SiteTable, sites: int) -> list[SiteTable]:
    """Deal all rows as `partition` deals those for training."""
    spec, scheme = config.data, config.partition.scheme
    dealing = replace(config.partition, scheme="iid") if scheme == "own" else config.partition
    if (times := table.timeline) is not None:  # one period for all sites
        table = replace(table, timeline=replace(times, start=times.first_held(config.shape.settings.holdout)))
    skewed = scheme in ("dirichlet", "classes")
    derived = evaluator_of(spec, table.columns, len(table)).derive(spec.derive if skewed else {})
    labelled = SiteTable({**table.columns, **derived})
    labels = _codes(labelled, "data.label", spec.label)[0] if skewed else np.zeros(len(table), np.int64)
    groups, names = _codes(table, "data.group", spec.group) if spec.group else (None, ())
    keys = RowKeys(labels, groups, None if table.persons is None else table.persons.view(np.int64))
    if config.shape.settings.baseline == "site" and scheme != "natural" and sites > 1:
        table = replace(table, notes=(*table.notes, _MADE_UP_STRATA))
    if groups is not None:
        table = replace(table, notes=(*table.notes, *natural_notes(groups, dealing, sites)))
    found, named = [], scheme == "natural" and spec.group != spec.person
    for rows in deal_rows(Path(spec.source).name, keys, dealing, sites, config.seed):
        own = np.unique(groups[rows]).tolist() if groups is not None and named else []
        name = f"{spec.group} {', '.join(names[each] for each in own)}" if 0 < len(own) <= _NAMED else ""
        found.append(replace(table.take(rows), name=name))
    return found


def _codes(table: SiteTable, setting: str, name: str) -> tuple[Integers, tuple[str, ...]]:
    own = matches([name], table.columns)
    require(
        name in own, f"{setting} is {name!r}, but the table has no such column; name the one by which rows are dealt"
    )
    column = table.columns[own[name]].as_categories()
    values = column.values or ()
    return np.nan_to_num(column.cells, nan=len(values)).astype(np.int64), (*values, "missing")


def _without(table: SiteTable, names: Collection[str]) -> SiteTable:
    dropped = matches(names, table.columns).values()
    columns = {name: column for name, column in table.columns.items() if name not in dropped}
    require(bool(columns), "the table has no column besides data.group; it needs at least one")
    return replace(table, columns=columns)
