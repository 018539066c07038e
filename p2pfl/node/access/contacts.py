"""Keeps a node's links to dedicated relays, and finds the other members of its network there."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import NoReturn

from p2pfl.crypto.identity import Identity, NetworkKey, is_peer_id
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.errors import LinkError, LinkFault, RemoteError
from p2pfl.link.base import LinkLimits
from p2pfl.link.trust import NetworkKeyTrust
from p2pfl.link.tunnel import MAX_CARRIED
from p2pfl.link.ways import through, way
from p2pfl.link.web.tls import TlsSettings
from p2pfl.link.web.websocket import WebSocketTransport
from p2pfl.node.credentials.invitation import relay_key
from p2pfl.node.dialing import Dialler
from p2pfl.node.events import PeerUnreached
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["CONTACTS", "ContactFinder", "Contacts", "FindContacts", "RelayedNode", "relay_transport"]

CONTACTS = 3  # members that a node dials at once, so that nodes which start together form one group
_PAUSE_SECONDS = 2.0


class Contacts(Message, tag="relay/contacts", reveals=Reveals.NOTHING):
    """The ids of some other nodes that are linked to a relay."""

    ids: list[str]


class FindContacts(Request[Contacts], tag="relay/find", reveals=Reveals.NOTHING):
    """Ask a dedicated relay for the node `wanted`, or for a few others if that is not there."""

    wanted: str


def relay_transport(identity: Identity, key: NetworkKey, tls: TlsSettings | None = None) -> WebSocketTransport:
    """The transport of either end of a dedicated relay's links. Its handshakes show nothing but the identity."""
    limits = LinkLimits(max_message=MAX_CARRIED)
    return WebSocketTransport(identity, trust=NetworkKeyTrust(), network_key=key, tls=tls, limits=limits)


class RelayedNode(Node):
    """A node whose roles never see a dedicated relay among its peers."""

    @property
    def peers(self) -> list[Peer]:
        """See Node."""
        return [peer for peer in super().peers if peer.id not in self.relay.outsiders]

    def linked_to(self, peer: Peer, *, again: bool) -> None:
        """See Node."""
        if peer.id not in self.relay.outsiders:
            super().linked_to(peer, again=again)

    def lost(self, peer: Peer, reason: str, fault: LinkFault = "other") -> None:
        """See Node."""
        if peer.id in self.relay.outsiders:
            self.relay.lost(peer, reason)
        else:
            super().lost(peer, reason, fault)


class ContactFinder:
    """Finds peers for a node that has no address of any."""

    def __init__(
        self, node: Node, key: NetworkKey, relays: Iterable[str], inviter: str = "", tls: TlsSettings | None = None
    ) -> None:
        """`inviter`: the id of the node that the relays are asked for first."""
        signer = node.transport.signer
        assert isinstance(signer, IdentitySigner), "a transport with a network key has an identity"
        node.relay.doors = dict.fromkeys(relays, relay_transport(signer.identity, relay_key(key), tls))
        node.dispatch.is_confined = lambda peer_id: peer_id in node.relay.outsiders
        self._node = node
        self._inviter = inviter
        self._met: dict[str, str] = {}  # the id that has answered at each address

    async def watch(
        self, run: Callable[[], str], nearby: Callable[[], Awaitable[Sequence[str]]] | None = None
    ) -> NoReturn:
        """Stay linked to the relays, and dial other nodes while none of this one's `run` is linked.

        `nearby`: gives further addresses to choose from.
        """
        node = self._node
        dialler = Dialler(node)  # an overlay pauses the node's own
        try:
            for address in node.relay.doors:
                dialler.want_address(address)
            while True:
                near = () if nearby is None else await nearby()
                records = filter(None, (node.members.get(peer.id) for peer in node.peers))
                if not any(run() == each.run != "" for each in records):
                    async with asyncio.TaskGroup() as group:
                        for address in (*random.sample(near, min(len(near), CONTACTS)), *await self._contacts()):
                            group.create_task(self._dial(address))
                await asyncio.sleep(_PAUSE_SECONDS)
        finally:
            dialler.cancel()

    async def _contacts(self) -> Iterable[str]:
        """One relayed address for each node that the relays name."""
        found, relays = dict[str, str](), self._node.relay.dedicated
        for relay in random.sample(relays, len(relays)):  # the last one counts, and it may be full
            with suppress(LinkError, RemoteError, TimeoutError):  # the next turn asks again
                async with asyncio.timeout(self._node.settings.tunnel_seconds):
                    ids = (await relay.ask(FindContacts(self._inviter))).ids[:CONTACTS]
                found |= {each: way(relay.id, each) for each in ids if is_peer_id(each)}
        return found.values()

    async def _dial(self, address: str) -> None:
        """Dial once, unless the node there is linked or removed."""
        node, there = self._node, ends[1] if (ends := through(address)) else self._met.get(address, "")
        if any(peer.id == there for peer in node.peers) or (node.guard is not None and node.guard.bars(there)):
            return
        try:
            node.accept(link := await node.relay.dial(address, heard=True))
            self._met[address] = link.remote
        except LinkError as error:
            node.emit(PeerUnreached.because(address, error, _PAUSE_SECONDS))
