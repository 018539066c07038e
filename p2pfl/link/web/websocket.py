"""Links over WebSockets, for nodes on different hosts. They need one port, and work through proxies and in web apps.

The upgrade offers cipher suites as subprotocols, the Noise handshake takes three binary messages, and then encrypted
records follow. `LinkLimits` limits what a stranger can cause before the last handshake message.
"""

import asyncio
import ipaddress
import logging
import math
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack
from copy import copy
from dataclasses import replace
from http import HTTPStatus
from typing import Any
from weakref import WeakSet

import aiohttp
from aiohttp import hdrs, web

from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.crypto.signing import IdentitySigner, Signer
from p2pfl.errors import (
    ConfigError,
    HandshakeFailed,
    LinkError,
    LinkRefused,
    LinkTruncated,
    PeerUnreachable,
    UntrustedPeer,
    VersionMismatch,
)
from p2pfl.link.address import PATH, Address, is_loopback, parse_address
from p2pfl.link.base import TRIAL, CloseCode, Link, LinkLimits, MessageSocket
from p2pfl.link.encrypted.channel import SecureChannel
from p2pfl.link.encrypted.handshake import (
    Handshake,
    SecuritySettings,
    TunnelLink,
    choose_subprotocol,
    greet,
    offered_subprotocols,
    return_greeting,
    shake,
)
from p2pfl.link.encrypted.same_user import UserKey
from p2pfl.link.encrypted.sealed import SealedLink
from p2pfl.link.encrypted.transfers import Transfers
from p2pfl.link.revocation import Revocation
from p2pfl.link.tcp.admission import Doorkeeper, Turned
from p2pfl.link.tcp.congestion import CongestionControl
from p2pfl.link.tcp.endpoints import Endpoints
from p2pfl.link.tcp.listener import Door
from p2pfl.link.tcp.peer_addresses import heard_address, why_not_own
from p2pfl.link.tcp.port_signs import put_up_signs
from p2pfl.link.trust import TrustPolicy, allowed_ids
from p2pfl.link.tunnel import TunnelSocket
from p2pfl.link.ways import way
from p2pfl.link.web.asgi import AsgiDoor, AsgiSocket
from p2pfl.link.web.binary import CLOSE_SECONDS, MAX_MESSAGE, BinarySocket
from p2pfl.link.web.pages import Pages, open_port, peer_host, refusal
from p2pfl.link.web.proxy import proxy_for
from p2pfl.link.web.punching import punch
from p2pfl.link.web.request_checks import HttpRefusal, Unwelcome, Visitor, check_visitor, proxy_header, why_foreign
from p2pfl.link.web.shutdown import goodbye_at_shutdown
from p2pfl.link.web.tls import TlsSettings
from p2pfl.link.web.upgrade import PASS_UPGRADE, Upgrade, subprotocols
from p2pfl.wire.frame import MAX_RECORD, max_agreed

__all__ = ["WebSocketListener", "WebSocketTransport"]

log = logging.getLogger(__name__)
_RECENT_DIALS = 256

Accept = Callable[[Link], None]
Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


