"""Relayed links between nodes that only dial out, through a node that is linked to both. Every node can relay.

    dialler                    relay                      the other end
    OpenTunnel  ------------>  OfferTunnel  ----------->
                <------------  Tunnel       <-----------  TunnelAnswer
    Cargo       <----------->  Cargo        <---------->  Cargo: first the handshake, then sealed records
    TunnelEnded <----------->  TunnelEnded  <---------->  TunnelEnded

Cargo is sent as statements that are handled as soon as they arrive. So it starts no task, and takes no place from a
course's requests. The handshake and the records are those of any other link, so the relay sees only sizes.

A dedicated relay is not a member of the network. Its links have a key of their own, and carry only relay messages.
"""

import asyncio
import itertools
import math
import random
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING

from p2pfl.errors import LinkError, LinkTruncated, P2pflError, PeerUnreachable, RemoteError, RemoteProtocolError
from p2pfl.link.base import CloseCode, DialsHearsay, Homebound, Link, Transport, Tunnelling, error_of_close
from p2pfl.link.tunnel import MAX_CARRIED, MAX_WINDOW, TunnelSocket
from p2pfl.link.ways import through, way
from p2pfl.node.dispatch import Dispatch
from p2pfl.node.events import report_failed_handshake
from p2pfl.node.flow.streams import Sender
from p2pfl.node.forwarding import Cargo, RoomMade, Route, TunnelEnded, straight, wrapped
from p2pfl.wire.codec import Body, Incoming, encode, unpack
from p2pfl.wire.frame import OversizeError
from p2pfl.wire.message import Message, Request
from p2pfl.wire.packet import Packet
from p2pfl.wire.reveals import Reveals

if TYPE_CHECKING:
    from p2pfl.node.membership import Member
    from p2pfl.node.peer import Peer
    from p2pfl.node.services import Services

__all__ = ["OfferTunnel", "OpenTunnel", "Relay", "RelayDispatch", "Tunnel", "TunnelAnswer"]

MAX_RELAYS = 5  # tried one after the other
_BURST_SECONDS = 0.1  # of a peer's rate, which it may use at once
_CLOSE_SECONDS = 1.0  # time to tell the relay that a tunnel has ended
_WIDE_WINDOW = 4 << 20  # bytes; it fills 100 Mbit/s at a round trip of 300 ms, and is Linux's limit for a direct link
_NARROW_WINDOW = 1 << 20  # enough at a busy relay, where many tunnels share each line
_TUNNELS_PER_WIDE = 8  # so wide windows add three eighths to the memory of a full relay


class Tunnel(Message, tag="relay/tunnel", reveals=Reveals.NOTHING):
    """The number of an open tunnel, or the reason why there is none."""

    number: int = 0
    window: int = 0  # bytes that an end may send before the other has read them
    refusal: str = ""
    near: bool = False  # whether both ends are on the relay's host


class OpenTunnel(Request[Tunnel], tag="relay/open", reveals=Reveals.NOTHING):
    """Ask a relay for a tunnel to another of its peers."""

    target: str


class TunnelAnswer(Message, tag="relay/answer", reveals=Reveals.NOTHING):
    """The reply to an offered tunnel. An empty refusal accepts it."""

    refusal: str = ""


class OfferTunnel(Request[TunnelAnswer], tag="relay/offer", reveals=Reveals.NOTHING):
    """A relay offers a tunnel that another of its peers has requested."""

    tunnel: int
    window: int
    source: str
    near: bool = False  # see Tunnel


class RelayDispatch(Dispatch):
    """The handlers of a node that relays.

    Tunnel messages have a size limit of their own, and need no agreed tensors.
    """

    is_confined: Callable[[str], bool] | None = None  # whether the peer with an id may send only relay messages

    def run_now(self, peer: Sender, content: Incoming) -> bool:
        """See Dispatch."""
        return not self._trespasses(peer, content) and super().run_now(peer, content)

    async def run(self, peer: Sender, content: Incoming, *, asked: bool) -> Body | None:
        """See Dispatch."""
        if self._trespasses(peer, content):
            raise RemoteProtocolError(f"{content.tag[:40]!r} is not allowed on the link of a dedicated relay")
        return await super().run(peer, content, asked=asked)

    def _trespasses(self, peer: Sender, content: Incoming) -> bool:
        return self.is_confined is not None and self.is_confined(peer.id) and not content.tag.startswith("relay/")

    def admit(self, head: bytes, sizes: tuple[int, ...]) -> bool | None:
        """See Dispatch."""
        if unpack(Packet(head))[2].tag != Cargo.tag:
            return super().admit(head, sizes)
        if len(sizes) != 1 or sizes[0] > MAX_CARRIED:
            raise OversizeError(f"a tunnel message must have one buffer of at most {MAX_CARRIED} bytes")
        return False

    def overtakes(self, content: Incoming) -> bool:
        """See Dispatch. Tunnel messages need not wait for running handlers."""
        return content.tag in (Cargo.tag, RoomMade.tag, TunnelEnded.tag) or super().overtakes(content)


