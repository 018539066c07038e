"""The peers that a node knows by id, and the total counts of those that it has forgotten."""

import asyncio
from collections.abc import Callable, Collection, Iterator
from typing import TYPE_CHECKING

from p2pfl.errors import LinkRefused
from p2pfl.link.base import Link, LinkStatistics
from p2pfl.node.events import PeerRefused
from p2pfl.node.flow.statistics import summed
from p2pfl.node.peer import Peer

if TYPE_CHECKING:
    from p2pfl.node.services import Services

__all__ = ["Peers"]


class Peers:
    """All peers that a node has had, linked or not, except forgotten ones."""

    def __init__(self, node: Services, make: Callable[[str], Peer]) -> None:
        """`make`: creates the peer for a new id."""
        self._node = node
        self._make = make
        self._known: dict[str, Peer] = {}
        self._past = LinkStatistics()  # counts of forgotten peers

    def of(self, peer_id: str) -> Peer:
        """The peer with this id. It is created if it is new."""
        if peer_id not in self._known:
            self._known[peer_id] = self._make(peer_id)
        return self._known[peer_id]

    def at(self, seat: int) -> Peer | None:
        """The peer in this seat, if there is one."""
        member = self._node.members.at(seat)
        return None if member is None else self._known.get(member.id)

    def take(self, link: Link, refusal: str = "") -> None:
        """Give a new link to its peer, or end it if there is a reason to reject it."""
        try:
            if refusal:
                raise LinkRefused(refusal)
            if self._node.relay.superfluous(link):
                raise LinkRefused("there is a direct link already")
            self.of(link.remote).attach(link)
        except LinkRefused as error:
            link.abort(error)
            if not (refusal and self._node.members.is_open):  # overlays often dial a node that is just leaving
                self._node.emit(PeerRefused(link.remote, str(error)))

    def __iter__(self) -> Iterator[Peer]:
        return iter(self._known.values())

    def __len__(self) -> int:
        return len(self._known)

    @property
    def linked(self) -> list[Peer]:
        """The linked peers, by seat, then by id."""
        linked = (peer for peer in self._known.values() if peer.connected)
        return sorted(linked, key=lambda peer: (peer.seat is None, peer.seat, peer.id))

    def counts(self) -> LinkStatistics:
        """The counts over all links of all peers."""
        return summed((self._past, *(peer.counts() for peer in self._known.values())))

    def forget(self, peer: Peer) -> None:
        """Forget a peer but keep its traffic counts. Peers with a link or with recent violations stay."""
        if peer.forgettable and self._known.get(peer.id) is peer:  # else it was forgotten, and may have returned
            self.count(self._known.pop(peer.id).counts())

    async def dismiss(self, leaving: Collection[Peer]) -> None:
        """See Node."""
        async with asyncio.TaskGroup() as group:
            for peer in leaving:
                for connection in peer.connections:
                    group.create_task(connection.link.close())
        await asyncio.sleep(0)  # lost links are reported in the next turn of the loop
        for peer in leaving:
            self.forget(peer)

    def forget_all_but(self, peer_ids: Collection[str]) -> None:
        """See Node."""
        for peer in [peer for peer in self if not peer.audible and peer.id not in peer_ids]:
            self.forget(peer)
        members = self._node.members
        kept = {self._node.id, *peer_ids, *self._known}
        members.forget([member.id for member in members if member.id not in kept])

    def count(self, traffic: LinkStatistics) -> None:
        """Add the counts of links that no known peer has."""
        self._past = summed((self._past, traffic))
