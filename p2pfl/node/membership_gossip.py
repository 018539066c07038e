"""Passes membership records on to peers, in tasks of its own.

Handlers do not wait for this, because nodes could then block each other forever.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING

from p2pfl.errors import LinkError
from p2pfl.node.membership import MAX_RECORDS, Roster
from p2pfl.wire.codec import encode

if TYPE_CHECKING:
    from p2pfl.node.peer import Peer
    from p2pfl.node.services import Services

__all__ = ["Gossip"]


class Gossip:
    """The records that each peer has yet to be sent. A slow peer gets only the newest record of each node."""

    def __init__(self, node: Services) -> None:
        self._node = node
        self._due: dict[Peer, dict[str, None]] = {}

    def greet(self, peer: Peer) -> None:
        """Send all known records to a peer that has just been linked."""
        self._pass_on(self._node.members.greeting(), (peer,))

    def reseated(self) -> None:
        """Wake all waits after a change of the membership table."""
        self._node.relations += 1
        self._node.notify_change()

    def spread(self, ids: Collection[str], source: Peer | None) -> None:
        """Send the records of these nodes to all peers except one."""
        self._pass_on(ids, [peer for peer in self._node.peers if peer is not source])

    def _pass_on(self, ids: Collection[str], peers: Iterable[Peer]) -> None:
        for peer in peers if ids else ():
            due = self._due.get(peer)
            if due is None:
                due = self._due[peer] = {}
                self._node.spawn(self._deliver(peer, due))
            due.update(dict.fromkeys(ids))

    async def _deliver(self, peer: Peer, due: dict[str, None]) -> None:
        members = self._node.members
        try:
            with suppress(LinkError):  # it gets all records when it is linked again
                while due:
                    connection = await peer.room_to_tell()
                    batch = list(islice(due, MAX_RECORDS))
                    for peer_id in batch:
                        del due[peer_id]
                    records = [member for peer_id in batch if (member := members.get(peer_id))]
                    near = [member.id for member in records if peer.here and members.is_near(member.id)]
                    connection.tell(encode(Roster(records, near)))
                    await connection.link.drain(bulk=False)
        finally:
            del self._due[peer]
