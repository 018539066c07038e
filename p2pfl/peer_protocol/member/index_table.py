"""The indexes of a run's hosts in its certificates, and the rule that gives them out. There is no I/O here."""

import hashlib
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from p2pfl.errors import ImpossibleValue
from p2pfl.node.naming import short_address

__all__ = ["MOST_INDEXES", "IndexClaim", "IndexTable", "marks_of"]

MOST_INDEXES = 256
_MARK_BYTES = 5
_ID_CHARACTERS = 16  # each round's certificate has the whole table
_ROW = re.compile(r"(?P<address>\w{0,10})(?P<sign>[:?])(?P<holder>\S{0,16})")


def marks_of(addresses: Iterable[str]) -> tuple[str, ...]:
    """A short hash of each different address."""
    encoded = (each.encode(errors="replace") for each in dict.fromkeys(map(short_address, addresses)))
    return tuple(hashlib.blake2b(each, digest_size=_MARK_BYTES).hexdigest() for each in encoded)


@dataclass(frozen=True, slots=True)
class IndexClaim:
    """All that a host's command and folder say about its index. Addresses are given by `marks_of`."""

    address: str
    """Empty if the host knows none."""
    listed: tuple[str, ...]
    gone: tuple[str, ...] = ()
    held: int | None = None
    """The index that it has had before."""

    def __post_init__(self) -> None:
        marks = (*filter(None, [self.address]), *self.listed, *self.gone)
        are_marks = all(len(each) == 2 * _MARK_BYTES and each.isalnum() for each in marks)
        if not are_marks or max(len(self.listed), len(self.gone)) > MOST_INDEXES:
            raise ImpossibleValue("a claim to an index has too many addresses, or one that is no hash")
        if not 0 <= (self.held or 0) < MOST_INDEXES:
            raise ImpossibleValue("a host claims an index that no run has")

    @property
    def position(self) -> int | None:
        """The host's place in its own list."""
        return self.listed.index(self.address) if self.address in self.listed else None


class _IndexRow(NamedTuple):
    address: str = ""
    holder: str = ""
    """The start of an id; empty until the host has come."""
    is_listed: bool = True
    """Otherwise it means nothing that a list lacks the address."""

    def __str__(self) -> str:
        return f"{self.address}{':' if self.is_listed else '?'}{self.holder}"


@dataclass(frozen=True, slots=True)
class IndexTable:
    """Has a row for each index, and never loses one."""

    rows: tuple[_IndexRow, ...] = ()

    @classmethod
    def parse(cls, text: str) -> IndexTable:
        """The inverse of `str`."""
        rows = islice(_ROW.finditer(text), MOST_INDEXES)
        return cls(tuple(_IndexRow(row["address"], row["holder"], row["sign"] == ":") for row in rows))

    def __str__(self) -> str:
        return " ".join(map(str, self.rows))

    def __len__(self) -> int:
        return len(self.rows)

    def index_of(self, peer_id: str) -> int | None:
        return next((index for index, row in enumerate(self.rows) if row.holder == peer_id[:_ID_CHARACTERS]), None)

    def with_holder(self, index: int, peer_id: str) -> IndexTable:
        """The table in which this host has an index, whoever had that before."""
        rows = list(self.rows)
        rows[index] = rows[index]._replace(holder=peer_id[:_ID_CHARACTERS])
        return IndexTable(tuple(rows))

    def granting(self, peer_id: str, claim: IndexClaim, linked: Iterable[str]) -> IndexTable:
        """The table with this host; the same one if it can have no index now. Nobody replaces the `linked` ids."""
        table = self
        index = self.index_of(peer_id)
        if index is None:
            table = self._with_listed(claim)
            index = table._index_for(claim, {each[:_ID_CHARACTERS] for each in linked})
        if index is None or index >= MOST_INDEXES:
            return self
        rows = [*table.rows, *[_IndexRow(is_listed=False)] * (index + 1 - len(table))]
        row = rows[index]
        if claim.position is not None or not row.is_listed or row.address in claim.gone:
            row = _IndexRow(claim.address, is_listed=claim.position is not None)
        rows[index] = row._replace(holder=peer_id[:_ID_CHARACTERS])
        return IndexTable(tuple(rows))._with_listed(claim)

    def _with_listed(self, claim: IndexClaim) -> IndexTable:
        """The first list gives the rows. One that only appends addresses adds rows, unless a host is gone."""
        known = {row.address for row in self.rows}
        if claim.position is None or known.intersection(claim.gone) or known != set(claim.listed[: len(self)]):
            return self
        added = (each for each in claim.listed[len(self) :] if not (self.rows and each in claim.gone))
        return IndexTable((*self.rows, *map(_IndexRow, added)))

    def _index_for(self, claim: IndexClaim, linked: Collection[str]) -> int | None:
        if claim.held is not None:
            return None if claim.held < len(self) and self.rows[claim.held].holder else claim.held
        if vacant := self._vacant(claim, linked):
            return vacant[0]
        if claim.position is not None:
            return None if any(row.address == claim.address for row in self.rows) else len(self)
        may_be_listed = any(row.is_listed and not row.holder for row in self.rows) or (claim.listed and not self.rows)
        return None if may_be_listed else len(self)

    def _vacant(self, claim: IndexClaim, linked: Collection[str]) -> list[int]:
        """The indexes that a new host may take, the best first."""
        absent = {index: row for index, row in enumerate(self.rows) if row.holder not in linked}
        at_address = [index for index, row in absent.items() if claim.address and row.address == claim.address]
        gone = [index for index, row in absent.items() if row.address in claim.gone]
        if (position := claim.position) is None:
            return [*at_address, *gone]
        unlisted = [index for index, row in absent.items() if row.address not in claim.listed]
        in_place = [position] if position in unlisted and len(claim.listed) == len(self) else []
        lists_all = all(row.address in claim.listed for row in self.rows if row.is_listed and row.holder in linked)
        dropped = [index for index in unlisted if lists_all and absent[index].is_listed and absent[index].holder]
        return [*at_address, *in_place, *sorted([*gone, *dropped])]
