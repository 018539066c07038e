"""The rows of one site as columns of float64 numbers or of categories, with missing cells kept."""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import msgspec
import numpy as np
from numpy.typing import NDArray

from p2pfl.data.changes import DataRecord
from p2pfl.data.doubts import OwnScale
from p2pfl.data.held_out import RowUnits
from p2pfl.data.input_columns import ExpressionInputs
from p2pfl.data.names import matches
from p2pfl.data.site_column import Counts, Numbers, SiteColumn
from p2pfl.errors import CourseError

__all__ = ["Counts", "Numbers", "SiteColumn", "SiteTable"]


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
    patients: RowUnits | None = field(default=None, kw_only=True)
    """The patient of each row, if data.group names them. They are held out whole, but only `persons` are counted."""
    inputs: ExpressionInputs | None = field(default=None, kw_only=True)
    """The columns that the course's expressions have read, for sites to compare; None in a course with noise."""
    whole: SiteTable | None = field(default=None, kw_only=True)
    """Of a subset without noise: all rows, in the columns whose values a site may name whatever the subset."""
    taken: Counts | None = field(default=None, kw_only=True)
    """The `origins`, unless the table has all rows."""
    stated: int = field(default=0, kw_only=True)
    """Of a subset in a course with noise: the `units` of the whole table, so that no refusal tells its size."""
    scales: Mapping[str, OwnScale] = field(default_factory=dict, kw_only=True)
    """Of the columns that this site compares with those of all sites. No subset or expression changes them."""

    def __len__(self) -> int:
        return len(next(iter(self.columns.values())).cells)

    @property
    def units(self) -> int:
        """The number of persons, or of rows if the table names no persons."""
        return self.stated or (len(self) if self.persons is None else len(np.unique(self.persons)))

    @property
    def origins(self) -> Counts:
        """The place of each row in the table as it was read, from 0."""
        return np.arange(len(self)) if self.taken is None else self.taken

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
        timeline = self.timeline and self.timeline.take(rows)
        taken = replace(self, columns=columns, persons=persons, timeline=timeline, taken=self.origins[rows], stated=0)
        return replace(taken, patients=self.patients and self.patients.take(rows))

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
