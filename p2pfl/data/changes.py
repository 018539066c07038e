"""The record of what is changed in a table before a model or a method sees it. Nothing here needs torch."""

from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Literal

from p2pfl.data.column_rule import ColumnRule
from p2pfl.data.names import listed

__all__ = ["ChangeKind", "DataChange", "DataRecord", "Spelling", "as_other", "is_mostly_other", "outside_subset"]

ChangeKind = Literal["rows_dropped", "column_dropped", "levels_merged", "read_as_missing", "filled", "rounded"]
Spelling = tuple[str, ColumnRule]
"""The name of a column in its file, and the reading that all its cells have shown."""

_FEW = 50  # rows; in smaller tables, most values are rare
_WORDS: dict[ChangeKind, tuple[str, str]] = {
    "rows_dropped": ("row", "left out"),
    "levels_merged": ("row", "recoded"),
    "read_as_missing": ("cell", "read as missing"),
    "filled": ("cell", "filled"),
    "rounded": ("value", "rounded"),
}


@dataclass(frozen=True, slots=True)
class DataChange:
    """One change to the data. `str` gives its sentence, and msgspec or `dataclasses.asdict` its JSON.

    >>> print(DataChange("rows_dropped", "age", 3, "the cell is missing", "data.missing"))
    column 'age': 3 rows are left out, as the cell is missing; data.missing changes that
    >>> print(DataChange("column_dropped", "id", None, "it is an id", "data.drop"))
    column 'id' is left out, as it is an id; data.drop changes that
    """

    kind: ChangeKind
    column: str | None
    """None if the change belongs to no single column. A column may have an empty name."""
    count: int | None
    """The rows that are affected, each in one record of `rows_dropped` at most. None: hidden, or a whole column."""
    reason: str
    """A clause that follows "as"."""
    setting: str = ""
    """The setting that changes it; empty if only another file does."""

    def __str__(self) -> str:
        return self.sentence([] if self.column is None else [self.column])

    def sentence(self, columns: Sequence[str]) -> str:
        """The sentence for this change, if it is spread over these columns."""
        where = f"column{'s' * (len(columns) > 1)} {listed(columns)}"
        if self.kind == "column_dropped":
            what = f"{where} {'are' if len(columns) > 1 else 'is'} left out"
        else:
            unit, done = _WORDS[self.kind]
            many = "some" if self.count is None else f"{self.count:,}"
            what = f"1 {unit} is {done}" if self.count == 1 else f"{many} {unit}s are {done}"
            what = f"{where}: {what}" if columns else what
        return f"{what}, as {self.reason}" + f"; {self.setting} changes that" * bool(self.setting)


def as_other(column: str, rows: int) -> DataChange:
    """The record of values without a feature. They may be rare, and a report is shown to others, so it names none."""
    reason = 'a value that the course does not know counts as "other"'
    return DataChange("levels_merged", column, rows, reason, "data.categories")


def outside_subset(rows: int) -> DataChange:
    """The record of the rows that data.where leaves out."""
    return DataChange("rows_dropped", None, rows, "the course takes a subset", "data.where")


def is_mostly_other(counts: Sequence[int], rows: int) -> bool:
    """Whether a column of so many rows loses most of what it says, if values with these counts become one."""
    return len(counts) > 1 and sum(counts) > max(rows / 2, _FEW)


@dataclass(frozen=True, slots=True, eq=False)
class DataRecord:
    """The changes to one table, as it was read. It has exact counts, so it never leaves the host that read it."""

    rows_read: int = 0
    """0 if the data are no table."""
    changes: tuple[DataChange, ...] = ()
    spellings: tuple[Spelling, ...] = ()

    @classmethod
    def total(cls, records: Iterable[DataRecord]) -> DataRecord:
        """The record of several tables. Seats that share one table have the same object, which counts once."""
        tables, counts = dict.fromkeys(records), dict[DataChange, int | None]()
        for change in (change for table in tables for change in table.changes):
            before = counts.get(key := replace(change, count=None), 0)
            counts[key] = None if before is None or change.count is None else before + change.count
        changes = tuple(replace(change, count=count) for change, count in counts.items())
        spellings = dict.fromkeys(each for table in tables for each in table.spellings)
        return cls(sum(table.rows_read for table in tables), changes, tuple(spellings))

    @property
    def rows_used(self) -> int:
        """The rows that are left for training and testing."""
        return self.rows_read - sum(each.count or 0 for each in self.changes if each.kind == "rows_dropped")

    def plus(self, changes: Iterable[DataChange]) -> DataRecord:
        """The record with further changes, except those that affect nothing."""
        return replace(self, changes=(*self.changes, *(each for each in changes if each.count != 0)))

    def lines(self) -> list[str]:
        """The changes as sentences. Those that differ only in their column share one."""
        groups: dict[DataChange, list[DataChange]] = {}
        for change in self.changes:
            groups.setdefault(replace(change, column=None, count=None), []).append(change)
        return [
            replace(change, count=sum(each.count or 0 for each in group) or None).sentence(
                [each.column for each in group if each.column is not None]
            )
            for change, group in groups.items()
        ]

    def entries(self) -> dict[str, object]:
        """The entries of report.json; none if the data are no table."""
        changes = [asdict(each) for each in self.changes]
        found = {"rows_read": self.rows_read, "rows_used": self.rows_used, "data_changes": changes}
        return found if self.rows_read else {}
