"""The rows of one site as columns of float64 numbers or of categories, with missing cells kept."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import msgspec
import numpy as np
from numpy.typing import NDArray

from p2pfl.data.changes import DataRecord
from p2pfl.data.held_out import RowUnits
from p2pfl.data.names import matches, places_of
from p2pfl.errors import CourseError

__all__ = ["Counts", "Numbers", "SiteColumn", "SiteTable"]

Numbers = NDArray[np.float64]
Counts = NDArray[np.int64]


@dataclass(frozen=True, slots=True, eq=False)
class SiteColumn:
    """The cells of one column."""

    cells: Numbers
    """The numbers, or the places of categories in `values`. NaN: missing."""
    values: tuple[str, ...] | None = None
    """The names of the categories; None for a column of numbers."""
    listed: tuple[str, ...] = ()
    """The categories that the course lists, which are no secret."""
    date: bool = False
    """Whether the numbers are days since 1970."""

    def as_categories(self) -> SiteColumn:
        """The same cells as categories, with one for each different number."""
        if self.values is not None:
            return self
        known = ~np.isnan(self.cells)
        numbers, places = np.unique(self.cells[known], return_inverse=True)
        cells = self.cells.copy()
        cells[known] = places
        if self.date:
            return SiteColumn(cells, tuple(str(np.datetime64(int(day // 1), "D")) for day in numbers))
        return SiteColumn(cells, tuple(repr(number + 0.0).removesuffix(".0") for number in numbers.tolist()))

    def places(self, names: Sequence[str]) -> Counts:
        """The place of each cell among these categories. Other values come after them, and missing cells last."""
        column = self.as_categories()
        found = [place if place >= 0 else len(names) for place in places_of(column.values or (), names)]
        codes = np.nan_to_num(column.cells, nan=len(found)).astype(np.int64)
        return np.array([*found, len(names) + 1], np.int64)[codes]


@dataclass(frozen=True, slots=True, eq=False)
class SiteTable:
    """The columns of a site by name. All have one cell for each row."""

    columns: Mapping[str, SiteColumn]
    name: str = ""
    """The name of the site, if the data tell it."""
    place: int = 0
    """While the site answers: its place among the sites, by seat, from 0."""
    min_rows: int = 0
    """While the site answers: the limit of its policy."""
    strict: bool = False
    """While the site answers: whether its policy forbids totals with fewer rows than that, even for whoever adds."""
    persons: NDArray[np.uint64] | None = None
    """With data.person: a key for the person of each row, which follows from the id alone. No method reads the ids."""
    record: DataRecord = field(default_factory=DataRecord, kw_only=True)
    """The reader's changes to the file that these rows come from. No method reads them."""
    notes: tuple[str, ...] = field(default=(), kw_only=True)
    """The reader's guesses and warnings, for the user of this host."""
    timeline: RowUnits | None = None
    """The time of each row, if the latest are held out."""

    def __len__(self) -> int:
        return len(next(iter(self.columns.values())).cells)

    @property
    def units(self) -> int:
        """The number of persons, or of rows if the table names no persons."""
        return len(self) if self.persons is None else len(np.unique(self.persons))

    def numbers(self, name: str) -> Numbers:
        """The numbers of a column in any spelling of its name; NaN if missing. Raises CourseError if it has none."""
        own = matches([name], self.columns)
        if name not in own or self.columns[own[name]].values is not None:
            raise CourseError(f"the table has no column of numbers called {name!r}; name another one")
        return self.columns[own[name]].cells

    def take(self, rows: Counts | NDArray[np.bool_]) -> SiteTable:
        """The table with only these rows."""
        columns = {name: replace(each, cells=each.cells[rows]) for name, each in self.columns.items()}
        persons = None if self.persons is None else self.persons[rows]
        return replace(self, columns=columns, persons=persons, timeline=self.timeline and self.timeline.take(rows))

    def digest(self) -> str:
        """A hash of all cells."""
        hashed = hashlib.sha256()
        for name, column in self.columns.items():
            hashed.update(msgspec.msgpack.encode((name, column.values, len(column.cells))))
            hashed.update(np.nan_to_num(column.cells, nan=np.inf).astype("<f8").tobytes())
        if self.persons is not None:
            hashed.update(self.persons.astype("<u8").tobytes())
        if self.timeline is not None:
            hashed.update(self.timeline.keys.astype("<f8").tobytes())
        return hashed.hexdigest()
