"""Replaces a relayed link by a direct one between two nodes behind NAT.

    dialler                    relay                      the other end
    Introduce  ------------->  MeetPeer  -------------->  starts to connect
    starts to connect  <-----  Introduction  <----------  Introduction

The relay tells each end the address from which it sees the other. So neither end chooses what the other dials. The
relayed link carries all messages until the direct one is up, and stays open until they have arrived.
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING
from weakref import WeakSet

from p2pfl.errors import LinkError, PeerUnreachable, RemoteError
from p2pfl.link.tcp.endpoints import Endpoints, endpoints_of, foreign_ip
from p2pfl.node.events import Event, Trouble
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

if TYPE_CHECKING:
    from p2pfl.link.address import Address
    from p2pfl.link.base import Link, OverSockets
    from p2pfl.node.peer import Peer
    from p2pfl.node.services import Services

__all__ = ["Introduce", "Introduction", "Introductions", "MeetPeer", "OneRelayOnly", "PeerRouted", "only_relay"]

log = logging.getLogger("p2pfl.link")
_FIRST_PAUSE_SECONDS = 2.0
_LOOK_SECONDS = 10.0  # time for a direct link to replace a relayed one, before a warning


@dataclass(frozen=True, slots=True)
class PeerRouted(Event):
    """A peer is linked through a relay, or directly after it was relayed."""

    peer: str
    relay: str
    """The id of the relay; empty for a direct link."""

    def __str__(self) -> str:
        return f"the link to {self.peer[:10]} is " + (f"relayed by {self.relay[:10]}" if self.relay else "direct now")


@dataclass(frozen=True, slots=True)
class OneRelayOnly(Trouble):
    """This node has one direct link, and all its other links go through that peer."""

    peer: str

    def __str__(self) -> str:
        return f"all your links depend on one node, {self.peer[:10]}; add a second node or relay that all can reach"


def only_relay(node: Services) -> str:
    """The id of the peer on which all links of a node depend, if it relays some of them; otherwise empty."""
    links = [peer.connection().link for peer in node.peers]
    direct = {link.relay or link.remote for link in links} | {relay.id for relay in node.relay.dedicated}
    return direct.pop() if len(direct) == 1 and any(link.relay for link in links) else ""


class Introduction(Message, tag="relay/introduction", reveals=Reveals.NODE):
    """The other end connects now, from `address`; or the reason why it does not."""

    address: str = ""
    refusal: str = ""


class Introduce(Request[Introduction], tag="relay/introduce", reveals=Reveals.NODE):
    """Ask a relay to let another of its peers connect to this node now."""

    target: str


class MeetPeer(Request[Introduction], tag="relay/meet", reveals=Reveals.NODE):
    """A relay asks this node to connect to `source`, which it sees at `address`."""

    source: str
    address: str


class Introductions:
    """The role that introduces peers to each other, and makes direct links after an introduction."""

    def __init__(self, node: Services, transport: OverSockets) -> None:
        self._node = node
        self._transport = transport
        self._punched: WeakSet[Link] = WeakSet()
        self._answering: set[str] = set()  # peers that this node connects to now, at their request
        self._watching = False

    def linked(self, peer: Peer) -> None:
        """Report the route of a new link. The end that dialled a relayed link starts to replace it."""
        link = peer.connection().link
        if any(connection.link.relay for connection in peer.connections):
            self._node.emit(PeerRouted(peer.id, link.relay))
        if link.relay and link.initiator and self._node.settings.hole_punching:
            self._node.spawn(self._replace(peer, link))
        if link.relay and not self._watching:
            self._watching = True
            self._node.spawn(self._watch())

    async def _watch(self) -> None:
        """Warn whenever all links have come to depend on one peer."""
        before = ""
        while True:
            await asyncio.sleep(_LOOK_SECONDS)
            if (relay := only_relay(self._node)) and relay != before:
                self._node.emit(OneRelayOnly(relay))
            before = relay

    async def _replace(self, peer: Peer, link: Link) -> None:
        """Try with growing pauses while the link is in use. A direct link is renewed in the same way."""
        relay, pause = self._node.peer(link.relay), _FIRST_PAUSE_SECONDS
        while peer.active is not None and peer.active.link is link:
            try:
                link = await self._call(relay, peer)
                wait = self._transport.limits.renew_seconds
            except (LinkError, RemoteError, TimeoutError) as error:
                log.debug("no direct link to %s: %s", peer.label, error)
                wait, pause = pause, min(4 * pause, self._node.settings.direct_seconds)
            with suppress(TimeoutError):
                async with asyncio.timeout(wait):
                    await peer.gone()

    async def _call(self, relay: Peer, peer: Peer) -> Link:
        local = _plain_ends(relay, outgoing=True).local
        async with asyncio.timeout(self._node.settings.tunnel_seconds):
            answer = await relay.ask(Introduce(peer.id))
        if answer.refusal:
            raise PeerUnreachable(answer.refusal[:200])
        return await self._punch(local, _allowed(answer.address), peer.id, initiator=True)

    async def _punch(self, local: Address, remote: Address, expect: str, *, initiator: bool) -> Link:
        link = await self._transport.punch(local, remote, expect, initiator=initiator)
        self._punched.add(link)
        self._node.accept(link)
        return link

    @Introduce.handler
    async def introduce(self, request: Introduce, peer: Peer) -> Introduction:
        """Tell two peers each other's address. The one that asks learns it only if the other agrees."""
        if not self._node.settings.relay:
            return Introduction(refusal="it does not relay")
        try:
            target = self._peer(request.target)
            here, there = (_plain_ends(end, outgoing=False).remote for end in (peer, target))
            if here.host == there.host:
                return Introduction(refusal="both ends are behind the same address")
            async with asyncio.timeout(self._node.settings.tunnel_seconds):
                answer = await target.ask(MeetPeer(peer.id, here.label))
        except (LinkError, RemoteError, TimeoutError) as error:
            return Introduction(refusal=str(error) or "the other end did not answer in time")
        return Introduction(refusal=answer.refusal[:200]) if answer.refusal else Introduction(there.label)

    @MeetPeer.handler
    async def meet(self, request: MeetPeer, peer: Peer) -> Introduction:
        """Start to connect to a peer, if its link is relayed by the sender or was made in this way."""
        if not self._node.settings.hole_punching:
            return Introduction(refusal="hole punching is turned off at the other end")
        try:
            link = self._peer(request.source).connection().link
            local, remote = _plain_ends(peer, outgoing=True).local, _allowed(request.address)
        except LinkError as error:
            return Introduction(refusal=str(error))
        if request.source in self._answering or not (link.relay == peer.id or link in self._punched):
            return Introduction(refusal="the other end expects no introduction")
        self._answering.add(request.source)
        self._node.spawn(self._answer(local, remote, request.source))
        return Introduction()

    async def _answer(self, local: Address, remote: Address, source: str) -> None:
        try:
            await self._punch(local, remote, source, initiator=False)
        except LinkError as error:
            log.debug("no direct link to %s: %s", source[:10], error)
        finally:
            self._answering.discard(source)

    def _peer(self, peer_id: str) -> Peer:
        for peer in self._node.peers:
            if peer.id == peer_id:
                return peer
        raise PeerUnreachable("the two ends are not linked")


def _plain_ends(peer: Peer, *, outgoing: bool) -> Endpoints:
    """The ends of the link between a node and its relay. Raises LinkError if it is of no use for hole punching.

    A user who chose TLS or a proxy gets no link without them.
    """
    link = peer.connection().link
    ends = endpoints_of(link)
    if ends is None or ends.local.tls or link.initiator != outgoing:
        raise PeerUnreachable("both ends must have dialled the relay, without TLS or a proxy")
    return ends


def _allowed(address: str) -> Address:
    if (found := foreign_ip(address)) is None:
        raise PeerUnreachable("the relay named an address that is not allowed")
    return found
