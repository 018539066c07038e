"""Chooses the few peers from which a node wants the records of third nodes.

Among n nodes that all link to each other, each record would cross each link, which makes n³ records in all. So such a
node swaps records with only a few peers, its informants. The others send their own record, and a hash of their table
when that has changed. A peer whose table differs becomes an informant, so no informant can hide a record.

This is the lazy push of J. Leitão, J. Pereira, L. Rodrigues: "Epidemic Broadcast Trees", 2007,
https://doi.org/10.1109/SRDS.2007.27, with one hash in place of the ids of messages.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from p2pfl.node.membership import Membership
    from p2pfl.node.peer import Peer

__all__ = ["INFORMANTS", "Informants", "table_hash"]

INFORMANTS = 8
"""A node with no more peers than this gets all records from each."""


def table_hash(members: Membership, *, with_near: bool) -> str:
    """A short name for the records that a node passes on. `with_near`: for a peer on the same host."""
    records = filter(None, map(members.get, sorted(members.greeting())))
    listed = [(each.id, each.version, with_near and members.is_near(each.id)) for each in records]
    return hashlib.blake2b(msgspec.json.encode(listed), digest_size=16).hexdigest()


class Informants:
    """The linked peers of one node, as informants and others."""

    def __init__(self, peers: Iterable[Peer]) -> None:
        self._chosen: dict[Peer, None] = {}  # the oldest first
        self._others: dict[Peer, None] = {}
        self._hashes: dict[Peer, str] = {}  # of the others' tables, until they are compared; the oldest first
        for peer in peers:
            self.add(peer)

    def __iter__(self) -> Iterator[Peer]:
        return iter(self._chosen)

    def is_spared(self, peer: Peer) -> bool:
        """Whether this peer need not pass records on."""
        return peer in self._others

    @property
    def spares_any(self) -> bool:
        """Whether this node has more peers than informants."""
        return bool(self._others)

    def add(self, peer: Peer) -> None:
        """Note a link."""
        if peer in self._chosen or peer in self._others:
            return
        if len(self._chosen) < INFORMANTS:
            self._chosen[peer] = None
        else:
            self._others[peer] = None

    def remove(self, peer: Peer) -> None:
        """Note that a peer is lost."""
        self._hashes.pop(peer, None)
        self._others.pop(peer, None)
        self._chosen.pop(peer, None)

    def refill(self) -> list[Peer]:
        """Choose successors for the informants that are lost, and return them."""
        successors = list(self._others)[: INFORMANTS - len(self._chosen)]
        for peer in successors:
            self._choose(peer)
        return successors

    def note_hash(self, peer: Peer, theirs: str) -> None:
        """Note the hash of a peer's table."""
        if peer in self._others:
            self._hashes[peer] = theirs

    def rotate(self, own_hash: Callable[[Peer], str]) -> list[Peer]:
        """Replace the oldest informant by the peer whose table has differed for longest. Returns both, or nobody."""
        self._hashes = {peer: theirs for peer, theirs in self._hashes.items() if theirs != own_hash(peer)}
        if not self._hashes:
            return []
        differing = next(iter(self._hashes))
        oldest = next(iter(self._chosen))
        del self._chosen[oldest]
        self._others[oldest] = None
        self._choose(differing)
        return [differing, oldest]

    def _choose(self, peer: Peer) -> None:
        del self._others[peer]
        self._hashes.pop(peer, None)
        self._chosen[peer] = None
