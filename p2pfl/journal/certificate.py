"""Certificates of rounds: the contributed updates with their hashes, and the hash of the aggregate."""

import hashlib
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from p2pfl.errors import JournalError

__all__ = ["Certificate", "Contribution"]

_OPTIONAL = ("state", "voters", "seats", "witnesses", "indexes")


@dataclass(frozen=True, slots=True)
class Contribution:
    """One update in the aggregate of a round."""

    seat: int
    peer: str
    update_hash: str
    weight: float

    def __post_init__(self) -> None:
        # 5 and 5.0 have different bytes, which would change the signature
        object.__setattr__(self, "weight", float(self.weight))


@dataclass(frozen=True, slots=True)
class Certificate:
    """The record of a committed round.

    `round` counts from 0. `term` is the server's term: 1 if it never changes.
    """

    run: str
    round: int
    term: int
    aggregate_hash: str
    contributions: tuple[Contribution, ...]  # ordered by seat
    signatures: dict[str, str] = field(default_factory=dict)  # peer id -> signature of `statement`
    state: str = ""  # with an elected leader: the hash of the server's whole state after the round
    voters: dict[str, int] = field(default_factory=dict)  # in an open course: the ids and seats that vote next
    seats: dict[str, int] = field(default_factory=dict)  # the seats that leaders have given so far, by id
    witnesses: dict[str, str] = field(default_factory=dict)  # after a masked sum; see consensus/witnesses.py
    indexes: str = ""  # in a group; see peer_protocol/member/index_table.py

    @property
    def statement(self) -> bytes:
        """The signed bytes: canonical JSON of everything except the signatures."""
        return b"p2pfl round v1\0" + msgspec.json.encode(replace(self, signatures={}).plain(), order="sorted")

    @property
    def digest(self) -> str:
        """A hash of the statement. It is equal for equal rounds, whatever their signatures."""
        return hashlib.blake2b(self.statement, digest_size=16, person=b"p2pfl-round").hexdigest()

    def signed(self, peer: str, signature: str) -> Certificate:
        """The same certificate with one more signature."""
        return replace(self, signatures={**self.signatures, peer: signature})

    def plain(self) -> dict[str, Any]:
        """Convert the certificate to JSON values. Optional fields are left out if empty, and it is signed so."""
        found: dict[str, Any] = msgspec.to_builtins(self)
        return {name: value for name, value in found.items() if value or name not in _OPTIONAL}

    @classmethod
    def of(cls, plain: object) -> Certificate:
        """Convert JSON values to a certificate. Raises JournalError if they are invalid. See `plain`."""
        try:
            return msgspec.convert(plain, cls, strict=True)
        except msgspec.ValidationError as error:
            raise JournalError(f"the certificate is invalid: {error}") from error
