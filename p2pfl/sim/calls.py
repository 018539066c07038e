"""Asks sleeping seats once each, so that a round of a million clients holds only the few that work at the same time.

A request passes the usual link, codec and handlers. But the node and the roles of a seat are made when the request
arrives, and are dropped when the reply has left. Before and after that, the seat costs only its link. The packets are
those of a node that is dialled, asked and dismissed, so all virtual times are the same.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any, TypeVar

from p2pfl.errors import LinkClosed, LinkError, MessageError, P2pflError, RemoteError, RemoteProtocolError
from p2pfl.link.memory import GOODBYE_SECONDS, MemoryLink, MemoryNetwork
from p2pfl.node.connection import DUPLICATE, Connection
from p2pfl.node.flow.statistics import summed
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Replies
from p2pfl.sim.network import Network
from p2pfl.sim.presence import Presence
from p2pfl.sim.register import Register, id_of, name_of
from p2pfl.wire.codec import Body, encode
from p2pfl.wire.message import Message, Request
from p2pfl.wire.packet import Packet
from p2pfl.wire.session import Failed, Replied, Session

__all__ = ["Switchboard"]

ReplyT = TypeVar("ReplyT", bound=Message)


@dataclass(frozen=True, slots=True)
class Switchboard:
    """Links a node to sleeping seats of its world. `wake(seat)` makes a node with its roles, without starting it."""

    memory: MemoryNetwork
    wire: Network
    presence: Presence
    register: Register
    wake: Callable[[int], Node]

    def calls(self, node: Node, seats: Iterable[int]) -> SleeperCalls | None:
        """Link to the seats that are online; see Membership.calls."""
        wanted = sorted(set(seats))
        if node.id in self.memory.offline or not all(seat in self.register.sleepers for seat in wanted):
            return None
        return SleeperCalls(self, node, filter(self.presence.online, wanted))

    def release(self, peer_id: str) -> None:
        """Forget a seat whose link has ended, unless it has another one."""
        if peer_id not in self.memory.links:
            self.presence.end(peer_id)
            self.wire.forget(peer_id)


class SleeperCalls:
    """The links of one node to sleeping seats; see Calls."""

    def __init__(self, board: Switchboard, node: Node, seats: Iterable[int]) -> None:
        self.node = node
        self.links: dict[Peer, MemoryLink] = {}
        self.replies: _CallReplies[Any] | None = None
        self._ended = asyncio.Event()
        memory, context = board.memory, copy_context()
        caller = memory.transport(node.id)
        for seat in seats:
            peer = _CalledPeer(node, seat)
            board.presence.begin(seat, peer.id)
            if older := memory.links.get(peer.id):  # the last round's goodbye is still on its way
                next(reversed(older)).send(Session(0.0).bye(DUPLICATE))
            near, far = memory.join(caller, memory.transport(peer.id))
            near.deliver_to(_CallerEnd(self, peer), context)
            far.deliver_to(_SleeperEnd(board, seat, far), context)
            self.links[peer] = near
        self.peers = tuple(self.links)
        self._open = len(self.peers)

    def ask_all(self, request: Request[ReplyT]) -> Replies[ReplyT]:
        """The request to all seats, not yet sent."""
        assert self.replies is None, "a seat on call is asked once"
        self.replies = _CallReplies(self, request)
        return self.replies

    def link_ended(self, peer: Peer, error: LinkError) -> None:
        """Note the end of a link, which fails its open request."""
        if self.replies is not None:
            self.replies.settle(peer, error)
        self._open -= 1
        if not self._open:
            self._ended.set()

    async def close(self) -> None:
        """Say goodbye on all links, as `MemoryLink.close` does on one. The node keeps the counts of their traffic."""
        goodbye = LinkClosed(f"{self.node.id[:10]} said goodbye")
        for link in self.links.values():
            link.say_goodbye(goodbye)
        if self._open:
            with self.node.waiting("clients to say goodbye"), suppress(TimeoutError):
                async with asyncio.timeout(GOODBYE_SECONDS):
                    await self._ended.wait()
        unanswered = LinkClosed("said goodbye, but got no answer")
        for link in self.links.values():
            link.abort(unanswered)
        self.node.count_traffic(summed(link.statistics for link in self.links.values()))
        self.links, self.peers, self.replies = {}, (), None


class _CalledPeer(Peer):
    """A sleeping seat as its caller sees it. The caller's table needs no record of it."""

    __slots__ = ("_seat",)

    def __init__(self, node: Node, seat: int) -> None:
        super().__init__(node, id_of(seat))
        self._seat = seat

    @property
    def seat(self) -> int:
        return self._seat

    @property
    def name(self) -> str:
        return name_of(self._seat)


