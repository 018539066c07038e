"""Predictions as columns that people can read, and the file that has them beside the data. No torch."""

from __future__ import annotations

import csv
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, count
from typing import Any, TextIO

import numpy as np
import numpy.typing as npt

from p2pfl.text import cell, name_cell, one_line, printable

__all__ = ["PredictedRows", "class_columns", "log_chances", "number_columns", "tell_notes", "write_table"]

_DIGITS = 6
_NUMBER = re.compile(r" *[+-]?[\d.,]+(?:[eE][+-]?\d+)?%? *")
"""Text that a spreadsheet reads as a number. A minus before it is no formula."""
_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]|\r(?!\n)")
"""What a terminal obeys. Cells of the data without it keep their tabs, line breaks and special spaces."""


@dataclass(frozen=True, slots=True, eq=False)
class PredictedRows:
    """The predictions for some examples, and notes for the user."""

    cells: Mapping[str, Sequence[object]]  # the columns of the data
    found: Mapping[str, Sequence[object]]  # the predictions of the rows that have one
    whole: npt.NDArray[np.bool_]  # (rows,) which rows these are
    notes: Sequence[str] = ()
    arrays: Mapping[str, npt.NDArray[Any]] = field(default_factory=dict)  # for pixels, instead of `found`

    def numbers(self) -> npt.NDArray[np.float64]:
        """(rows, columns) The probabilities or predicted numbers; NaN for a row without them."""
        columns = [each for each in self.found.values() if not any(isinstance(value, str) for value in each)]
        found = np.full((len(self.whole), len(columns)), np.nan)
        found[self.whole] = np.array(columns, np.float64).T
        return found


def number_columns(outputs: npt.NDArray[np.float64]) -> dict[str, list[object]]:
    """A column for each predicted number of a row."""
    columns = outputs.reshape(len(outputs), -1).T.tolist()
    names = ["predicted"] if len(columns) == 1 else [f"predicted {place}" for place in range(len(columns))]
    return {name: [float(f"{value:.7g}") for value in each] for name, each in zip(names, columns, strict=True)}


def class_columns(chances: npt.NDArray[np.float64], classes: Sequence[str]) -> dict[str, list[object]]:
    """Columns with the predicted class, and with the probability of each class. `chances`: (rows, classes)."""
    found: dict[str, list[object]] = {"predicted": [classes[place] for place in chances.argmax(1).tolist()]}
    for name, column in zip(classes, chances.T.tolist(), strict=True):
        found[f"probability {name}"] = [round(value, _DIGITS) for value in column]
    return found


def log_chances(logits: npt.NDArray[np.floating]) -> npt.NDArray[np.float64]:
    """(rows, classes) the logarithms of the probabilities."""
    wide = logits.astype(np.float64)
    return np.asarray(wide - np.logaddexp.reduce(wide, axis=1, keepdims=True))


def tell_notes(notes: Sequence[str]) -> None:
    """Print notes about data. They may quote names that a peer chose."""
    for note in notes:
        sys.stderr.write(f"note: {one_line(note)}\n")


def write_table(file: TextIO, table: PredictedRows, separator: str = ",", decimal: str = ".") -> None:
    """Write a CSV file with the columns of the data, and beside them the predictions.

    Text stays text in a spreadsheet and in a terminal, because names of classes and columns may come from a peer.
    """
    cells, found, names = table.cells, table.found, list[object]()
    for name in (_cell(each, name_cell) for each in (*cells, *found)):
        others = (f"{name} {number}" for number in count(2))
        names.append(next(each for each in chain([name], others) if each not in names))
    writer = csv.writer(file, delimiter=separator, lineterminator="\n")
    writer.writerow(names)
    rows = zip(*(column if isinstance(column, Sequence) else list(column) for column in cells.values()), strict=True)
    predicted = ([_predicted_cell(value, decimal) for value in row] for row in zip(*found.values(), strict=True))
    nothing = ("",) * len(found)
    for row, is_whole in zip(rows, table.whole.tolist(), strict=True):
        writer.writerow((*map(_data_cell, row), *(next(predicted) if is_whole else nothing)))


def _predicted_cell(value: object, decimal: str) -> object:
    return str(value).replace(".", decimal) if isinstance(value, float) else _cell(value, name_cell)


def _data_cell(value: object) -> object:
    return _cell(printable(value) if isinstance(value, str) and _CONTROL.search(value) else value, cell)


def _cell(value: object, as_text: Callable[[object], object]) -> object:
    return value if isinstance(value, str) and _NUMBER.fullmatch(value) else as_text(value)
