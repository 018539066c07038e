"""Reports the rows and columns that the parties of a vertical course use, and ids that differ only in form."""

import re
import unicodedata
from dataclasses import dataclass

from p2pfl.data.names import listed
from p2pfl.node.events import Event, Trouble

__all__ = [
    "CategoriesRare", "ColumnsRefused", "ColumnsSelected", "IdsDiffer", "IdsEncrypted", "RowsMatched", "plain_form",
]  # fmt: skip

_NAMED = 8  # columns in a line for the user
_LEADING_ZEROS = re.compile(r"(?<![\d.])0+(?=\d)")
_NO_FRACTION = re.compile(r"(?<=\d)\.0+$")
_SPACES = re.compile(r"\s+")


@dataclass(frozen=True, slots=True)
class IdsEncrypted(Event):
    """The progress of a party in one of the passes that match long lists of ids."""

    done: int
    total: int
    are_own: bool

    def __str__(self) -> str:
        return f"matching ids: encrypted {self.done} of {self.total} {'own' if self.are_own else 'received'} ids"


@dataclass(frozen=True, slots=True)
class RowsMatched(Event):
    """A party knows which of its rows are in all tables."""

    rows: int
    hosts: dict[int, tuple[int, int]]
    """For each other seat, how many rows it has, and how many are common. Only the party with the labels knows."""
    common: int
    """So many rows all parties have."""

    def __str__(self) -> str:
        if all(self.common == rows for rows in (self.rows, *(rows for rows, _ in self.hosts.values()))):
            return f"rows matched: all {self.rows}"
        each = ", ".join(f"{common} of {rows} of seat {seat}" for seat, (rows, common) in self.hosts.items())
        return f"rows matched: {self.common} of {self.rows} are in all tables{f' ({each})' if each else ''}"


@dataclass(frozen=True, slots=True)
class IdsDiffer(Trouble):
    """Rows do not match although their ids would be equal in a plain form."""

    rows: int

    def __str__(self) -> str:
        return (
            f"{self.rows} more rows match if ids are written alike; "
            "ids differ in leading zeros, capitals or spaces, so write them in one form"
        )


@dataclass(frozen=True, slots=True)
class ColumnsRefused(Trouble):
    """A column of this party would tell labels. Only this party is told which one."""

    reason: str

    def __str__(self) -> str:
        return f"this table cannot be used: {self.reason}"


@dataclass(frozen=True, slots=True)
class CategoriesRare(Event):
    """A passive party does without some of its categories. Only this party is told which ones."""

    features: tuple[str, ...]

    def __str__(self) -> str:
        return f'note: rare categories count as "other", as course.min_rows needs: {listed(self.features)}'


@dataclass(frozen=True, slots=True)
class ColumnsSelected(Event):
    """A party knows which of its columns `course.select` keeps."""

    columns: int
    dropped: tuple[str, ...]

    def __str__(self) -> str:
        more = f" and {len(self.dropped) - _NAMED} more" * (len(self.dropped) > _NAMED)
        without = f", without {', '.join(map(repr, self.dropped[:_NAMED]))}{more}" * bool(self.dropped)
        kept = self.columns - len(self.dropped)
        return f"course.select keeps {kept} of {self.columns} columns{without}"


def plain_form(name: str) -> str:
    """An id without capitals, spaces, leading zeros and a fraction of zero.

    >>> plain_form(" Patient 007"), plain_form("43.0")
    ('patient7', '43')
    """
    plain = _SPACES.sub("", unicodedata.normalize("NFKC", name)).casefold()
    return _NO_FRACTION.sub("", _LEADING_ZEROS.sub("", plain))
