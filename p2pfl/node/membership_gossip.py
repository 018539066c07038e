"""Passes membership records on to peers, in tasks of its own.

Handlers do not wait for this, because nodes could then block each other forever.
"""

import asyncio
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING

from p2pfl.errors import LinkError
from p2pfl.node.informants import Informants, table_hash
from p2pfl.node.membership import MAX_RECORDS, Roster
from p2pfl.wire.codec import encode

if TYPE_CHECKING:
    from p2pfl.node.peer import Peer
    from p2pfl.node.services import Services

__all__ = ["Gossip"]

_COMPARE_SECONDS = 2.0  # from a change of the table until its hash is sent, and from a hash until it is compared
_COLLECT_SECONDS = 0.2  # among many peers, for the records of third nodes; long enough for a start of all at once


class Gossip:
    """The records that each peer has yet to be sent. A slow peer gets only the newest record of each node."""

    def __init__(self, node: Services) -> None:
        self._node = node
        self._due: dict[Peer, dict[str, None]] = {}
        self._informants: Informants | None = None
        self._eager: dict[Peer, None] = {}  # the linked peers that get all records
        self._informed: dict[Peer, str] = {}  # those that have other informants, with the hash that each was last sent
        self._hashes_due: dict[Peer, str] = {}
        self._is_comparing = False
        self._collected: dict[str, Peer | None] = {}  # the ids of the records that wait to be passed on, with sources

    def choose_informants(self) -> None:
        """Ask only a few peers for the records of third nodes from now on. For a node that links to all others."""
        if self._informants is None:
            self._informants = Informants(self._node.peers)

    def greet(self, peer: Peer) -> None:
        """Send all known records to a peer that has just been linked.

        Among many peers, only this node's own record goes at once. The peer's greeting says whether it wants the rest.
        """
        if self._informants is not None:
            self._informants.add(peer)
        if peer in self._informed:
            self._informed[peer] = ""  # it may have been restarted
            self._compare_soon()
        elif self._informants is None or not self._informants.spares_any:
            self._eager[peer] = None
        self._pass_on(self._node.members.greeting() if peer in self._eager else (self._node.id,), (peer,))

    def lost(self, peer: Peer) -> None:
        """Forget what a peer has asked for. An informant is replaced a little later, since many may leave at once."""
        self._eager.pop(peer, None)
        self._informed.pop(peer, None)
        if self._informants is not None:
            self._informants.remove(peer)
            if self._informants.spares_any:
                self._compare_soon()

    def heard(self, roster: Roster, peer: Peer) -> None:
        """Note whether a peer wants the records of third nodes, and the hash of its table."""
        if not peer.connected:
            return
        if roster.is_informed and peer not in self._informed:
            self._eager.pop(peer, None)
            self._informed[peer] = ""
            self._compare_soon()
        elif not roster.is_informed and peer not in self._eager:
            self._informed.pop(peer, None)
            self._eager[peer] = None
            self._pass_on(self._node.members.greeting(), (peer,))
        if roster.table and self._informants is not None:
            self._informants.note_hash(peer, roster.table)
            self._compare_soon()

    def reseated(self) -> None:
        """Wake all waits after a change of the membership table."""
        self._node.relations += 1
        self._node.notify_change()
        if self._informed:
            self._compare_soon()

    def spread(self, ids: Collection[str], source: Peer | None) -> None:
        """Send the records of these nodes to all peers that want them, and to the informants, except one.

        All peers want this node's own record.
        """
        node = self._node
        if self._informants is None and not self._informed:
            self._pass_on(ids, [peer for peer in node.peers if peer is not source])
            return
        if self._informants is not None and self._informants.spares_any:
            self._collect(ids, source)
        else:
            self._pass_on(ids, [peer for peer in self._partners if peer is not source])
        if node.id in ids:
            self._pass_on((node.id,), [peer for peer in node.peers if peer is not source])

    @property
    def _partners(self) -> list[Peer]:
        """The peers with which this node swaps the records of third nodes."""
        return [*self._eager, *(self._informants or ())]

    def _collect(self, ids: Collection[str], source: Peer | None) -> None:
        """Pass records on a little later, in one message. When many nodes start or end, each would need its own."""
        if not self._collected:
            asyncio.get_running_loop().call_later(_COLLECT_SECONDS, self._pass_on_collected)
        self._collected |= dict.fromkeys(ids, source)

    def _pass_on_collected(self) -> None:
        collected, self._collected = self._collected, {}
        for peer in self._partners:
            self._pass_on([peer_id for peer_id, source in collected.items() if source is not peer], (peer,))

    def _compare_soon(self) -> None:
        if not self._is_comparing:
            self._is_comparing = True
            asyncio.get_running_loop().call_later(_COMPARE_SECONDS, self._compare)

    def _compare(self) -> None:
        """Send the hash of this table to the informed peers that lack it, and compare those that have come."""
        self._is_comparing = False
        node = self._node
        hashes = {is_here: table_hash(node.members, with_near=is_here) for is_here in (False, True)}
        for peer, sent in self._informed.items():
            if sent != hashes[peer.here]:
                self._informed[peer] = self._hashes_due[peer] = hashes[peer.here]
                self._due_to(peer)
        if self._informants is None:
            return
        if changed := self._informants.refill() + self._informants.rotate(lambda peer: hashes[peer.here]):
            self._pass_on((node.id,), changed)
            self._compare_soon()

    def _pass_on(self, ids: Collection[str], peers: Iterable[Peer]) -> None:
        for peer in peers if ids else ():
            self._due_to(peer).update(dict.fromkeys(ids))

    def _due_to(self, peer: Peer) -> dict[str, None]:
        """The ids that a peer is still to be sent. A task sends them, and the hash that is due."""
        due = self._due.get(peer)
        if due is None:
            due = self._due[peer] = {}
            self._node.spawn(self._deliver(peer, due))
        return due

    async def _deliver(self, peer: Peer, due: dict[str, None]) -> None:
        members = self._node.members
        try:
            with suppress(LinkError):  # it gets all records when it is linked again
                while due or peer in self._hashes_due:
                    connection = await peer.room_to_tell()
                    batch = list(islice(due, MAX_RECORDS))
                    for peer_id in batch:
                        del due[peer_id]
                    records = [member for peer_id in batch if (member := members.get(peer_id))]
                    near = [member.id for member in records if peer.here and members.is_near(member.id)]
                    is_informed = self._informants is not None and self._informants.is_spared(peer)
                    connection.tell(encode(Roster(records, near, is_informed, self._hashes_due.pop(peer, ""))))
                    await connection.link.drain(bulk=False)
        finally:
            del self._due[peer]
            self._hashes_due.pop(peer, None)
