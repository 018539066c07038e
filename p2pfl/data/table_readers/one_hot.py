"""Encodes columns as features: numbers as they are, and categories one-hot."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.changes import DataChange, as_other
from p2pfl.data.described import ColumnRead
from p2pfl.data.doubts import real_words
from p2pfl.data.names import coded_differently, listed, matches
from p2pfl.data.persons import persons_by_code
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.column import Column, is_of_names
from p2pfl.data.table_readers.dates import as_date
from p2pfl.data.table_readers.guessing import is_categorical
from p2pfl.data.table_readers.warnings import category_notes, settled_scale
from p2pfl.errors import ConfigError

__all__ = ["EncodedColumn", "encoded_column", "side_by_side"]

_BLOCK = 1 << 12  # rows
_LARGEST = 1 << 28  # numbers in the one-hot encoding of one column: 1 GiB


@dataclass(frozen=True, slots=True, eq=False)
class EncodedColumn:
    """The features that a column becomes."""

    features: tuple[str, ...]
    values: npt.NDArray[Any]  # a number for each row; for categories, the index of the feature that is one
    told: ColumnRead
    notes: tuple[str, ...] = ()
    gaps: npt.NDArray[np.bool_] | None = None  # the rows of a column of numbers that are filled
    changes: tuple[DataChange, ...] = ()


def encoded_column(column: Column, spec: DataSpec, persons: npt.NDArray[np.int64] | None) -> EncodedColumn:
    name, gaps = column.name, column.cells.null_count()
    may_be_empty = is_categorical(name, spec) is False  # other sites have the values for it
    may_be_empty |= column.is_cellwise and (column.numerals is not None or column.dates is not None)
    if gaps == len(column.cells) and may_be_empty:
        empty = np.full(gaps, _public_middle(name, spec) if column.is_cellwise else 0.0, np.float32)
        return EncodedColumn(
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
    else:
        told = replace(told, scale=settled_scale(spec, name, there))
    notes = column.warnings(there, real_words(spec, name))
    return EncodedColumn((name,), values.astype(np.float32), told, notes, missing if gaps else None)


def side_by_side(encoded: Sequence[EncodedColumn], rows: int) -> npt.NDArray[np.float32]:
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


def _one_hot(column: Column, spec: DataSpec, persons: npt.NDArray[np.int64] | None) -> EncodedColumn:
    name, gaps, agreed = column.name, column.cells.null_count(), is_categorical(column.name, spec)
    names, known = spec.categories.get(name) or column.seen(), len(column.cells) - gaps
    if agreed is False:  # the course has numbers here, which is reported with all other differences
        return EncodedColumn((), np.full(len(column.cells), -1), ColumnRead(name, "categories", names, gaps))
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
    return EncodedColumn(tuple(f"{name}={each}" for each in names), codes, told, notes, changes=merged)


def _public_middle(name: str, spec: DataSpec) -> float:
    """The number for a missing cell where no other row may have a part in it: the middle of its range, or 0."""
    own = matches([name], spec.ranges)
    return sum(spec.ranges[own[name]]) / 2 if own else 0.0
