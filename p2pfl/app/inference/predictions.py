"""Turns the outputs of a model into predictions that people can read, and writes them beside the data."""

from __future__ import annotations

import csv
import math
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, count
from typing import Any, TextIO

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.app.inference.trained_model import TrainedModel
from p2pfl.data.dataset import Batch, widened
from p2pfl.errors import ConfigError
from p2pfl.text import cell, name_cell, one_line, printable

__all__ = [
    "PredictedRows", "chances_of", "named_outputs", "outputs_of", "predictions", "tell_notes",
    "write_table",
]  # fmt: skip

_BATCH = 512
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


def outputs_of(trained: TrainedModel, x: Tensor) -> Tensor:
    """The logits or numbers for all examples. Raises ConfigError if they are not a tensor with a row for each."""
    found = []
    with trained.model.using(trained.params, training=False, seed=0), torch.no_grad():
        for batch in torch.split(x, _BATCH):
            outputs = trained.model.task.outputs(trained.model.module, Batch(widened(batch), batch[:0], len(batch)))
            if not isinstance(outputs, Tensor) or outputs.shape[:1] != batch.shape[:1]:
                raise ConfigError(
                    f"model.name {trained.config.model.name!r} does not return one tensor with a row for each example; "
                    "apply it in Python, with p2pfl.load_run"
                )
            found.append(outputs)
    return trained.in_label_units(trained.model.task.logits(torch.cat(found)))


def predictions(outputs: Tensor, classes: Sequence[str]) -> dict[str, list[object]]:
    """Columns with the predicted class and the probability of each class; without classes, with the numbers.

    A single output is the logit of the second of two classes.
    """
    outputs = outputs.double()
    if not classes:
        columns = outputs.reshape(len(outputs), -1).T.tolist()
        names = ["predicted"] if len(columns) == 1 else [f"predicted {place}" for place in range(len(columns))]
        return {name: [float(f"{value:.7g}") for value in each] for name, each in zip(names, columns, strict=True)}
    chances = chances_of(outputs, classes)
    found: dict[str, list[object]] = {"predicted": [classes[place] for place in chances.argmax(1).tolist()]}
    for name, column in zip(classes, chances.T.tolist(), strict=True):
        found[f"probability {name}"] = [round(value, _DIGITS) for value in column]
    return found


def named_outputs(outputs: Tensor, trained: TrainedModel) -> dict[str, list[object]]:
    """The `predictions` of a network, which may have several labels."""
    if trained.kind.task != "multilabel" and not trained.config.data.targets:
        return predictions(outputs, trained.kind.classes)
    word = "probability" if trained.kind.task == "multilabel" else "predicted"
    found = predictions(outputs.sigmoid() if word == "probability" else outputs, ())
    names = [f"{word} {name}" for name in trained.config.data.targets]
    return dict(zip(names or (name.replace("predicted", word) for name in found), found.values(), strict=True))


def chances_of(outputs: Tensor, classes: Sequence[str]) -> Tensor:
    """(rows, classes) probabilities from logits. Raises ConfigError for other shapes."""
    shape = tuple(outputs.shape[1:])
    if math.prod(shape) == 1 and len(classes) <= 2:
        second = outputs.reshape(-1).sigmoid()
        return torch.stack([1 - second, second], 1)[:, -len(classes) :]
    if shape != (len(classes),):
        raise ConfigError(
            f"the model has outputs of shape {shape} for {len(classes)} classes; train it again with one output for "
            "each class (see model.parameters), or get its outputs in Python, with p2pfl.load_run"
        )
    return outputs.softmax(1)


def tell_notes(notes: Sequence[str]) -> None:
    """Print notes about data. They may quote names that a peer chose."""
    for note in notes:
        sys.stderr.write(f"note: {one_line(note)}\n")


def write_table(file: TextIO, table: PredictedRows) -> None:
    """Write a CSV file with the columns of the data, and beside them the predictions.

    Text stays text in a spreadsheet and in a terminal, because names of classes and columns may come from a peer.
    """
    cells, found, names = table.cells, table.found, list[object]()
    for name in (_cell(each, name_cell) for each in (*cells, *found)):
        others = (f"{name} {number}" for number in count(2))
        names.append(next(each for each in chain([name], others) if each not in names))
    writer = csv.writer(file, lineterminator="\n")
    writer.writerow(names)
    rows = zip(*(column if isinstance(column, Sequence) else list(column) for column in cells.values()), strict=True)
    predicted = ([_cell(value, name_cell) for value in row] for row in zip(*found.values(), strict=True))
    nothing = ("",) * len(found)
    for row, is_whole in zip(rows, table.whole.tolist(), strict=True):
        writer.writerow((*map(_data_cell, row), *(next(predicted) if is_whole else nothing)))


def _data_cell(value: object) -> object:
    return _cell(printable(value) if isinstance(value, str) and _CONTROL.search(value) else value, cell)


def _cell(value: object, as_text: Callable[[object], object]) -> object:
    return value if isinstance(value, str) and _NUMBER.fullmatch(value) else as_text(value)
