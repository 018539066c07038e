"""The record of what is changed in a table before a model or a method sees it. Nothing here needs torch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

__all__ = ["ChangeKind", "DataChange"]

ChangeKind = Literal["rows_dropped", "column_dropped", "levels_merged", "read_as_missing", "filled", "rounded"]

_WORDS: dict[ChangeKind, tuple[str, str]] = {
    "rows_dropped": ("row", "left out"),
    "levels_merged": ("row", "merged into one level"),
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
        if self.kind == "column_dropped":
            what = f"column {self.column!r} is left out"
        else:
            unit, done = _WORDS[self.kind]
            many = "some" if self.count is None else f"{self.count:,}"
            what = f"1 {unit} is {done}" if self.count == 1 else f"{many} {unit}s are {done}"
            what = what if self.column is None else f"column {self.column!r}: {what}"
        return f"{what}, as {self.reason}" + f"; {self.setting} changes that" * bool(self.setting)