class Relay:
    """The role that relays tunnels for peers, and makes and accepts links through relays. Every node has it."""

    addresses: tuple[str, ...] = ()  # needed because a Listener has addresses
    doors: Mapping[str, Transport] = {}  # the transport for each address of a dedicated relay
    outsiders: tuple[str, ...] = ()  # the ids that have answered there

    def __init__(self, node: Services) -> None:
        self.routes: dict[int, Route] = {}  # relayed tunnels, by number
        self.ends: dict[tuple[str, int], TunnelSocket] = {}  # this node's ends of tunnels, by (id of the relay, number)
        self._node = node
        self._numbers = itertools.count(1)
        self._closed = False
        self._due: dict[str, float] = {}  # the time until which each peer has used up its rate

    @cached_property
    def _rng(self) -> random.Random:
        """Made on first use: it takes two kilobytes, and only nodes that dial need it."""
        return random.Random(f"relay {self._node.id}")

    # -- to reach others -------------------------------------------------------------------------------------------

    @property
    def dedicated(self) -> list[Peer]:
        """The dedicated relays that are linked now."""
        return [peer for peer_id in self.outsiders if (peer := self._node.peer(peer_id)).connected]

    def ways(self, peer_id: str) -> list[str]:
        """Relayed addresses of a peer, one for each direct peer that may be linked to it.

        Dedicated relays come first, then peers that listen, because others connect to them. The list is empty if the
        transport does not support tunnels.
        """
        if not isinstance(self._node.transport, Tunnelling) or peer_id in self.outsiders:
            return []
        linked = [peer for peer in self._node.peers if peer.id != peer_id and _is_straight(peer)]
        self._rng.shuffle(linked)
        linked.sort(key=self._only_dials)
        return [way(peer.id, peer_id) for peer in (*self.dedicated, *linked)[:MAX_RELAYS]]

    def places(self, member: Member) -> list[str]:
        """The addresses in a peer's record at which it may be dialled directly."""
        transport, found = self._node.transport, list[str]()
        if not isinstance(transport, DialsHearsay):
            return list(member.addresses)
        for address in member.addresses:
            with suppress(LinkError):
                found.append(transport.heard(address, near=self._node.members.is_near(member.id)))
        return found

    async def dial(self, address: str, expect: str | None = None, *, heard: bool = False) -> Link:
        """Link to a peer at its own address, or at one of its `ways`. See Transport for the errors.

        `heard`: the address came from a peer, not from the user.
        """
        node = self._node
        if address in self.doors and not heard:
            link = await self.doors[address].dial(address)  # a relay has a new id at each start
            self.outsiders = tuple(dict.fromkeys((*self.outsiders, link.remote)))
            return link
        link = await self._dial_peer(address, expect, heard=heard)
        if (objection := node.runs.objection(link)) is not None:
            if (archive := node.runs.archive_for(link)) is None:
                node.hang_up(link)
            else:
                archive.accept(link)
            raise objection
        return link

    async def _dial_peer(self, address: str, expect: str | None, *, heard: bool) -> Link:
        node = self._node
        ends = through(address)
        if ends is None:
            if heard and isinstance(node.transport, DialsHearsay):
                # None: the address was checked when it was stored
                near = expect is None or node.members.is_near(expect)
                return await node.transport.dial_heard(address, expect, near=near)
            return await node.transport.dial(address, expect)
        relay_id, peer_id = ends
        relay = self._linked(relay_id)
        if relay is None or not isinstance(node.transport, Tunnelling) or expect not in (None, peer_id):
            raise PeerUnreachable(f"{relay_id[:10]} cannot relay for this node; link to it first")
        try:
            async with asyncio.timeout(node.settings.tunnel_seconds):
                tunnel = await relay.ask(OpenTunnel(peer_id))
        except TimeoutError as error:
            raise PeerUnreachable(f"{relay.label} opened no tunnel in time; try again later") from error
        except RemoteError as error:
            raise PeerUnreachable(f"{error}; link to another node that relays") from error
        if tunnel.refusal or not 0 < tunnel.window <= MAX_WINDOW or (relay_id, tunnel.number) in self.ends:
            why = tunnel.refusal[:200] or "its offer is invalid"
            mend = "let one of the two ends listen, or link both to a node that does"
            if node.addresses:  # this node listens, so a running peer would have dialled it
                mend = "check that the peer is running and can reach this node"
            raise PeerUnreachable(f"{relay.label} opens no tunnel: {why}; {mend}")
        socket = self._end_of(relay, tunnel.number, tunnel.window, near=tunnel.near)
        if self._only_here and not tunnel.near:
            await socket.close(CloseCode.REFUSED)
            raise PeerUnreachable(f"{peer_id[:10]} is on another host, and {self._only_here}")
        return await node.transport.dial_over(socket, relay_id, peer_id)

    # -- to be reached ---------------------------------------------------------------------------------------------

    @OfferTunnel.handler
    async def offered(self, offer: OfferTunnel, peer: Peer) -> TunnelAnswer:
        """Answer the offer of a tunnel from another peer to this node."""
        refusal = self._why_not_take(offer, peer)
        if not refusal:
            socket = self._end_of(peer, offer.tunnel, offer.window, near=offer.near)
            self._node.spawn(self._answer(socket, peer.id, offer.source))
        return TunnelAnswer(refusal)

    def _why_not_take(self, offer: OfferTunnel, peer: Peer) -> str:
        source = self._linked(offer.source)
        if self._closed or not isinstance(self._node.transport, Tunnelling):
            return "it accepts no tunnels"
        if not _is_straight(peer):
            return "tunnels cannot be nested"
        if self._only_here and not offer.near:
            return "it accepts links from its own host only"
        if source is not None and _is_straight(source):
            return "it has a direct link to you already"
        most = self._node.settings.tunnels if peer.id in self.outsiders else self._node.settings.tunnels_per_peer
        if sum(relay == peer.id for relay, _ in self.ends) >= most:
            return "it has too many tunnels"
        if not 0 < offer.window <= MAX_WINDOW or (peer.id, offer.tunnel) in self.ends:
            return "the offered tunnel is invalid"
        return ""

    async def _answer(self, socket: TunnelSocket, relay: str, source: str) -> None:
        transport = self._node.transport
        assert isinstance(transport, Tunnelling)
        try:
            self._node.accept(await transport.answer_over(socket, relay, source))
        except LinkError as error:
            report_failed_handshake(self._node.emit, way(relay, source), error)

    # -- to carry --------------------------------------------------------------------------------------------------

    @OpenTunnel.handler
    async def open(self, request: OpenTunnel, peer: Peer) -> Tunnel:
        """Open a tunnel from a peer to another peer of this node."""
        target = self._linked(request.target)
        refusal = self._why_not_carry(peer, target)
        if refusal or target is None:
            return Tunnel(refusal=refusal)
        number, window = next(self._numbers), self._next_window()
        near = peer.here and target.here
        route = Route(self._node, number, (peer, target), window, lambda number: self.routes.pop(number, None))
        route.pause = self._pause if math.isfinite(self._node.settings.relayed_bytes_per_second) else None
        self.routes[number] = route  # it counts while the other end is asked
        try:
            refusal = await self._offer(OfferTunnel(number, window, peer.id, near), target)
        except asyncio.CancelledError:
            refusal = "the request was cancelled"
            raise
        finally:
            if refusal:
                route.end(peer, CloseCode.GONE)
        return Tunnel(number, window, near=near) if route.open else Tunnel(refusal=refusal or "one end has left")

    def _next_window(self) -> int:
        """The window of a new tunnel. Its ends learn it only once, so its memory is set aside until it has ended."""
        settings = self._node.settings
        if settings.tunnel_bytes:
            return settings.tunnel_bytes
        wide = sum(route.window == _WIDE_WINDOW for route in self.routes.values())
        return _WIDE_WINDOW if wide < settings.tunnels // _TUNNELS_PER_WIDE else _NARROW_WINDOW

    def _why_not_carry(self, peer: Peer, target: Peer | None) -> str:
        settings = self._node.settings
        if self._closed or not settings.relay or peer.id in self.outsiders:
            return "it does not relay"
        if target is None or target is peer:
            return "it is not linked to the other end"
        if not _is_straight(peer) or not _is_straight(target):
            return "tunnels cannot be nested"
        max_of_one = max(sum(end in route.ends for route in self.routes.values()) for end in (peer, target))
        if len(self.routes) >= settings.tunnels or max_of_one >= settings.tunnels_per_peer:
            return "it relays too many tunnels"
        return ""

    async def _offer(self, offer: OfferTunnel, target: Peer) -> str:
        """Offer a tunnel to the other end. Gives the reason if it refuses."""
        try:
            async with asyncio.timeout(self._node.settings.tunnel_seconds):
                return (await target.ask(offer)).refusal[:200]
        except TimeoutError:
            return "the other end did not answer in time"
        except P2pflError as error:
            return str(error)

    # -- what comes through tunnels --------------------------------------------------------------------------------

    @Cargo.handler
    def cargo(self, cargo: Cargo, peer: Peer) -> None:
        """Handle a tunnel message, for this node or to be forwarded. Ignored if the tunnel has ended."""
        if not cargo.onward:
            if (route := self._route(cargo.tunnel, peer)) is not None:
                route.carry(peer, cargo)
        elif (socket := self.ends.get((peer.id, cargo.tunnel))) is not None:
            socket.arrived(cargo.number, cargo.data.buffers[0])

    @RoomMade.handler
    def room_made(self, made: RoomMade, peer: Peer) -> None:
        """Let this end, or the other one, send more."""
        if not made.onward:
            if (route := self._route(made.tunnel, peer)) is not None:
                route.make_room(peer, made.size)
        elif (socket := self.ends.get((peer.id, made.tunnel))) is not None:
            socket.room_made(made.size)

    @TunnelEnded.handler
    def tunnel_ended(self, ended: TunnelEnded, peer: Peer) -> None:
        """End a tunnel because the other end has left."""
        if not ended.onward:
            if (route := self._route(ended.tunnel, peer)) is not None:
                route.end(peer, ended.code)
        elif (socket := self.ends.pop((peer.id, ended.tunnel), None)) is not None:
            socket.ended(error_of_close(ended.code))

    def _pause(self, peer_id: str, size: int) -> float:
        """Charge bytes to a peer's rate. Gives the seconds for which they must wait."""
        now, rate = asyncio.get_running_loop().time(), self._node.settings.relayed_bytes_per_second
        self._due[peer_id] = max(self._due.get(peer_id, -math.inf), now - _BURST_SECONDS) + size / rate
        return self._due[peer_id] - now

    def _route(self, number: int, peer: Peer) -> Route | None:
        route = self.routes.get(number)
        return route if route is not None and peer in route.ends else None

    # -- for the node ----------------------------------------------------------------------------------------------

    def lost(self, peer: Peer, reason: str) -> None:
        """End all tunnels from, to and through a peer that is no longer linked."""
        self._due.pop(peer.id, None)
        for route in [route for route in self.routes.values() if peer in route.ends]:
            route.end(peer, CloseCode.GONE)
        for key in [key for key in self.ends if key[0] == peer.id]:
            self.ends.pop(key).ended(LinkTruncated(f"{peer.label}, which relayed the link, is lost: {reason}"))

    async def close(self) -> None:
        """Accept no new tunnels, and say goodbye on relayed links while the relays are still linked. See Listener."""
        self._closed = True
        connections = [
            connection for peer in self._node.peers for connection in peer.connections if connection.link.relay
        ]
        if not connections:
            return
        for connection in connections:
            connection.say_goodbye("the node stops")
        with suppress(TimeoutError):
            async with asyncio.timeout(self._node.settings.drain_seconds):
                while handlers := [task for connection in connections for task in connection.handlers]:
                    await asyncio.wait(handlers)
        async with asyncio.TaskGroup() as group:
            for connection in connections:
                group.create_task(connection.link.close())

    def superfluous(self, link: Link) -> bool:
        """Whether a link is relayed although there is a direct one."""
        return bool(link.relay) and _is_straight(self._node.peer(link.remote))

    def _end_of(self, relay: Peer, number: int, window: int, *, near: bool) -> TunnelSocket:
        socket = self.ends[relay.id, number] = TunnelSocket(_Way(self, relay, number), window)
        # only a member on this host may say who else is on it
        socket.here = near and relay.here and relay.id not in self.outsiders
        return socket

    def _linked(self, peer_id: str) -> Peer | None:
        """The peer with this id, if it is linked. Nothing is stored for other ids, because peers may send any."""
        return next((peer for peer in (*self._node.peers, *self.dedicated) if peer.id == peer_id), None)

    @property
    def _only_here(self) -> str:
        transport = self._node.transport
        return transport.only_here if isinstance(transport, Homebound) else ""

    def _only_dials(self, peer: Peer) -> bool:
        member = self._node.members.get(peer.id)
        return member is None or not member.addresses

    def __repr__(self) -> str:
        return f"<Relay of {len(self.routes)} tunnels, {len(self.ends)} ends of its own>"


class _Way:
    """Sends the messages of a tunnel to its relay; see Way."""

    def __init__(self, role: Relay, relay: Peer, number: int) -> None:
        self._role = role
        self._relay = relay
        self._number = number

    async def carry(self, number: int, message: bytes | bytearray) -> None:
        await self._tell(Cargo(self._number, False, number, wrapped(message)))

    async def make_room(self, size: int) -> None:
        await self._tell(RoomMade(self._number, False, size))

    async def end(self, code: CloseCode) -> None:
        self._role.ends.pop((self._relay.id, self._number), None)
        with suppress(LinkError, TimeoutError):
            async with asyncio.timeout(_CLOSE_SECONDS):
                await self._tell(TunnelEnded(self._number, False, code))

    async def _tell(self, message: Message) -> None:
        straight(self._relay)
        await self._relay.tell_encoded(encode(message))


def _is_straight(peer: Peer) -> bool:
    return peer.connected and not peer.connection().link.relay
