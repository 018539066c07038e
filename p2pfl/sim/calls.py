"""Asks sleeping seats once each, so that a round of a million clients holds only the few that work at the same time.

A request passes the usual link, session, codec and handlers. But the roles of the seats are made in waves, as the
requests arrive, and each is dropped when its reply has left. Before and after that, a seat costs only its link. The
packets are those of a node that is dialled, asked and dismissed, so all virtual times are the same.
"""

import asyncio
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any

from p2pfl.errors import LinkClosed, LinkError, MessageError, P2pflError, RemoteError, RemoteProtocolError
from p2pfl.link.memory.network import GOODBYE_SECONDS, MemoryLink, MemoryNetwork
from p2pfl.node.connection import DUPLICATE, Connection
from p2pfl.node.dispatch import Dispatch
from p2pfl.node.flow.statistics import summed
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Replies
from p2pfl.sim.network import Network
from p2pfl.sim.presence import Presence
from p2pfl.sim.register import id_of, name_of
from p2pfl.wire.codec import Body, Incoming, encode, unpack
from p2pfl.wire.message import Message, Request
from p2pfl.wire.packet import Packet
from p2pfl.wire.session import Failed, Session

__all__ = ["Switchboard"]

_WAVE = 256  # seats whose roles are made together, which is faster than making each for its request


@dataclass(frozen=True, slots=True)
class Switchboard:
    """Links a node to sleeping seats of its world. `wake(seat)` makes the roles of a seat, as a table of handlers."""

    memory: MemoryNetwork
    wire: Network
    presence: Presence
    sleepers: Container[int]
    wake: Callable[[int], Dispatch]

    def calls(self, node: Node, seats: Iterable[int]) -> SleeperCalls | None:
        """Link to the seats that are online; see Caller."""
        wanted = sorted(set(seats))
        if node.id in self.memory.offline or not all(seat in self.sleepers for seat in wanted):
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
        self.board = board
        self.node = node
        assert node.seat is not None, "every node of a world has a seat"
        self.seat = node.seat
        self.host = Node(transport=board.memory.transport("sleepers"), settings=node.settings)
        """The node that the handlers of all seats get. It has no links, and is never started."""
        self.host.home.enter()
        self.links: dict[Peer, MemoryLink] = {}
        self.replies: _CallReplies[Any] | None = None
        self._ended = asyncio.Event()
        memory, context = board.memory, copy_context()
        caller = memory.transport(node.id)
        wave: list[_SleeperEnd] = []
        for seat in seats:
            peer = _SeatedPeer(node, seat, node.dispatch)
            board.presence.begin(seat, peer.id)
            if older := memory.links.get(peer.id):  # the last round's goodbye is still on its way
                next(reversed(older)).send(Session(0.0).bye(DUPLICATE))
            near, far = memory.join(caller, memory.transport(peer.id))
            near.deliver_to(_CallerEnd(self, peer), context)
            wave = wave if len(wave) < _WAVE else []
            far.deliver_to(_SleeperEnd(self, seat, far, wave), context)
            self.links[peer] = near
        self.peers = tuple(self.links)
        self._open = len(self.peers)

    def ask_all[ReplyT: Message](self, request: Request[ReplyT]) -> Replies[ReplyT]:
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
        goodbye = LinkClosed("the other end said goodbye", fault="goodbye")
        for link in self.links.values():
            link.say_goodbye(goodbye)
        if self._open:
            with self.node.waiting("clients to say goodbye"), suppress(TimeoutError):
                async with asyncio.timeout(GOODBYE_SECONDS):
                    await self._ended.wait()
        unanswered = LinkClosed("said goodbye, but got no answer", fault="closed")
        for link in self.links.values():
            link.abort(unanswered)
        self.node.count_traffic(summed(link.statistics for link in self.links.values()))
        self.links, self.peers, self.replies = {}, (), None


class _SeatedPeer(Peer):
    """One end of a call, as the other sees it. It needs no record in a table, and `dispatch` handles its messages."""

    __slots__ = ("_dispatch", "_seat")

    def __init__(self, node: Node, seat: int, dispatch: Dispatch) -> None:
        super().__init__(node, id_of(seat))
        self._seat = seat
        self._dispatch = dispatch

    @property
    def seat(self) -> int:
        return self._seat

    @property
    def name(self) -> str:
        return name_of(self._seat)

    @property
    def dispatch(self) -> Dispatch:
        return self._dispatch


class _CallReplies[ReplyT: Message](Replies[ReplyT]):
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
        kind, _, content = unpack(packet)
        if kind == "reply":
            self.settle(peer, self._decoded(peer, content))
            return
        session = Session(0.0)
        session.ask(self._encoded)
        if isinstance(failed := session.receive(packet, 0.0), Failed):
            self.settle(peer, failed.failure(peer.label, self._encoded.tag, failed.reason, self._encoded.task))

    def _decoded(self, peer: Peer, content: Incoming) -> Message | RemoteError:
        dispatch = self._calls.node.dispatch
        try:
            reply = dispatch.checked(self._kinds, content)
        except RemoteProtocolError as error:
            peer.strike(str(error))
            return RemoteError(peer.label, self._encoded.tag, str(error), self._encoded.task)
        if dispatch.tap is not None:
            dispatch.tap.received(peer.id, content)
        return reply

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
    """The base of both receivers. They stand for nodes that have agreed on their model."""

    __slots__ = ()

    def admit(self, head: bytes, sizes: tuple[int, ...]) -> bool | None:
        return True

    def packet_refused(self, packet: Packet, error: MessageError) -> None:
        raise error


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
    """Receives for one sleeping seat. It has roles from the first request in its `wave` until it has answered."""

    __slots__ = ("_calls", "_connection", "_link", "_seat", "_wave")

    def __init__(self, calls: SleeperCalls, seat: int, link: MemoryLink, wave: list[_SleeperEnd]) -> None:
        self._calls = calls
        self._seat = seat
        self._link = link
        self._connection: Connection | None = None
        self._wave = wave
        wave.append(self)

    def packet_received(self, packet: Packet) -> None:
        for end in self._wave:
            end._wake()
        self._wave.clear()
        if (connection := self._connection) is not None:  # else this is a cancellation that came too late
            connection.packet_received(packet)
            for handler in connection.handlers:
                handler.add_done_callback(self._sleep)

    def link_closed(self, error: LinkError) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.cancel_handlers()
        self._calls.board.release(self._link.local)

    def _wake(self) -> None:
        if self._link.error is None:
            calls, host = self._calls, self._calls.host
            caller = _SeatedPeer(host, calls.seat, calls.board.wake(self._seat))
            self._connection = Connection(caller, self._link, host.settings, host.home)

    def _sleep(self, handler: asyncio.Task[None]) -> None:
        self._connection = None
