"""Records about nodes, signed by the nodes themselves, and seat grants, signed by the hub."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import msgspec

from p2pfl.errors import ImpossibleValue
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals

if TYPE_CHECKING:
    from p2pfl.crypto.signing import Signer  # which loads nacl: only nodes that sign need it

__all__ = ["MAX_ADDRESSES", "MAX_CHARACTERS", "MAX_RECORDS", "Grant", "Member", "Roster", "Verify"]

MAX_RECORDS = 25  # per message; with the largest records, this still fits a message head
MAX_ADDRESSES = 16
MAX_CHARACTERS = 200  # per name, id, address or signature
_MAX_VERSION = 1 << 62

Verify = Callable[[str, bytes, str], bool]
"""Whether (the peer with this id, signed this statement, with this signature); see Signer.verifies."""


@dataclass(frozen=True)
class Grant:
    """A hub's signed statement that a node has a seat in a run. The member record around it names all three."""

    registrar: str
    """The id of the node that gave the seat and signed the grant."""
    number: int
    """If there are two grants for one seat, the higher number counts."""
    signature: str = ""

    @classmethod
    def signed(cls, signer: Signer, number: int, *, run: str, seat: int, holder: str) -> Grant:
        """Create a grant signed by `signer`."""
        bare = cls(signer.peer_id, number)
        return replace(bare, signature=signer.sign(bare._content(run, seat, holder)))

    def gives(self, run: str, seat: int | None, holder: str, verify: Verify) -> bool:
        """Whether the hub gave this seat of this run to this node."""
        return seat is not None and verify(self.registrar, self._content(run, seat, holder), self.signature)

    def _content(self, run: str, seat: int, holder: str) -> bytes:
        return b"p2pfl seat v1\0" + msgspec.json.encode([run, seat, holder, self.registrar, self.number])


@dataclass(frozen=True)
class Member:
    """A node's record of itself. Without addresses, it only dials out."""

    id: str
    name: str = ""
    addresses: tuple[str, ...] = ()
    seat: int | None = None
    version: int = 0
    run: str = ""
    """The run that the node takes part in, and that its seat belongs to. Empty: any run."""
    grant: Grant | None = None
    """Proves the seat if the run has a hub that signs. None: the node claims its seat itself."""
    signature: str = ""
    """The node's signature of all other fields. Empty only where ids prove nothing, as between nodes of one process."""

    def signed(self, signer: Signer) -> Member:
        """The same record with the node's signature."""
        return replace(self, signature=signer.sign(self._content))

    def is_genuine(self, verify: Verify) -> bool:
        """Whether the record is signed by its node, and its grant by the hub."""
        if not verify(self.id, self._content, self.signature):
            return False
        return self.grant is None or self.grant.gives(self.run, self.seat, self.id, verify)

    @property
    def _content(self) -> bytes:
        grant = None if self.grant is None else [self.grant.registrar, self.grant.number, self.grant.signature]
        said = [self.id, self.name, self.addresses, self.seat, self.version, self.run, grant]
        return b"p2pfl member v1\0" + msgspec.json.encode(said)


class Roster(Message, reveals=Reveals.NODE):
    """Records that are new to the sender. Raises ValueError if they are too many or too large."""

    members: list[Member]
    near: list[str] = field(default_factory=list)
    """Ids of nodes on the sender's host. Only receivers on the same host use this."""
    is_informed: bool = False
    """Whether the sender gets the records of third nodes from other peers; see informants.py."""
    table: str = ""
    """The hash of the sender's table, for a receiver that is informed."""

    def __post_init__(self) -> None:
        if len(self.members) > MAX_RECORDS:
            raise ImpossibleValue(f"a roster has {len(self.members)} members, over the limit of {MAX_RECORDS}")
        if not {member.id for member in self.members}.issuperset(self.near):
            raise ImpossibleValue("a roster names near nodes without their records")
        if len(self.table) > MAX_CHARACTERS:
            raise ImpossibleValue("the hash of a table is too long")
        for member in self.members:
            _check(member)


def _check(member: Member) -> None:
    grant = member.grant or Grant("", 0)
    where = (member.id, member.run, member.signature, grant.registrar, grant.signature, *member.addresses)
    if len(member.addresses) > MAX_ADDRESSES or max(map(len, (member.name, *where))) > MAX_CHARACTERS:
        raise ImpossibleValue("a member's id, name, run, addresses or signatures are too long")
    text = "".join(where)
    if not (member.name.isprintable() and text.isprintable() and text.isascii()):
        raise ImpossibleValue(
            "a member's id, name, run, addresses or signatures have unprintable or non-ASCII characters"
        )
    if not (0 <= member.version < _MAX_VERSION and 0 <= grant.number < _MAX_VERSION):
        raise ImpossibleValue("a member's version or grant number is out of range")
