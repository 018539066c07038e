"""Gives the splits of an `hf:` source to the reader of tables, if their columns hold single values."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

import numpy as np
import polars as pl

from p2pfl.data.arrays.saved import from_hub, has_single_values, labelled_splits, load_from_hub, split_notes
from p2pfl.data.dataset import Dataset
from p2pfl.data.names import is_number, listed, matches
from p2pfl.data.specs import DataSpec, SiteSpec, calendar_columns, hub_folder, is_table
from p2pfl.data.table_readers.cells import Grid, grid_of, read_grid
from p2pfl.data.table_readers.declared import Declared
from p2pfl.data.table_readers.frames import table_of
from p2pfl.data.table_readers.matching import renamed
from p2pfl.data.unused import file_notes, with_notes
from p2pfl.errors import require

__all__ = ["HubTable", "open_hub"]

_OF_LAYOUT = {"name", "version", "description", "data_dir", "data_files"}  # these say nothing on how to parse a file


@dataclass(frozen=True, slots=True)
class HubTable:
    """The rows of the split for training, followed by those of the split for testing."""

    path: Path  # its name in messages
    grid: Grid
    train: int  # the number of rows for training; 0 if there is no split for testing
    classes: tuple[str, ...] = ()  # those that the data set declares, also without a row

    def dataset(self, spec: DataSpec) -> Dataset:
        """The examples, as those of a file with these cells. Raises ConfigError."""
        there = {*matches(spec.drop, self.grid.columns), *spec.derive, *calendar_columns(spec)}
        absent = [name for name in spec.drop if name not in there]  # the subsets of a data set may differ in these
        notes = [f"data.drop has {listed(absent)}, but data.source has no such column"] if absent else []
        spec = replace(spec, drop=tuple(name for name in spec.drop if name in there))
        spec = replace(spec, labels=spec.labels or self.classes)
        return with_notes(table_of(self.path, spec, self.grid, self.train), *notes)


def open_hub(spec: DataSpec) -> Any:
    """The `HubTable` of a source; its `DatasetDict` if it has images, arrays or texts. Raises UserError."""
    if spec.task == "language" or (isinstance(spec, SiteSpec) and spec.unnamed_features and not spec.text):
        return load_from_hub(spec)
    if (table := _of_files(spec)) is not None:
        return _with_named_classes(table, spec)
    found = load_from_hub(spec)
    splits = labelled_splits(found, spec)
    kinds = splits["train"].features
    if spec.text or not all(has_single_values(kind) or name in spec.drop for name, kind in kinds.items()):
        return found
    return _with_named_classes(_of_splits(splits, spec, split_notes(found, splits)), spec)


def _with_named_classes(table: HubTable, spec: DataSpec) -> HubTable:
    """On the hub, classes are numbered from 0. So `data.labels` may give their names."""
    cells = table.grid.columns.get(spec.label)
    if table.classes or cells is None or not spec.labels or any(map(is_number, spec.labels)):
        return table
    if not cells.cast(pl.String).is_in([*map(str, range(len(spec.labels)))]).all():
        return table
    columns = {**table.grid.columns, spec.label: _named(cells, spec.labels)}
    declared = {**table.grid.declared, spec.label: Declared("categories")}
    return replace(table, grid=replace(table.grid, columns=columns, declared=declared))


def _of_splits(splits: Mapping[str, Any], spec: DataSpec, notes: tuple[str, ...]) -> HubTable:
    """The table in splits that the library has read. It gives them all the same columns and types."""
    kinds = splits["train"].features
    single = [name for name, kind in kinds.items() if has_single_values(kind)]
    frame = pl.concat(pl.DataFrame(split.select_columns(single).with_format("arrow")[:]) for split in splits.values())
    names = {name: tuple(kinds[name].names) for name in single if hasattr(kinds[name], "names")}
    if spec.task == "regression":
        names.pop(spec.label, None)
    frame = frame.with_columns(_named(frame[name], values) for name, values in names.items())
    frame = frame.with_columns(pl.lit(None, pl.String).alias(name) for name in kinds if name not in single)
    path = Path(f"{spec.source} ({' + '.join(splits)})")
    train = len(splits["train"]) if len(splits) > 1 else 0
    grid = grid_of(frame)
    if splits["train"].info.builder_name in ("csv", "json"):  # the library has only guessed their types
        grid = replace(grid, declared={name: each for name, each in grid.declared.items() if name in names})
    return HubTable(path, replace(grid, notes=notes), train, names.get(spec.label, ()))


def _named(codes: pl.Series, names: Sequence[str]) -> pl.Series:
    """The name of each code. The code -1, with which the hub hides a label, becomes an empty cell."""
    kind = pl.Enum(list(dict.fromkeys(names)))
    return codes.cast(pl.Int64).replace_strict(dict(enumerate(names)), default=None, return_dtype=kind)


def _of_files(spec: DataSpec) -> HubTable | None:
    """The table in the CSV files of a folder; None if the library must read the source.

    The library only finds the files of each split. It would guess separators, types and missing values in its own way.
    """
    folder = hub_folder(spec.source)
    if folder is None or not _is_plain_csv(builder := from_hub("load_dataset_builder", spec)):
        return None
    files = {str(split): [*map(Path, names)] for split, names in builder.config.data_files.items()}
    every = [file for each in files.values() for file in each]
    if not all(file.is_file() and is_table(file) for file in every):  # such as those in an archive
        return None
    grids = {file: read_grid(file, names=spec.names) for file in every}
    if not spec.names and any(grid.nameless for grid in grids.values()):  # on the hub, numbers make a header too
        return None

    def labels(split: Sequence[Path]) -> list[Any]:
        columns = (renamed(grids[file], [spec.label], {}).columns for file in split)
        return [cell for each in columns if spec.label in each for cell in each[spec.label].unique()]

    splits = labelled_splits(files, spec, labels)
    train = sum(len(grids[file].lines) for file in splits["train"])
    require(train > 0, f"{spec.source} has no rows in its split train; check {splits['train'][0]}")
    used = {file: grids[file] for split in splits.values() for file in split}
    grid = _joined(used, spec)
    notes = (*grid.notes, *split_notes(files, splits), *file_notes(folder.resolve(), every, "no split has it"))
    path = Path(f"{spec.source} ({' + '.join(file.name for file in used)})")
    return HubTable(path, replace(grid, notes=notes), train if len(splits) > 1 else 0)


def _is_plain_csv(builder: Any) -> bool:
    """Whether a folder has CSV files, and its README names neither classes nor options for parsing them."""
    config = builder.config
    if builder.name != "csv" or config.sep not in (",", "\t"):
        return False
    usual = type(config)(sep=config.sep)
    options = {each.name for each in fields(config) if getattr(config, each.name) != getattr(usual, each.name)}
    has_classes = any(hasattr(kind, "names") for kind in (builder.info.features or {}).values())
    return options <= _OF_LAYOUT and not has_classes


def _joined(grids: Mapping[Path, Grid], spec: DataSpec) -> Grid:
    """The rows of files, with columns matched by name. Their lines count on as if they were one file."""
    start, first = next(iter(grids.items()))
    frames, lines = [], [first.lines[:0]]
    for file, grid in grids.items():
        frames.append(pl.DataFrame(dict(renamed(grid, first.columns, {}).columns)))
        odd = listed(sorted((first.columns.keys() ^ frames[-1].columns) - {*spec.drop}))
        mend = "give both the same, or list these in data.drop"
        require(not odd, f"only one of {start} and {file} has the columns {odd}; {mend}")
        lines.append(grid.lines + max(each.max(initial=0) for each in lines))
    notes = tuple(f"{file.name}: {note}" for file, grid in grids.items() for note in grid.notes)
    return replace(first, columns=pl.concat(frames, how="diagonal").to_dict(), lines=np.concatenate(lines), notes=notes)
