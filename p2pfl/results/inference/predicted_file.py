"""Writes predictions beside their data, as a CSV file. No torch.

Polars writes whole columns. A cell goes through Python only if polars might spell it differently, or if it is a text
that might do harm.
"""

import csv
import re
from collections.abc import Callable, Collection
from itertools import chain, count
from typing import Any, TextIO

import numpy as np
import polars as pl

from p2pfl.course.trained_models.predicted_rows import PredictedRows
from p2pfl.text import cell, name_cell, printable

__all__ = ["write_table"]

_ROWS_AT_ONCE = 100_000  # so that the whole file is never in memory
_NUMBER = re.compile(r" *[+-]?[\d.,]+(?:[eE][+-]?\d+)?%? *")
"""Text that a spreadsheet reads as a number. A minus before it is no formula."""
_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]|\r(?!\n)")
"""What a terminal obeys. Cells of the data without it keep their tabs, line breaks and special spaces."""
_HARMLESS = r"^(?:-[0-9.,]+|[0-9A-Za-z][ -:<-~]*)$"
"""Text that no guard changes: a negative number, or printable ASCII without a semicolon after a letter or digit."""


def write_table(file: TextIO, table: PredictedRows, separator: str = ",", decimal: str = ".") -> None:
    """Write a CSV file with the columns of the data, and beside them the predictions.

    Text stays text in a spreadsheet and in a terminal, because names of classes and columns may come from a peer.
    """
    names: list[str] = []
    for name in map(_name_cell, (*table.cells, *table.found)):
        others = (f"{name} {number}" for number in count(2))
        names.append(next(each for each in chain([name], others) if each not in names))
    csv.writer(file, delimiter=separator, lineterminator="\n").writerow(names)
    places = pl.Series(np.cumsum(table.whole) - 1).set(pl.Series(~table.whole), None)  # of each row in `found`
    columns = [_texts(each, _data_cell, ".") for each in table.cells.values()]
    columns += [_texts(each, _name_cell, decimal).gather(places) for each in table.found.values()]
    frame = pl.DataFrame({str(place): each for place, each in enumerate(columns)})
    empty = '""' if len(columns) == 1 else ""  # readers skip an empty line
    for rows in frame.iter_slices(_ROWS_AT_ONCE):
        file.write(rows.write_csv(separator=separator, include_header=False, null_value=empty))


def _texts(column: Collection[Any], guard: Callable[[str], str], decimal: str) -> pl.Series:
    """The cells of a column as Python spells them, with null for an empty one. Texts have passed `guard`."""
    if isinstance(column, pl.Series | np.ndarray):
        series = pl.Series(column)
        if series.dtype.is_float():
            return _float_texts(series.cast(pl.Float64), decimal)
        if series.dtype.is_integer():
            return series.cast(pl.String)
        if series.dtype in (pl.String, pl.Categorical, pl.Enum):
            texts = series.cast(pl.String)
            return _respelt(texts, ~texts.str.contains(_HARMLESS), guard)
        column = series.to_list()  # iterating would give a series for a cell with a list
    spelt = (guard(each) if isinstance(each, str) else "" if each is None else str(each) for each in column)
    # The name of an image may have bytes that are not UTF-8, which polars refuses.
    return pl.Series([each.encode(errors="backslashreplace").decode() or None for each in spelt], dtype=pl.String)


def _float_texts(numbers: pl.Series, decimal: str) -> pl.Series:
    # Outside of this range, Python writes an exponent, or "nan".
    is_plain = numbers.abs().is_between(1e-4, 1e15)
    texts = _respelt(numbers.cast(pl.String), ~is_plain, lambda text: str(float(text)))
    return texts if decimal == "." else texts.str.replace(".", decimal, literal=True)


def _respelt(texts: pl.Series, chosen: pl.Series, spell: Callable[[str], str]) -> pl.Series:
    """The texts, with `spell` applied once to each distinct one of the chosen. Polars would quote an empty result."""
    changes = {text: new or None for text in texts.filter(chosen).unique() if (new := spell(text)) != text or not new}
    return texts.replace(changes) if changes else texts


def _name_cell(text: str) -> str:
    return text if _NUMBER.fullmatch(text) else str(name_cell(text))


def _data_cell(text: str) -> str:
    shown = printable(text) if _CONTROL.search(text) else text
    return shown if _NUMBER.fullmatch(shown) else str(cell(shown))