class _CallReplies(Replies[ReplyT]):
    """The replies of sleeping seats. The request is the first on each link, so all links carry the same packet."""

    def __init__(self, calls: SleeperCalls, request: Request[ReplyT]) -> None:
        super().__init__(calls.node, dict.fromkeys(calls.peers, request))
        self._calls = calls
        self._encoded = encode(request)
        self._session = Session(0.0)
        self._number, self._packet = self._session.ask(self._encoded)

    def _body(self, peer: Peer) -> Body:
        return self._encoded

    def _begin(self, peer: Peer, body: Body) -> None:
        link = self._calls.links[peer]
        if link.error is not None:
            self.settle(peer, link.error)
        else:
            peer.dispatch.release(peer.id, body)
            link.send(self._packet)

    def receive(self, peer: Peer, packet: Packet) -> None:
        """Decode the answer of a seat, unless its request was cancelled."""
        if self._over:
            return
        session, dispatch, tag = Session(0.0), peer.dispatch, self._encoded.tag
        session.ask(self._encoded)
        match session.receive(packet, 0.0):
            case Replied(_, content):
                try:
                    reply = dispatch.checked(self._kinds, content)
                except RemoteProtocolError as error:
                    peer.strike(str(error))
                    self.settle(peer, RemoteError(peer.label, tag, str(error)))
                else:
                    if dispatch.tap is not None:
                        dispatch.tap.received(peer.id, content)
                    self.settle(peer, reply)
            case Failed(_, reason, failure):
                self.settle(peer, failure(peer.label, tag, reason))

    def settle(self, peer: Peer, result: Message | P2pflError) -> None:
        """End the request to a seat, if it is still open."""
        if peer in self.waiting and not self._over:
            self._settle(peer, result)

    def _cancel(self) -> None:
        super()._cancel()
        cancel = self._session.cancel(self._number)
        for peer, link in self._calls.links.items() if self.waiting else ():
            if peer in self.waiting and not link.withdraw(self._packet):
                link.send(cancel)


class _End:
    """The base of both receivers. Links in memory neither announce nor refuse packets."""

    __slots__ = ()

    def admit(self, head: bytes, sizes: tuple[int, ...]) -> bool | None:
        raise AssertionError("a link in memory passes buffers by reference")

    def packet_refused(self, packet: Packet, error: MessageError) -> None:
        raise AssertionError("a link in memory checks a packet when it is sent")


class _CallerEnd(_End):
    """Receives what one sleeping seat sends."""

    __slots__ = ("_calls", "_peer")

    def __init__(self, calls: SleeperCalls, peer: Peer) -> None:
        self._calls = calls
        self._peer = peer

    def packet_received(self, packet: Packet) -> None:
        if self._calls.replies is not None:
            self._calls.replies.receive(self._peer, packet)

    def link_closed(self, error: LinkError) -> None:
        self._calls.link_ended(self._peer, error)


class _SleeperEnd(_End):
    """Receives for one sleeping seat. It has a node only while a handler runs."""

    __slots__ = ("_board", "_connection", "_link", "_node", "_seat")

    def __init__(self, board: Switchboard, seat: int, link: MemoryLink) -> None:
        self._board = board
        self._seat = seat
        self._link = link
        self._node: Node | None = None  # None: the request has not arrived
        self._connection: Connection | None = None

    def packet_received(self, packet: Packet) -> None:
        if self._connection is not None:
            self._connection.packet_received(packet)
        elif packet.said is not None and packet.said[0] == "ask":  # a late cancellation needs no node
            self._node = node = self._board.wake(self._seat)
            node.home.enter()
            self._connection = Connection(Peer(node, self._link.remote), self._link, node.settings, node.home)
            self._connection.packet_received(packet)
            for handler in self._connection.handlers:
                handler.add_done_callback(self._sleep)

    def link_closed(self, error: LinkError) -> None:
        if self._connection is not None:
            self._connection.cancel_handlers()
        self._board.release(self._link.local)

    def _sleep(self, handler: asyncio.Task[None]) -> None:
        vars(self._node).clear()  # breaks reference cycles, since garbage is rarely collected
        self._node = self._connection = None
        self._board.register.drop(self._seat)
