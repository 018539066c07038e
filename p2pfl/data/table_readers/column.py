"""The cells of one column of a file, and their conversion, with errors that name the line."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import numpy.typing as npt
import polars as pl

from p2pfl.data.changes import DataChange
from p2pfl.data.names import in_order, listed
from p2pfl.data.site_column import SiteColumn
from p2pfl.data.table_readers.dates import Dates
from p2pfl.data.table_readers.declared import GUESSED, Declared, places_of_cells
from p2pfl.data.table_readers.numerals import Numerals
from p2pfl.data.table_readers.warnings import number_notes
from p2pfl.errors import ConfigError

__all__ = ["Column", "is_of_names", "is_total"]

_MENDS = "fill the cell, or set data.missing to drop or fill"
_FEW = 10  # this many values raise no doubt, however few rows there are
_TOTALS = (
    "total",
    "totals",
    "grand total",
    "sum",
    "average",
    "mean",
    "summe",
    "gesamt",
    "mittelwert",
    "somme",
    "totale",
)
_GREATEST = 3.4028234663852886e38  # of float32


@dataclass(frozen=True, slots=True, eq=False)
class Column:
    """The cells of one column, with their lines in the file for error messages."""

    path: Path
    name: str
    cells: pl.Series  # text; None where missing
    lines: npt.NDArray[np.int64]  # line number of each cell
    numerals: Numerals | None  # set if most cells are numbers
    raw: pl.Series  # as in the file
    dates: Dates | None = None  # set if most cells are dates
    declared: Declared = GUESSED
    is_cellwise: bool = False  # whether it is read for a course with noise, which no cell may stop
    notes: tuple[str, ...] = ()

    def filter(self, kept: pl.Series) -> Column:
        """The column with only some of its rows."""
        numerals = None if self.numerals is None else self.numerals.filter(kept)
        dates = None if self.dates is None else self.dates.filter(kept)
        cells, lines, raw = self.cells.filter(kept), self.lines[kept.to_numpy()], self.raw.filter(kept)
        return replace(self, cells=cells, lines=lines, numerals=numerals, raw=raw, dates=dates)

    def error(self, row: int, problem: str, mend: str, kind: type[ConfigError] = ConfigError) -> ConfigError:
        return kind(f"{self.path}, line {self.lines[row]}, column {self.name!r} {problem}", remedy=mend)

    def require(self) -> None:
        if self.cells.has_nulls():
            row = int(self.cells.is_null().arg_true()[0])
            if text := str(self.raw[row] or "").strip():
                mend = f"{_MENDS}, or list in data.missing_values the texts that count as missing"
                raise self.error(row, f"is {text!r}, which counts as missing", mend)
            raise self.error(row, "is empty", _MENDS)

    def numbers(self) -> npt.NDArray[np.float64] | None:
        """The cells as finite numbers, with NaN for missing ones; None if most are neither numbers nor dates."""
        if self.numerals is None:
            return None if self.dates is None else self._days(self.dates)
        if (row := self.numerals.unclear) is not None:
            mend = "set data.decimal to '.' or ',', the mark that comes before the decimals"
            raise self.error(row, f"is {self.cells[row]!r}, which may have decimals or thousands", mend)
        values, row = self.numerals.values()
        if row is not None:
            mend = "correct the line, or list the text in data.missing_values, or all values in data.categories"
            raise self.error(row, f"is {self.cells[row]!r}, which is not a number", mend)
        within = len(values) and values.min() >= -_GREATEST and values.max() <= _GREATEST  # false with a NaN, too
        if not within and (huge := np.abs(values) > _GREATEST).any():
            row = int(np.flatnonzero(huge)[0])
            raise self.error(row, f"is {self.cells[row]}", "give a finite number or leave the cell empty")
        return values

    def _days(self, dates: Dates) -> npt.NDArray[np.float64]:
        if (row := dates.unclear) is not None:
            mend = f"set data.dates to {' or '.join(map(repr, dates.readings))}"
            raise self.error(row, f"is {self.cells[row]!r}, whose day and month cannot be told apart", mend)
        values, row = dates.values()
        if row is not None:
            mend = "correct the line, or list the text in data.missing_values if it means a missing value"
            raise self.error(row, f"is {self.cells[row]!r}, which is not a date like the others", mend)
        return values

    def codes(self, names: Sequence[str], setting: str = "") -> npt.NDArray[np.int64]:
        """The place of each cell in `names`, whatever its letter case; -1 if it is missing.

        Another value raises ConfigError if the `setting` that lists the names is given, and otherwise gets -1, too.
        """
        cells = self.cells.unique().drop_nulls().to_list()
        known = dict(zip(cells, places_of_cells(cells, names), strict=True))
        if setting and -1 in known.values():
            row = int(self.cells.is_in([cell for cell, place in known.items() if place < 0]).arg_true()[0])
            problem = f"is {self.cells[row]!r}, which {setting} does not list"
            raise self.error(row, problem, "add it there, or correct the cell")
        found = self.cells.replace_strict(list(known), list(known.values()), default=-1, return_dtype=pl.Int64)
        return found.fill_null(-1).to_numpy(writable=True)

    def seen(self) -> tuple[str, ...]:
        """The values that occur, sorted as numbers if all are numbers, otherwise as text."""
        return tuple(in_order(self.declared.names_of(self.cells.unique().drop_nulls().to_list())))

    def refuse_total(self) -> None:
        """Raise ConfigError if the last cell marks a row of totals."""
        if not self.is_cellwise and is_total(self.cells):
            mend = "remove the line, or list the values of the column in data.categories"
            raise self.error(len(self.cells) - 1, f"is {self.cells[-1]!r}, which looks like a total", mend)

    def site_column(self, listed: Sequence[str] = ()) -> SiteColumn:
        """The cells as numbers, or else as categories. `listed`: those that the course lists."""
        if (numbers := self.numbers()) is not None:
            unit = "" if self.numerals is None else self.numerals.unit
            return self.declared.applied_to(SiteColumn(numbers, date=self.dates is not None, unit=unit))
        values = self.declared.in_order(self.seen())
        if not values and not listed:  # an empty column takes the kind of the other sites
            return SiteColumn(np.full(len(self.cells), np.nan))
        codes = self.codes(values)
        return self.declared.applied_to(SiteColumn(np.where(codes < 0, np.nan, codes), values, tuple(listed)))

    def missing_texts(self) -> DataChange:
        """The record of the cells that have a text, but count as missing."""
        count, spellings = 0, list[str]()
        if self.cells.has_nulls():
            texts = self.raw.filter(self.cells.is_null()).drop_nulls().cast(pl.String).str.strip_chars()
            texts = texts.filter(texts != "")
            count, spellings = len(texts), texts.unique().sort().to_list()
        reason = f"the text is {listed(spellings)}"
        return DataChange("read_as_missing", self.name, count, reason, "data.missing_values")

    def warnings(self, values: npt.NDArray[np.float64], real: Collection[str] = ()) -> tuple[str, ...]:
        """Notes on numbers and dates that may not mean what they are read as. `values`: those that are not missing."""
        if self.dates is not None:
            return tuple(self.dates.notes(self.name))
        if self.numerals is None or not len(values):
            return ()
        unit = f"column {self.name!r} is read without its unit, {self.numerals.unit!r}; all hosts must have the same"
        return (*number_notes(self.name, self.cells, values, real), *[unit] * bool(self.numerals.unit))

    def other_notes(self, codes: npt.NDArray[np.int64]) -> tuple[str, ...]:
        """A note on the values that `codes` has found no place for."""
        other = self.cells.filter(pl.Series(codes < 0)).drop_nulls().unique(maintain_order=True).to_list()
        return (f"column {self.name!r} has {listed(other)}, which counts as other",) if other else ()


def is_total(cells: pl.Series) -> bool:
    """Whether the last cell of a column of texts marks a row of totals."""
    last = str(cells[-1] or "") if len(cells) else ""
    return last.strip(" :").casefold() in _TOTALS and int((cells == last).sum()) == 1


def is_of_names(values: int, rows: int) -> bool:
    """Whether a column has nearly as many values as rows, like names, ids and dates."""
    return values >= _FEW and 2 * values > rows