class WebSocketTransport:
    """Connects one node to others over sockets. It has the node's identity, its trust policy and its limits.

    `caps` is information about the node for the handshake: JSON, at most 1 KiB. Raises ConfigError.

    `pages` are answers to plain GET requests on the same ports. There are none by default.
    """

    scheme = "host:port, ws://host:port or wss://host:port"

    def __init__(
        self,
        identity: Identity,
        *,
        trust: TrustPolicy,
        network_key: NetworkKey | None = None,
        network_name: str = "p2pfl",
        tls: TlsSettings | None = None,
        limits: LinkLimits | None = None,
        caps: dict[str, object] | None = None,
    ) -> None:
        self.peer_id = identity.peer_id
        self.signer: Signer | None = IdentitySigner(identity)
        self.refused: Callable[[str, LinkError], None] | None = None
        self.pages = Pages()
        self.limits = limits or LinkLimits()
        self._security = SecuritySettings(
            identity=identity,
            trust=trust,
            network_key=network_key,
            network_name=network_name,
            caps=caps or {},
            user_key=UserKey() if network_key is None else None,
        )
        self._tls = tls
        self._established: dict[Any, SealedLink] = {}  # by their sockets, of type BinarySocket or AsgiSocket
        self._buffers: deque[memoryview] = deque(maxlen=4)  # read buffers; see BinarySocket
        self._tunnelled: WeakSet[TunnelLink] = WeakSet()  # weak, because ended links need not be removed
        self._transfers = Transfers()
        self._sure = 0.0  # memory that is certainly available, in bytes; see _room
        self._reserve = self._room  # that of this transport, also in the copies for its guests
        self._revocation = Revocation(trust, lambda: self._links)
        self._doorkeeper: Doorkeeper | None = None  # made on first use, because it needs the loop's clock
        self._openings: deque[bytes] = deque(maxlen=_RECENT_DIALS)  # to know a visitor that is this node itself

    def allowed_ids(self) -> frozenset[str] | None:
        """See HasAllowList."""
        return allowed_ids(self._security.trust)

    def admits(self, peer_id: str) -> bool:
        """Whether the trust policy admits a peer that dials this node; see Transport."""
        try:
            self._security.trust.admit(peer_id, None)
        except UntrustedPeer:
            return False
        return True

    @property
    def only_here(self) -> str:
        """The reason why the trust policy allows links on this host only; see Homebound."""
        return self._security.at_the_door.only_here

    def set_cap(self, name: str, value: object) -> None:
        """See Shareable."""
        self._security = replace(self._security, caps={**self._security.caps, name: value})

    def for_guest(self) -> WebSocketTransport:
        """See Shareable. Both count their links and their memory together."""
        guest = copy(self)
        guest._doorkeeper = self._doors
        return guest

    def check_address(self, address: str) -> None:
        """Raise ConfigError for a malformed address; see ChecksAddresses."""
        parse_address(address)

    async def dial(self, address: str, expect: str | None = None) -> SealedLink:
        """Connect and authenticate; see Transport."""
        target = parse_address(address, tls=self._tls is not None)
        return await self._dial(target, expect, target.place)

    def heard(self, address: str, *, near: bool) -> str:
        """The address to dial for one that a peer passed on; see DialsHearsay."""
        return str(heard_address(address, tls=self._tls is not None, near=near))

    async def dial_heard(self, address: str, expect: str | None, *, near: bool) -> SealedLink:
        """Dial an address that a peer passed on; see DialsHearsay."""
        target = heard_address(address, tls=self._tls is not None, near=near)
        # a host name may resolve to another host by now
        near = near and (expect is not None or is_loopback(target.host))
        return await self._dial(target, expect, target.place, near=near)

    def congestion_control(self, link: Link) -> CongestionControl:
        """The congestion control of a direct link. It has no name if an ASGI server has the socket."""
        wire = self._socket_of(link)
        return wire.congestion_control if isinstance(wire, BinarySocket) else CongestionControl()

    def _socket_of(self, link: Link) -> BinarySocket | AsgiSocket | None:
        return next((wire for wire, known in self._established.items() if known is link), None)

    async def dial_back(self, link: Link, port: int) -> None:
        """Test whether the peer that dialled a link can be dialled; see DialsBack."""
        wire = self._socket_of(link)
        source = "" if wire is None or link.initiator else _source(wire)
        if wire is None or not source:
            raise PeerUnreachable("the host that the link came from is unknown")
        if is_loopback(source) and not self._established[wire].here:
            raise PeerUnreachable("the link came through a proxy on this host, so the peer's own address is unknown")
        target = Address(source, port, tls=self._tls is not None)
        # the link may have come through a proxy on this host, which dialled one of its network addresses
        if not self._established[wire].here and (why := why_not_own(target)):
            raise PeerUnreachable(f"{target.label} is not dialled: {why}")
        await (await self._dial(target, link.remote, None)).close()

    async def _dial(
        self, target: Address, expect: str | None, label: str | None, *, near: bool | None = None
    ) -> SealedLink:
        """Dial an address.

        `label`: the key under which the trust policy pins the address. None: the address comes from the peer `expect`
        itself, and is only tested, not pinned. `near`: see Upgrade.
        """
        self._check_room()
        security = self._security
        if label is None:
            security = replace(security, caps={**security.caps, TRIAL: True})
        offered = offered_subprotocols()
        upgrade = Upgrade(target, self._tls, named=label is not None, near=near)
        try:
            ws = await upgrade.open(self.limits.upgrade_seconds)
            wire = BinarySocket(ws, self._established, self._buffers, upgrade.session)
            endpoints = None if upgrade.proxy else Endpoints.of(wire.transport)
            if ws.protocol is None:
                raise HandshakeFailed(
                    f"the server at {target} has a WebSocket, but is not a p2pfl node; correct the address"
                )
            handshake = Handshake(
                security, initiator=True, offered=offered, chosen=ws.protocol, expect=expect, label=label
            )
            self._openings.append(handshake.begin())
            link = await self._shake(wire, handshake, handshake.opening, here=is_loopback(target.host))
        except BaseException:
            await upgrade.session.close()
            raise
        link.endpoints = endpoints
        return link

    async def listen(self, address: str, accept: Accept) -> WebSocketListener:
        """Open a port; see Transport. It listens on 127.0.0.1 unless the address contains another host."""
        where = parse_address(address, tls=self._tls is not None)
        self._security.at_the_door.check_listen(where.host)
        tls = (self._tls or TlsSettings()).server_context() if where.tls else None
        answer = self.handler(accept)

        async def route(request: web.BaseRequest) -> web.StreamResponse:
            ours = request.path in (where.path, PATH)  # peers that know only the host and port use the standard path
            return await answer(request) if ours else await self.pages.serve(request)

        server = web.Server(route, keepalive_timeout=self.limits.upgrade_seconds, access_log=None)
        opened = await open_port(server, where, str(where), tls, self._doors)
        return WebSocketListener(opened, server, where, self._established)

    def handler(self, accept: Accept) -> Handler:
        """A route handler for an aiohttp application: `app.router.add_get("/p2pfl/v1", transport.handler(accept))`."""

        async def answer(request: web.BaseRequest) -> web.StreamResponse:
            if request.get_extra_info("peername") is None:  # it has hung up, and would be taken for a Unix socket
                return refusal(HTTPStatus.BAD_REQUEST)
            visitor = _Request(request, self._established, self._buffers)
            with ExitStack() as until_it_ends:

                def take(link: Link) -> None:
                    until_it_ends.enter_context(goodbye_at_shutdown(request, link))
                    accept(link)

                if turned := await self.receive(visitor, take):
                    if visitor.has_hung_up:
                        # aiohttp takes this for a client that has gone. It would log uvloop's error for an answer.
                        raise asyncio.CancelledError
                    return refusal(turned.status, turned.headers, turned.reason)
            return visitor.response

        return answer

    def asgi(self, accept: Accept) -> AsgiDoor:
        """An endpoint for an ASGI application, for example with FastAPI."""
        return AsgiDoor(self, self._established, accept)

    async def receive(self, visitor: Visitor, accept: Accept) -> HttpRefusal | None:
        """Upgrade and authenticate, then wait until the link has ended.

        Gives the HTTP answer if there is no upgrade.
        """
        try:
            link = await self._receive(visitor)
        except Turned as turned:
            return HttpRefusal(turned.status)
        except HandshakeFailed as error:
            self._tell_refused(visitor, error)
            return _refusal_for(error)
        if link is None:
            return None
        try:
            accept(link)
            await link.wait_ended()
        finally:
            link.abort(LinkTruncated("the web server of the link has stopped"))
        return None

    async def _receive(self, visitor: Visitor) -> SealedLink | None:
        """Make the link; None if the handshake failed. Raises Turned and HandshakeFailed before the upgrade."""
        with self._doors.half_open(visitor.name, len(self._links), visitor.descriptor):
            check_visitor(visitor.headers, visitor.peer, self._security.at_the_door)
            # An ASGI server delivers only whole messages, so a link would seem silent while a bulk trickles in.
            takes_bulks = isinstance(visitor, _Request)
            chosen = choose_subprotocol(visitor.offered, takes_bulks=takes_bulks)
            wire = await visitor.upgrade(chosen)
            handshake = Handshake(self._security, initiator=False, offered=visitor.offered, chosen=chosen)
            try:
                link = await self._shake(wire, handshake, here=not why_foreign(visitor.headers, visitor.peer))
            except LinkError as error:
                if handshake.opening not in self._openings:
                    self._tell_refused(visitor, error)
                return None
        self._doors.trusted(visitor.name)
        if isinstance(wire, BinarySocket) and not proxy_header(visitor.headers):
            link.endpoints = Endpoints.of(wire.transport, visitor.headers.get(hdrs.HOST, ""))
        return link

    def _tell_refused(self, visitor: Visitor, error: LinkError) -> None:
        if self.refused is not None:
            self.refused(visitor.name or "somebody", error)
        elif self._doors.may_log():
            log.info("refused %s: %s", visitor.name or "somebody", error)

    @property
    def _doors(self) -> Doorkeeper:
        if self._doorkeeper is None:
            self._doorkeeper = Doorkeeper(self.limits, asyncio.get_running_loop().time)
        return self._doorkeeper

    async def _shake(
        self, wire: MessageSocket, handshake: Handshake, message: bytes = b"", *, here: bool
    ) -> SealedLink:
        """Run the handshake and create the link. See `shake`."""
        channel = await shake(wire, handshake, self.limits, message)
        link = SealedLink(wire, channel, self.limits, self._reserve, self._transfers)
        link.here = here
        self._established[wire] = link
        self._revocation.watch()
        return link

    async def dial_over(self, socket: MessageSocket, relay: str, expect: str) -> TunnelLink:
        """Make a link through a tunnel, at the dialling end; see Tunnelling."""
        try:
            self._check_room()
        except LinkRefused:
            await socket.close(CloseCode.REFUSED)
            raise
        return self._tunnel(socket, relay, await greet(socket, self._security, self.limits, expect))

    async def answer_over(self, socket: MessageSocket, relay: str, expect: str) -> TunnelLink:
        """Make a link through a tunnel, at the end that was dialled; see Tunnelling."""
        try:
            with self._doors.half_open(way(relay, expect), len(self._links)):
                channel = await return_greeting(socket, self._security, self.limits, expect)
        except Turned as turned:
            await socket.close(CloseCode.REFUSED)
            raise LinkRefused(f"{expect[:10]} dials too often through {relay[:10]}: {turned}") from turned
        return self._tunnel(socket, relay, channel)

    async def punch(self, local: Address, remote: Address, expect: str, *, initiator: bool) -> TunnelLink:
        """Make a direct link by TCP simultaneous open; see OverSockets."""
        self._check_room()
        if self._tls is not None or self.only_here or proxy_for(remote):
            raise LinkRefused("the settings for TLS, trust or a proxy allow no such link")
        wire = await punch(local, remote, self.limits.handshake_seconds)
        channel = await (greet if initiator else return_greeting)(wire, self._security, self.limits, expect)
        link = self._tunnel(wire, "", channel)
        link.endpoints = Endpoints(local, remote)
        link.renew_at = math.inf  # dialling cannot renew it
        return link

    def check_size(self, size: int) -> None:
        """Raise ConfigError if a message with the course's model is too large for this host; see OverSockets."""
        if size > (most := max_agreed(self.limits)):
            raise ConfigError(
                f"a message with the course's model takes {size / 2**30:.3g} GiB, and this host accepts at most "
                f"{most / 2**30:.3g} GiB, from the quarter of its memory that is reserved for messages; use a smaller "
                "model, or a host with more memory"
            )

    def _check_room(self) -> None:
        if len(self._links) >= self.limits.links:
            raise LinkRefused(f"this node has {self.limits.links} links already; close some, or raise limits.links")

    @property
    def _links(self) -> list[SealedLink]:
        """All open links."""
        return [*self._established.values(), *(link for link in self._tunnelled if not link.ended)]

    def _tunnel(self, socket: MessageSocket, relay: str, channel: SecureChannel) -> TunnelLink:
        link = TunnelLink(socket, relay, channel, self.limits, self._reserve, self._transfers)
        link.here = isinstance(socket, TunnelSocket) and socket.here
        self._tunnelled.add(link)
        self._revocation.watch()
        return link

    def _spare(self, wanted: int = 0) -> int:
        """Free memory for incoming packets on all links, in bytes, counted anew so that errors cannot add up.

        Parts of interrupted transfers are dropped if the `wanted` bytes need their memory.
        """
        free = self.limits.max_under_way_in_all - sum(link.reserved for link in self._links)
        self._transfers.make_way(free - wanted)
        return free - self._transfers.reserved

    def _room(self, wanted: int) -> float:
        """A lower bound of the free memory, after `wanted` bytes are reserved.

        Every link that receives a model calls this, and an exact count has to look at every link. So it counts only if
        the last result, less everything reserved since, is not enough.
        """
        if wanted > self._sure:
            self._sure = self._spare(wanted)
        room = self._sure
        self._sure -= wanted + MAX_RECORD  # plus a packet head that arrives in one record without permission
        return room

    def __repr__(self) -> str:
        return f"<WebSocketTransport of {self._security.identity.peer_id[:10]}, {len(self._links)} links>"


