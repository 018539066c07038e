"""Fits a site's own table to a course: the names of its columns, its own expressions, data.derive and data.where."""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from pathlib import Path

from p2pfl.data.changes import DataChange, outside_subset
from p2pfl.data.column_uses import ColumnUse, column_uses
from p2pfl.data.expression_syntax import blaming, parse
from p2pfl.data.expressions.cellwise import CellwiseEvaluator
from p2pfl.data.expressions.inputs import inputs_of
from p2pfl.data.expressions.values import Evaluator
from p2pfl.data.names import columns_of, lacking, listed, matches
from p2pfl.data.site_column import SiteColumn
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.data.table_readers.cells import Grid
from p2pfl.data.table_readers.cellwise import read_cellwise
from p2pfl.data.table_readers.declared import stored_as
from p2pfl.data.table_readers.seasons import calendar_columns, with_calendar
from p2pfl.data.table_readers.typed import plain_types
from p2pfl.errors import ConfigError, require
from p2pfl.text import name_key

__all__ = ["fitted", "renamed", "with_derived", "with_own_columns", "without"]

ReadColumns = Callable[[Grid, Collection[str]], Mapping[str, SiteColumn]]
"""Reads some columns of a table as numbers, dates or categories."""


def renamed(grid: Grid, wanted: Collection[str], names: Mapping[str, str]) -> Grid:
    """The table with the wanted spelling of its columns. `names`: this table's own name for some of them."""
    own = matches(names.values(), grid.columns)
    new = {own[mine]: theirs for theirs, mine in names.items() if mine in own}
    given = set(new.values())
    others = [name for name in grid.columns if name not in new and name not in given]
    new |= {mine: theirs for theirs, mine in matches((name for name in wanted if name not in given), others).items()}
    kept = {name: new.get(name, name) for name in grid.columns if name in new or name not in given}
    stored = {kept[name]: cells for name, cells in grid.stored.items() if name in kept}
    declared = {kept[name]: each for name, each in grid.declared.items() if name in kept}
    return replace(grid, columns={kept[name]: grid.columns[name] for name in kept}, stored=stored, declared=declared)


def without(grid: Grid, names: Collection[str], reason: str, setting: str = "") -> Grid:
    """The table without some columns, and with a record of that."""
    changes = {name: DataChange("column_dropped", name, None, reason, setting) for name in names}
    columns = {name: cells for name, cells in grid.columns.items() if name not in changes}
    return replace(grid, columns=columns, changes=(*grid.changes, *changes.values()))


def _chosen(path: Path, grid: Grid, spec: DataSpec, named: Collection[str], read: ReadColumns) -> tuple[Grid, DataSpec]:
    """The table after data.derive and data.where, and `spec` with all that data.use leaves out in `drop`."""
    grid = with_derived(grid, spec, read)
    require(len(grid.lines) > 0 or not spec.where, f"data.where is true for no row of {path}; widen it")
    grid = renamed(grid, [*named, *spec.drop, *spec.categories], {}) if spec.derive else grid
    own = matches(spec.use, grid.columns)
    odd = listed([name for name in spec.use if name not in own])
    require(not odd, f"data.use has {odd}, but {path} has no such column; name one that it has")
    kept = {*own.values(), *spec.drop, *({*named} - {spec.timeline})}
    return grid, replace(spec, drop=(*spec.drop, *(name for name in grid.columns if spec.use and name not in kept)))


def fitted(path: Path, grid: Grid, spec: DataSpec, read: ReadColumns) -> tuple[Grid, DataSpec]:
    """The table with the names that `spec` has, and `spec` with all columns that must be left out.

    A site's table need not have the columns that the course drops, and may have more than the course uses. Raises
    ConfigError if it lacks the label, or all features.
    """
    named = [name for name in (*spec.label_columns, spec.group, spec.person, spec.timeline, spec.text_column) if name]
    spec = replace(spec, categories=calendar_columns(spec) | spec.categories)
    if not isinstance(spec, SiteSpec):
        grid = renamed(with_calendar(path, grid, spec), [*named, *spec.drop, *spec.categories], {})
        return _chosen(path, grid, spec, named, read)
    found = matches(spec.own.drop, grid.columns)
    odd = listed([name for name in spec.own.drop if name not in found])
    require(not odd, f"--data.drop has {odd}, but {path} has no such column; it has {listed(list(grid.columns))}")
    barred = set(found.values())
    grid = without(grid, list(found.values()), "this site allows no use", "--data.drop or the policy")
    grid = with_calendar(path, with_own_columns(grid, spec, read, barred), spec)
    used = columns_of(spec.features, [*grid.columns, *spec.own.names, *spec.derive])
    grid = renamed(grid, [*named, *used, *spec.drop, *spec.categories], spec.own.names)
    grid, chosen = _chosen(path, grid, spec, named, read)
    gone = matches(spec.drop, barred)
    dropped = tuple(name for name in chosen.drop if name in grid.columns or (spec.first and name not in gone))
    if not used:
        return grid, replace(spec, drop=dropped)
    known = {*named, *used, *dropped}
    unused = [name for name in grid.columns if name not in known]
    if any(name not in grid.columns for name in named) or not any(name in grid.columns for name in used):
        raise ConfigError(lacking(str(path), [name for name in (*named, *used) if name not in grid.columns], unused))
    grid = without(grid, unused, "the course has no such column")
    categories = {name: values for name, values in spec.categories.items() if name in grid.columns}
    kinds = {name: bool(values) for name, values in used.items()}
    return grid, replace(spec, drop=dropped, categories=categories, categorical=kinds)


