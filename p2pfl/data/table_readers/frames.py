"""Makes a data set of a table: of a file, or of the data frames of polars and pandas."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import polars as pl
import torch

from p2pfl.data.arrays.from_arrays import of_arrays, undivided
from p2pfl.data.dataset import Dataset, Origin
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.cells import Grid, as_polars, grid_of
from p2pfl.data.table_readers.features import read_csv, read_recorded, texts_of
from p2pfl.data.table_readers.frame_types import of_pandas, stacked
from p2pfl.data.table_readers.smiles import read_molecules
from p2pfl.errors import require

__all__ = ["of_frames", "table_of", "with_label"]


def table_of(path: Path, spec: DataSpec, grid: Grid | None = None, train: int = 0) -> Dataset:
    """The data set in a table.

    `grid`: the cells, if they are in memory already. `train`: the number of the first rows that are for training, if
    the others are for testing.
    """
    if spec.smiles:
        return read_molecules(path, spec, grid, train)
    last = grid.lines[train - 1] if grid is not None and train else 0  # the line of the last row for training
    if spec.text:
        columns, record, notes = read_recorded(path, spec, grid)
        texts = texts_of(columns, spec)
        dataset = replace(of_arrays(path, texts.members, spec, texts.classes), record=record)
        dataset = replace(dataset, notes=(*notes, *dataset.notes))
        dataset = _divided(dataset, columns[spec.text].lines <= last) if train else dataset
        by_row = spec.person and dataset.persons is None  # a text for a language model may have become several rows
        return replace(dataset, persons=torch.from_numpy(texts.members["persons"])) if by_row else dataset
    table = read_csv(path, spec, grid)
    groups, persons = (None if ids is None else torch.from_numpy(ids) for ids in (table.groups, table.persons))
    dataset = undivided(path.stem, torch.from_numpy(table.x), torch.from_numpy(table.y), table.classes)
    dataset = replace(dataset, groups=groups, group_names=table.group_names, persons=persons)
    dataset = replace(dataset, features=table.features, row_units=table.timeline, expression_inputs=table.inputs)
    if train and table.lines is not None:  # rows with missing values may have been dropped
        dataset = _divided(dataset, table.lines <= last)
    if table.lines is not None and (every := table.all_lines) is not None:
        places = torch.from_numpy(every.searchsorted(table.lines))
        dataset = replace(dataset, origin=Origin(places, len(every), train or len(every)))
    dates = tuple(column.name for column in table.columns if column.date)
    return replace(dataset, columns=table.columns, notes=table.notes, gaps=table.gaps, dates=dates, record=table.record)


def _divided(dataset: Dataset, trains: npt.NDArray[np.bool_]) -> Dataset:
    rows, mask = torch.arange(len(dataset.x)), torch.tensor(trains)
    return replace(dataset, train_indices=rows[mask], test_indices=rows[~mask])


def of_frames(path: Path, frames: Sequence[Any], spec: DataSpec) -> Dataset:
    """The data set in a data frame for training, and perhaps one for testing. `path`: their name in messages."""
    tables = [as_polars(path, frame) for frame in frames]
    if len(tables) == 1:
        return table_of(path, spec, grid_of(tables[0]))
    require(not spec.text, f"{path} gives frames for training and for testing; with data.text, return only one")
    odd = sorted(set(tables[0].columns) ^ set(tables[1].columns))
    require(
        not odd, f"{path}: only one of the frames for training and testing has the column {odd[:1]}; give it to both"
    )
    both = stacked(tables[0], tables[1])
    dataset = table_of(path, spec, grid_of(both), len(tables[0]))
    if twice := len({*(dataset.train.persons or ())} & {*(dataset.test.persons or ())}):
        note = f"{twice} persons are in both frames, so the test is too easy; return one frame, and p2pfl divides it"
        dataset = replace(dataset, notes=(*dataset.notes, note))
    return dataset


def with_label(path: Path, x: Any, y: Any, spec: DataSpec) -> pl.DataFrame:
    """A frame of features with the labels as one more column, which is called as `data.label` says."""
    table = as_polars(path, x)
    labels = np.asarray(y).squeeze()
    require(labels.ndim == 1, f"{path}: y has shape {np.shape(y)}; give one label for each row of x")
    sentence = f"{path} has {len(table)} rows of x but {len(labels)} of y; both need one for each example"
    require(len(labels) == len(table), sentence)
    if getattr(y, "ndim", 1) == 1 and str(getattr(y, "dtype", "")).startswith(("category", "Enum")):
        levelled = y if isinstance(y, pl.Series) else of_pandas(spec.label, y)
        return table.with_columns(levelled.alias(spec.label))
    values = pl.Series(spec.label, labels if labels.dtype.kind in "biuf" else labels.tolist(), strict=False)
    return table.with_columns(values)