class WebSocketListener:
    """An open port for links."""

    def __init__(
        self,
        opened: Door,
        server: web.Server,
        where: Address,
        established: Iterable[MessageSocket],
    ) -> None:
        self.addresses = tuple(_dialable(where, bound.getsockname()) for bound in opened.sockets)
        names = [bound.getsockname() for bound in opened.sockets]
        self.wildcards = [replace(where, host=host, port=port) for host, port, *_ in names if host in ("0.0.0.0", "::")]
        self._opened = opened
        self._signs = put_up_signs(opened.sockets)
        self._server = server
        self._established = established

    async def close(self) -> None:
        """Accept no new links; see Listener. Running handshakes are cancelled."""
        self._signs.close()
        self._opened.close()
        carrying = {wire.transport for wire in self._established if isinstance(wire, BinarySocket)}
        for connection in self._server.connections:
            if connection.transport not in carrying:
                connection.force_close()


class _Request:
    """A link request that came through an aiohttp server."""

    def __init__(self, request: web.BaseRequest, established: dict[Any, Any], buffers: deque[memoryview]) -> None:
        self.headers = request.headers
        self.offered = subprotocols(request.headers.getall(hdrs.SEC_WEBSOCKET_PROTOCOL, ()))
        self.peer = peer_host(request)
        self.name = request.remote or ""
        wire = None if request.transport is None else request.transport.get_extra_info("socket")
        self.descriptor = -1 if wire is None else int(wire.fileno())  # also -1 if the connection has ended
        self.response: web.StreamResponse = web.Response()  # replaced by the upgrade
        self._request = request
        self._established = established
        self._buffers = buffers
        self.has_hung_up = False
        """Whether the other end has disconnected during the upgrade."""

    async def upgrade(self, subprotocol: str) -> BinarySocket:
        """See Visitor."""
        ws = web.WebSocketResponse(
            protocols=(subprotocol,), compress=False, max_msg_size=MAX_MESSAGE, timeout=CLOSE_SECONDS
        )
        if not ws.can_prepare(self._request):
            raise HandshakeFailed(f"its request is no WebSocket upgrade, so a proxy drops headers; {PASS_UPGRADE}")
        try:
            await ws.prepare(self._request)
        except (OSError, RuntimeError, aiohttp.ClientError) as error:  # uvloop raises RuntimeError once it is closed
            self.has_hung_up = True
            raise HandshakeFailed(f"the dialling end disconnected during the upgrade: {error}") from error
        self.response = ws
        return BinarySocket(ws, self._established, self._buffers)


def _refusal_for(error: HandshakeFailed) -> HttpRefusal:
    """The HTTP answer to a request that is rejected before the upgrade."""
    if isinstance(error, Unwelcome):
        return HttpRefusal(HTTPStatus.FORBIDDEN, reason=error.reason)
    if isinstance(error, VersionMismatch):
        spoken = ", ".join(offered_subprotocols())  # so that the other end can say who must upgrade
        return HttpRefusal(HTTPStatus.UPGRADE_REQUIRED, {hdrs.SEC_WEBSOCKET_PROTOCOL: spoken})
    return HttpRefusal(HTTPStatus.BAD_REQUEST)


def _source(wire: BinarySocket | AsgiSocket) -> str:
    """The host that a connection came from. Empty if it is unknown."""
    if isinstance(wire, AsgiSocket):
        return wire.source
    name = wire.transport.get_extra_info("peername")
    return str(name[0]) if isinstance(name, tuple) else ""


def _dialable(where: Address, name: tuple[str, int]) -> str:
    host, port = name[:2]
    if ipaddress.ip_address(host).is_unspecified:
        host = socket.gethostname()
    return str(replace(where, host=host, port=port))