def with_own_columns(grid: Grid, spec: SiteSpec, read: ReadColumns, absent: Collection[str]) -> Grid:
    """The table with the columns that the site computes, in place of those that they read. Raises ConfigError.

    A column that needs one of the `absent` ones is left out.
    """
    if not (own := spec.own).computed:
        return grid
    sources = [source for name in own.computed for source in own.sources(name)]
    evaluator, grid = _evaluator(grid, sources, read, spec, _uses_of_sources(spec))
    found = {}
    for name, text in own.computed.items():
        if not matches(own.sources(name), absent):
            with blaming(f"--column {name}"):
                found[name] = evaluator.value(parse(text))
    gone = {*map(name_key, (*sources, *own.computed))} - {*map(name_key, (spec.person, *own.names.values()))}
    columns = {name: cells for name, cells in grid.columns.items() if name_key(name) not in gone}
    return _with(replace(grid, columns=columns), found)


def _uses_of_sources(spec: SiteSpec) -> dict[str, ColumnUse] | None:
    """In a course with noise: the uses of the columns from which the site computes those of the course."""
    if spec.cell_uses is None:
        return None
    uses = column_uses(spec.derive, spec.where, spec.cell_uses)
    made = {f"computed: {name}": name for name in spec.own.computed}  # a column may replace one that it reads
    wanted = {key: uses[name_key(name)] for key, name in made.items() if name_key(name) in uses}
    return column_uses({key: spec.own.computed[name] for key, name in made.items()}, "", wanted)


def with_derived(grid: Grid, spec: DataSpec, read: ReadColumns) -> Grid:
    """The rows of data.where, with the columns of data.derive. Raises ConfigError."""
    if not (spec.where or spec.derive):
        return grid
    spec.check_new_names(grid.columns)
    uses = None if spec.cell_uses is None else column_uses(spec.derive, spec.where, spec.cell_uses)
    evaluator, grid = _evaluator(grid, spec.inputs, read, spec, uses)
    grid = _with(_with_inputs(grid, spec, evaluator.columns), evaluator.derive(spec.derive))
    kept = evaluator.chosen(spec.where)
    return replace(grid.take(kept), changes=(*grid.changes, outside_subset(int((~kept).sum()))))


def _with_inputs(grid: Grid, spec: DataSpec, columns: Mapping[str, SiteColumn]) -> Grid:
    """The table with the columns that the expressions read."""
    persons = None
    for name in matches([spec.person] if spec.person else [], grid.columns).values():
        ids = grid.columns[name].cast(str).str.strip_chars().str.to_lowercase().fill_null("")
        persons = ids.rank("dense").to_numpy()
    return replace(grid, inputs=inputs_of(spec, columns, persons))


def _evaluator(
    grid: Grid, names: Iterable[str], read: ReadColumns, spec: DataSpec, uses: Mapping[str, ColumnUse] | None
) -> tuple[Evaluator, Grid]:
    """An evaluator with these columns, and the table with notes on them. `uses`: those of a course with noise."""
    own = matches(names, grid.columns).values()
    if uses is None:
        return Evaluator(read(grid, own), len(grid.lines)), grid
    found = {name: read_cellwise(grid, name, uses[name_key(name)], spec) for name in own}
    columns = {name: replace(each.column, date=each.are_dates) for name, each in found.items()}
    notes = (note for each in found.values() for note in each.notes)
    return CellwiseEvaluator(columns, len(grid.lines), uses), replace(grid, notes=(*grid.notes, *notes))


def _with(grid: Grid, columns: Mapping[str, SiteColumn]) -> Grid:
    """The table with computed columns, which keep their types."""
    cells = dict(grid.columns)
    declared = dict(grid.declared)
    for name, column in columns.items():
        typed, declared[name] = stored_as(name, column)
        cells[name] = plain_types(typed)
    stored = {name: mask for name, mask in grid.stored.items() if name not in columns}
    return replace(grid, columns=cells, stored=stored, declared=declared)
