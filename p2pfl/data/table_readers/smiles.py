"""Reads a table with a molecule in each row, as SMILES in the column `data.smiles`."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np
import numpy.typing as npt
import polars as pl
import torch

from p2pfl.data.arrays.from_arrays import undivided
from p2pfl.data.changes import DataChange
from p2pfl.data.dataset import Dataset
from p2pfl.data.described import ColumnRead
from p2pfl.data.graphs.molecules import Molecules, parse_smiles
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.cells import Grid
from p2pfl.data.table_readers.column import Column
from p2pfl.data.table_readers.features import labels_of, persons_of, read_columns, read_recorded
from p2pfl.errors import LabelsNotClasses, require

__all__ = ["read_molecules", "read_unlabelled"]

_SHOWN = 60  # characters of a text that is no molecule


def read_molecules(path: Path, spec: DataSpec, grid: Grid | None = None, train: int = 0) -> Dataset:
    """The data set in a table; `grid` and `train` are those of `table_of`.

    Unless `spec.missing` is `refuse`, rows without a readable molecule or without a label are left out. Raises
    ConfigError with line and column, as `read_csv` does.
    """
    columns, record, _ = read_recorded(path, _keeping_all(spec), grid)
    molecules, _ = _parsed(columns[spec.smiles], spec.missing)
    known = _known(columns, spec)
    what = "the label, the group or the person" if spec.person else "the label or the group"
    kept = molecules.readable & known
    why = f"RDKit reads no molecule, first in line {columns[spec.smiles].lines[molecules.readable.argmin()]}"
    unread = DataChange("rows_dropped", spec.smiles, int((~molecules.readable).sum()), why)
    unknown = DataChange("rows_dropped", None, int((molecules.readable & ~known).sum()), f"{what} is missing")
    require(bool(kept.any()), f"{path} has no row with a molecule and a label; check data.smiles and data.label")
    columns = {name: column.filter(pl.Series(kept)) for name, column in columns.items()}
    numbers = np.flatnonzero(known[molecules.readable])
    y, classes = (_several(columns, spec), ()) if spec.targets else labels_of(columns[spec.label], spec)
    dataset = undivided(path.stem, torch.from_numpy(numbers), torch.from_numpy(y), classes)
    values = ("0", "1") if _has_flags(spec) else classes
    told = [ColumnRead(spec.smiles, "text"), *(ColumnRead(name, "label", values) for name in spec.label_columns)]
    if spec.group:
        (group := columns[spec.group]).require()
        names = group.seen()
        dataset = replace(dataset, groups=torch.from_numpy(group.codes(names, "data.group")), group_names=names)
        told.append(ColumnRead(spec.group, "group", names))
    if (persons := persons_of(columns, spec)) is not None:
        dataset = replace(dataset, persons=torch.from_numpy(persons))
    if train and grid is not None:
        rows, size = dataset.train_indices, int((columns[spec.smiles].lines <= grid.lines[train - 1]).sum())
        dataset = replace(dataset, train_indices=rows[:size], test_indices=rows[size:])
    scaffolds = torch.from_numpy(np.unique(np.array(molecules.scaffolds, object), return_inverse=True)[1][numbers])
    task = "multilabel" if _has_flags(spec) else ""
    dataset = replace(dataset, record=record.plus([unread, unknown]))
    return replace(dataset, store=molecules.graphs, scaffolds=scaffolds, task=task, columns=tuple(told))


def read_unlabelled(path: Path, spec: DataSpec, grid: Grid) -> tuple[Molecules, tuple[str, ...]]:
    """The molecules of a table that needs no label, and notes for the user."""
    alone = replace(_keeping_all(spec), label=spec.smiles, labels=(), targets=(), group="", person="")
    return _parsed(read_columns(path, alone.without_expressions(), grid=grid)[spec.smiles], spec.missing)


def _keeping_all(spec: DataSpec) -> DataSpec:
    """The settings with which `read_columns` leaves out no row."""
    return replace(spec, missing="refuse", drop=())


def _parsed(column: Column, missing: str) -> tuple[Molecules, tuple[str, ...]]:
    molecules = parse_smiles(column.cells.to_list())
    if molecules.readable.all():
        return molecules, ()
    row = int(molecules.readable.argmin())
    if missing == "refuse":
        text = str(column.raw[row] or "")[:_SHOWN]
        mend = "correct the cell, or set data.missing to drop"
        raise column.error(row, f"is {text!r}, which is no molecule that RDKit can read", mend)
    count, first = (~molecules.readable).sum(), column.lines[row]
    return molecules, (f"{count} rows have no readable molecule, the first in line {first}; they get no prediction",)


def _has_flags(spec: DataSpec) -> bool:
    """Whether there are several labels that are each yes or no. Only these may have gaps."""
    return bool(spec.targets) and spec.task != "regression"


def _known(columns: Mapping[str, Column], spec: DataSpec) -> npt.NDArray[np.bool_]:
    """(rows,) false for those that are left out because of an empty cell. Other empty cells raise an error later."""
    filled = {name: column.cells.is_not_null().to_numpy() for name, column in columns.items()}
    labels = np.stack([filled[name] for name in spec.label_columns])
    known = np.asarray(labels.any(0) if _has_flags(spec) else labels.all(0) | (spec.missing == "refuse"))
    if spec.person and spec.missing != "refuse":
        known = known & filled[spec.person]
    return known & filled[spec.group] if spec.group and spec.missing == "drop" else known


def _several(columns: Mapping[str, Column], spec: DataSpec) -> npt.NDArray[np.float32]:
    """(rows, targets) the labels of `spec.targets`, with NaN for a gap."""
    if not _has_flags(spec):
        return np.stack([labels_of(columns[name], spec)[0] for name in spec.targets], 1)
    found = []
    for column in (columns[name] for name in spec.targets):
        flags = column.codes(("0", "1"))
        if (odd := (flags < 0) & column.cells.is_not_null().to_numpy()).any():
            row, mend = int(odd.argmax()), "write 1, 0 or nothing there, or set data.task to regression"
            raise column.error(
                row, f"is {column.cells[row]!r}, which is no label of data.targets", mend, LabelsNotClasses
            )
        found.append(np.where(flags < 0, np.nan, flags))
    return np.stack(found, 1).astype(np.float32)
