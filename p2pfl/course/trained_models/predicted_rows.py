"""Predictions as columns that people can read. No torch."""

import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.text import one_line

__all__ = ["PredictedRows", "class_columns", "log_chances", "number_columns", "tell_notes"]

_DECIMALS = 6  # of a probability
_SIGNIFICANT = 7  # digits of a predicted number, as many as float32 has
_MOST_DECIMALS = 18  # for which an int64 holds the power of ten


@dataclass(frozen=True, slots=True, eq=False)
class PredictedRows:
    """The predictions for some examples, and notes for the user."""

    cells: Mapping[str, Collection[object]]  # the columns of the data
    found: Mapping[str, Collection[object]]  # the predictions of the rows that have one
    whole: npt.NDArray[np.bool_]  # (rows,) which rows these are
    notes: Sequence[str] = ()
    arrays: Mapping[str, npt.NDArray[Any]] = field(default_factory=dict)  # for pixels, instead of `found`

    def numbers(self) -> npt.NDArray[np.float64]:
        """(rows, columns) The probabilities or predicted numbers; NaN for a row without them."""
        columns = [each for each in self.found.values() if not any(isinstance(value, str) for value in each)]
        found = np.full((len(self.whole), len(columns)), np.nan)
        found[self.whole] = np.array(columns, np.float64).T
        return found


def number_columns(outputs: npt.NDArray[np.float64]) -> dict[str, Collection[object]]:
    """A column for each predicted number of a row."""
    columns = outputs.reshape(len(outputs), -1).T.astype(np.float64)
    names = ["predicted"] if len(columns) == 1 else [f"predicted {place}" for place in range(len(columns))]
    sizes = np.where(np.isfinite(columns) & (columns != 0), np.abs(columns), 1)
    decimals = _SIGNIFICANT - 1 - np.floor(np.log10(sizes)).astype(np.int64)
    return dict(zip(names, _rounded(columns, decimals), strict=True))


def class_columns(chances: npt.NDArray[np.float64], classes: Sequence[str]) -> dict[str, Collection[object]]:
    """Columns with the predicted class, and with the probability of each class. `chances`: (rows, classes)."""
    import polars as pl  # noqa: PLC0415 - opening a run needs none

    found: dict[str, Collection[object]] = {"predicted": pl.Series(classes, dtype=pl.String).gather(chances.argmax(1))}
    for name, column in zip(classes, chances.T, strict=True):
        found[f"probability {name}"] = _rounded(column, np.array(_DECIMALS))
    return found


def _rounded(values: npt.NDArray[np.float64], decimals: npt.NDArray[np.int64]) -> npt.NDArray[np.float64]:
    """Round as Python's `round` does. numpy's scales first, which can push a value across the middle."""
    usable = decimals.clip(0, _MOST_DECIMALS)
    scaled = values * 10**usable
    whole = np.rint(scaled)
    found: npt.NDArray[np.float64] = whole / 10**usable
    with np.errstate(invalid="ignore"):  # an infinite value stays as it is
        doubtful = (np.abs(scaled - whole) > 0.499999) | (usable != decimals)
    asked = np.broadcast_to(decimals, values.shape)
    found[doubtful] = list(map(round, values[doubtful].tolist(), asked[doubtful].tolist(), strict=True))
    return found


def log_chances(logits: npt.NDArray[np.floating]) -> npt.NDArray[np.float64]:
    """(rows, classes) the logarithms of the probabilities."""
    wide = logits.astype(np.float64)
    return np.asarray(wide - np.logaddexp.reduce(wide, axis=1, keepdims=True))


def tell_notes(notes: Sequence[str]) -> None:
    """Print notes about data. They may quote names that a peer chose."""
    for note in notes:
        sys.stderr.write(f"note: {one_line(note)}\n")
