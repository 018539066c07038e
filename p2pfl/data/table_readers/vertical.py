"""Tables whose columns are spread over several parties: one table that is dealt out, or a file for each party.

Only seat 0 has the labels. A dealt table gives all parties the same rows in the same order. Separate files may have
different rows in any order; the column `data.group` identifies the rows that belong together.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path

import numpy as np
import torch

from p2pfl.data.dataset import Dataset
from p2pfl.data.expression_syntax import in_sequence
from p2pfl.data.names import matches
from p2pfl.data.sources import load_dataset, standardised
from p2pfl.data.specs import DataSpec, is_table
from p2pfl.data.transforms import changed_columns, fitted_changes
from p2pfl.errors import require

__all__ = ["check_all_made", "deal_columns", "read_party", "transformed", "with_gaps"]


def deal_columns(dataset: Dataset, wanted: Mapping[str, Sequence[str]], parties: int) -> list[Dataset]:
    """The table of each party, by seat. `wanted` has column patterns for seats from 1; seat 0 gets the other columns.

    Without patterns, all seats get about equally many columns, in order. Raises ConfigError for a seat without columns,
    and for a pattern that matches no column, or one of another seat.
    """
    x = dataset.x.flatten(1)
    features = dataset.features or tuple(str(number) for number in range(x.shape[1]))
    columns = list(dict.fromkeys(map(_column, features)))
    owners = _owners(columns, wanted, parties) if wanted else _evenly(columns, parties)
    dealt = []
    for seat in range(parties):
        places = [place for place, feature in enumerate(features) if owners[_column(feature)] == seat]
        require(bool(places), f"partition: seat {seat} gets none of the {len(columns)} columns; use fewer parties")
        applied = dataset.standardised and dataset.standardised.of(places, x.shape[1])
        own = replace(dataset, x=x[:, places], features=tuple(features[at] for at in places), standardised=applied)
        own = replace(own, gaps={new: dataset.gaps[old] for new, old in enumerate(places) if old in dataset.gaps})
        dealt.append(replace(own, y=torch.zeros(len(x)), classes=()) if seat else own)
    return dealt


def read_party(spec: DataSpec, seat: int, seed: int) -> Dataset:
    """The table of one party, from its own file. `groups` identifies each row.

    Raises ConfigError if the file has no such column, or two rows with the same value in it.
    """
    from p2pfl.data.table_readers.cells import column_names  # noqa: PLC0415 - loads polars, for tables only
    from p2pfl.data.table_readers.features import repeated  # noqa: PLC0415 - loads polars, for tables only

    path = Path(spec.source.replace("{seat}", str(seat))).expanduser()
    own = replace(spec, source=str(path))
    require(
        is_table(path),
        f"data.source is {spec.source!r}; data.group can only match rows of tables, such as CSV files",
    )
    if path.exists():  # the course's settings cover all files; keep those that apply to this one
        names = set(column_names(path, (spec.group,)))
        own = _with_own_expressions(own, names, seat)
        names |= {*own.derive}
        label = {spec.label} if seat else set()
        drop = tuple(name for name in (*spec.drop, *label) if name in names)
        categories = {name: values for name, values in spec.categories.items() if name in names}
        own = replace(own, label="" if seat else spec.label, drop=drop, categories=categories)
        own = replace(own, calendar=tuple(name for name in spec.calendar if name in names))
        own = replace(own, timeline="", test_from="") if seat else own  # seat 0 chooses the rows
        twice = repeated(path, spec.group)
        sentence = f"data.group is {spec.group!r}, which must identify each row, but {path} has two rows with {twice!r}"
        require(twice is None, f"{sentence}; remove one of them")
    return load_dataset(own, seed)


def _with_own_expressions(spec: DataSpec, names: set[str], seat: int) -> DataSpec:
    """The settings with the expressions that a party has the columns for. Seat 0 chooses the rows."""
    derive: dict[str, str] = {}
    for name, expression in in_sequence(spec.derive).items():
        if matches({*expression.columns} - {spec.group, *[spec.label] * bool(seat)}, {*names, *derive}):
            derive[name] = spec.derive[name]
    use = (spec.group, *matches(spec.use, {*names, *derive})) if spec.use else ()
    return replace(spec, derive=derive, use=use, where="" if seat else spec.where)


def check_all_made(tables: Iterable[Dataset], spec: DataSpec) -> None:
    """Raise ConfigError if data.derive or data.use has a column that none of all parties' tables has."""
    there = {column.name for table in tables for column in table.columns}
    for name in (*spec.derive, *spec.use) if there else ():
        unmade = f"data.{'derive' if name in spec.derive else 'use'} has {name!r}, but no party has the columns for it"
        require(bool(matches([name], there)), f"{unmade}; correct it")


def transformed(tables: Mapping[int, Dataset], spec: DataSpec, *, complete: bool) -> dict[int, Dataset]:
    """Apply data.transform and then data.standardise to each party's table. `complete`: these are all parties.

    Raises ConfigError for a pattern that matches no column of numbers; only all parties together can tell.
    """
    found = {}
    for seat, table in tables.items():
        x = table.x.numpy()
        changes = fitted_changes(spec.transform, table.features, x, table.train_indices.numpy())
        own = replace(table, x=torch.from_numpy(changed_columns(changes, table.features, x)), changes=changes)
        found[seat] = standardised(own) if spec.standardise is True else own
    for pattern in spec.transform if complete else ():
        used = any(fnmatchcase(name, pattern) for table in found.values() for name in table.changes)
        require(used, f"data.transform: {pattern!r} matches no column of numbers; correct it, or leave it out")
    return found


def with_gaps(table: Dataset) -> Dataset:
    """The same table with NaN in the cells that the reader has filled."""
    x = table.x.clone() if table.gaps else table.x
    for place, rows in table.gaps.items():
        x[torch.from_numpy(rows), place] = torch.nan
    kept = tuple(each for each in table.record.changes if each.kind != "filled")
    return replace(table, x=x, record=replace(table.record, changes=kept))


def _column(feature: str) -> str:
    """The column of the file that a feature comes from."""
    return feature.partition("=")[0]


def _owners(columns: Sequence[str], wanted: Mapping[str, Sequence[str]], parties: int) -> dict[str, int]:
    owners = dict.fromkeys(columns, 0)
    for name, patterns in wanted.items():
        require(int(name) < parties, f"partition.columns names seat {name}; the course has seats 0 to {parties - 1}")
        for pattern in patterns:
            fitting = [column for column in columns if fnmatchcase(column, pattern)]
            require(bool(fitting), f"partition.columns: {pattern!r} matches no column; there are {', '.join(columns)}")
            for column in fitting:
                free = owners[column] in (0, int(name))
                require(free, f"partition.columns gives {column!r} to seats {owners[column]} and {name}; choose one")
                owners[column] = int(name)
    return owners


def _evenly(columns: Sequence[str], parties: int) -> dict[str, int]:
    pieces = np.array_split(np.arange(len(columns)), parties)
    return {columns[place]: seat for seat, piece in enumerate(pieces) for place in piece.tolist()}
