"""Descriptions of how each column of a table was read, for `p2pfl data show` and for the start of a run."""

import unicodedata
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pfl.data.doubts import OwnScale
from p2pfl.data.names import is_number
from p2pfl.data.scaling import LARGE

__all__ = ["ColumnRead", "alike_notes", "reading_notes", "summary"]

_KINDS = {
    "number": "numbers", "date": "dates", "categories": "categories", "group": "group", "person": "of persons",
    "dropped": "dropped",
}  # fmt: skip
_ONE = {"numbers": "number", "dates": "date", "categories": "category"}
_NAMED = 3  # pairs of similar names that are reported


@dataclass(frozen=True, slots=True)
class ColumnRead:
    """The way in which one column of a table was read."""

    name: str
    kind: str
    """`number`, `categories`, `label`, `group`, `person`, `text`, `user`, `item`, `rating` or `dropped`."""
    values: tuple[str, ...] = ()
    """The categories or classes, in order; for numbers, the minimum and the maximum."""
    missing: int = 0
    """Cells without a value."""
    size: float = 0.0
    """For numbers: their root mean square."""
    rows: tuple[int, ...] = field(default=(), compare=False)
    """For categories: the number of rows with each, or of persons if the table names them."""
    date: bool = False
    """For numbers: whether the cells are dates, which are read as days since 1970."""
    codebook: str = ""
    """For a label whose codes count as a quantity: a hash of its value labels."""
    scale: OwnScale | None = field(default=None, compare=False)
    """For numbers that this site compares with those of all sites."""

    def describe(self, most: int = 8) -> str:
        """Describes the column's content, with up to `most` of its values.

        >>> ColumnRead("sex", "categories", ("f", "m")).describe(), ColumnRead("age", "number", ("18", "90")).describe()
        ('f, m', '18 to 90')
        """
        if self.kind == "number" or not self.values:
            return " to ".join(self.values)
        more = len(self.values) - most
        return ", ".join(self.values[:most]) + (f" and {more} more" if more > 0 else "")


def alike_notes(column: ColumnRead, place: str = "") -> list[str]:
    """Notes on names in a column that differ only in capitals, width or a full stop, and may mean the same.

    >>> alike_notes(ColumnRead("town", "categories", ("BERN", "Basel", "Bern")))
    ["column 'town' has both 'BERN' and 'Bern'; write them alike if they mean the same"]
    """
    if column.kind not in ("categories", "label"):
        return []
    place = place or f"column {column.name!r}"
    seen: dict[str, str] = {}
    notes = []
    for value in column.values:
        first = seen.setdefault(_folded(value), value)
        if first != value:
            notes.append(f"{place} has both {first!r} and {value!r}; write them alike if they mean the same")
    odd = [value for value in column.values if not is_number(value)]
    if column.kind == "label" and 2 * len(odd) < len(column.values) and odd:
        notes.append(f"label {column.name!r} has the class {odd[0]!r} among numbers; correct it if it is a mistake")
    return notes[:_NAMED]


def _folded(name: str) -> str:
    return " ".join(unicodedata.normalize("NFKC", name).casefold().rstrip(".").split())


def summary(columns: Sequence[ColumnRead]) -> list[str]:
    """The number of columns of each kind, in one line; nothing for data that are not a table."""
    if not columns:
        return []
    kinds = Counter("date" if column.date else column.kind for column in columns)
    words = {kind: _ONE.get(word, word) if kinds[kind] == 1 else word for kind, word in _KINDS.items()}
    counted = [f"{kinds[kind]} {word}" for kind, word in words.items() if kind in kinds]
    labels = [
        f"label {column.name!r} ({column.describe(4) or 'a number'})" for column in columns if column.kind == "label"
    ]
    gaps = sum(column.missing for column in columns)
    missing = [f"{gaps} missing cells"] if gaps else []
    return [f"columns of the table: {', '.join([*counted, *labels, *missing])}; `p2pfl data show` lists them"]


def reading_notes(
    columns: Sequence[ColumnRead], notes: Sequence[str], *, standardised: bool, why_not: str = ""
) -> list[str]:
    """Notes on how a table was read, for a person to check, one in each line.

    `why_not`: why features that are far from 1 are not standardised, unless the user chose that.
    """
    told = [f"how the {'table was' if columns else 'data were'} read: {'; '.join(notes)}"] if notes else []
    numbers = [column for column in columns if column.kind == "number"]
    largest = max(numbers, key=lambda column: column.size, default=None)
    if largest is not None and largest.size > LARGE and not standardised:
        mend = f"{why_not}; give public statistics in data.ranges" if why_not else "set data.standardise to true"
        told.append(
            f"column {largest.name!r} is {largest.describe()}, and most models learn badly from numbers far from 1; "
            f"{mend}"
        )
    return told
