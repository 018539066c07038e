"""Requests to many peers, the same for all or one for each. Replies are given in the order in which they arrive."""

from __future__ import annotations  # noqa: TID251 - or notebooks could not show the public signatures

import asyncio
import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Protocol, Self, TypeGuard, cast

from p2pfl.errors import LinkClosed, LinkError, P2pflError, RemoteUnready, UserError
from p2pfl.link.base import LinkStatistics
from p2pfl.node.connection import Connection
from p2pfl.node.flow.handling import patiently
from p2pfl.node.peer import Peer
from p2pfl.wire.codec import Body, encode
from p2pfl.wire.message import Message, Request, replies_to

if TYPE_CHECKING:
    from p2pfl.node.services import Services

__all__ = ["Asking", "Caller", "Calls", "Replies"]

_PROGRESS_BYTES = 1 << 18  # a large transfer that gets this much further between two losses makes progress


class Asking[ReplyT: Message](ABC):
    """Requests to many peers, sent when the block is entered. See Replies."""

    failed: dict[Peer, P2pflError]
    """The error of each peer that has not replied: its link was lost, or its handler failed."""
    waiting: set[Peer]
    """Peers that have neither replied nor failed."""
    call: str = ""
    """The kind of the requests, by which peers have paces; empty if these peers have none."""
    may_grow = False
    """Whether peers may enter `waiting` later, or leave it for a while."""

    @abstractmethod
    async def __aenter__(self) -> Replies[ReplyT]: ...

    @abstractmethod
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...


class Calls(Protocol):
    """Links to nodes on call, for one request."""

    peers: tuple[Peer, ...]
    """The nodes that were reached, by seat. Only `ask_all` sends to them."""

    def ask_all[ReplyT: Message](self, request: Request[ReplyT]) -> Asking[ReplyT]:
        """The request to all of them, not yet sent."""

    async def close(self) -> None:
        """End the links."""


Caller = Callable[[Iterable[int]], Calls | None]
"""Links to the available ones of these seats on call, at less cost than `Node.call`. None: that is not possible."""


@dataclass(slots=True)
class _Patience:
    """The deadline of a lost peer, and how far its transfers had got."""

    until: float = -math.inf
    moved: int = 0  # bytes on all links, at the last loss
    resumed: int = 0  # transfers, likewise
    furthest: int = 0  # the most bytes of one link, among those since a transfer was last resumed

    def new_bytes(self, counts: LinkStatistics) -> int:
        """The bytes since the last loss. A link that has resumed nothing has first repeated those of earlier ones."""
        moved = counts.bytes_sent + counts.bytes_received - self.moved
        self.moved += moved
        if counts.transfers_resumed > self.resumed:
            self.resumed = counts.transfers_resumed
            self.furthest = 0
            return moved
        new = max(0, moved - self.furthest)
        self.furthest += new
        return new


class Replies[ReplyT: Message](Asking[ReplyT]):
    """`async with node.ask_all(peers, request) as replies: async for peer, reply in replies: ...`

    The loop ends when every peer has replied or failed. Leaving the block cancels open requests, also at the peers.
    `failed` has the error of each peer that has not replied: its link was lost, or its handler failed.

    If a peer is lost without a goodbye, even before the request, it has `rejoin_seconds` to return. Then it is asked
    again, so its handler may get the same request several times.
    """

    arrived_at: dict[Peer, float]
    """The time of each reply on the event loop's clock, which may be long before it is read."""

    def __init__(self, node: Services, requests: Mapping[Peer, Request[ReplyT]], rejoin_seconds: float = 0.0) -> None:
        """`requests`: all of the same type. A request that goes to several peers is encoded once."""
        self.failed = {}
        self.waiting = set(requests)
        self.arrived_at = {}
        self._left_open: dict[Peer, asyncio.Future[None]] = {}
        self._node = node
        self._rejoin_seconds = rejoin_seconds
        self._requests = requests
        self._bodies: dict[int, Body] = {}  # by id() of the request
        self._kinds: tuple[type[Message], ...] = ()  # types of the replies; empty if no peer is asked
        for request in requests.values():
            self._kinds = replies_to(request)
            self.call = type(request).__name__
            break
        self._open: dict[Peer, tuple[Connection, int]] = {}
        self._arrived: deque[tuple[Peer, ReplyT]] = deque()
        self._more: asyncio.Future[None] | None = None  # made by a loop that waits
        self._behind: set[asyncio.Task[None]] = set()  # requests that wait for a busy peer, or for a lost one to return
        self._patience: dict[Peer, _Patience] = {}  # for each lost peer
        self._begun = self._over = False

    async def __aenter__(self) -> Self:
        self._node.home.check()
        self._begun = True
        try:
            for peer in sorted(self.waiting, key=lambda peer: (peer.seat is None, peer.seat, peer.id)):
                self._begin(peer, self._body(peer))
        except P2pflError:
            self._cancel()
            raise
        self._node.watch_waits()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._cancel()
        if self._behind:
            await asyncio.wait(self._behind)

    def __aiter__(self) -> Self:
        if not self._begun:
            raise UserError(
                "the requests have not been sent yet; write `async with node.ask_all(peers, request) as replies:`, and "
                "in that block `async for peer, reply in replies:`"
            )
        return self

    async def __anext__(self) -> tuple[Peer, ReplyT]:
        if self._more is not None and not self._more.done():
            raise UserError("two loops read the same replies; read them in one loop, and start a task for each reply")
        while not self._arrived:
            if not self._expects_more or self._over:
                raise StopAsyncIteration
            self._more = asyncio.get_running_loop().create_future()
            await patiently(self._more)
        return self._arrived.popleft()

    @property
    def _expects_more(self) -> bool:
        return bool(self.waiting)

    def leave_open(self, peer: Peer) -> asyncio.Future[None]:
        """Let a request outlast the block. The future ends with its reply, which is dropped.

        It is cancelled if the request fails, and cancelling it withdraws the request.
        """
        replied = self._left_open[peer] = asyncio.get_running_loop().create_future()
        if peer in self._open:
            connection, number = self._open.pop(peer)
            replied.add_done_callback(lambda _: connection.cancel(number))
        else:
            replied.cancel()
        return replied

    def _body(self, peer: Peer) -> Body:
        """The encoded request for a peer."""
        request = self._requests[peer]
        if (body := self._bodies.get(id(request))) is None:
            body = self._bodies[id(request)] = encode(request)
        return body

    def _begin(self, peer: Peer, body: Body) -> None:
        try:
            connection = peer.connection()
        except LinkError as error:
            if self._rejoin_seconds and peer.lost_at is not None:
                self._later(self._ask_again(peer, error, self._until(peer), self._node.changes))
            else:
                self._settle(peer, error)
        else:
            if connection.may_ask(is_own=body.is_own):
                self._ask(peer, connection, body)
            else:
                self._later(self._ask_later(peer, body))

    def _ask(self, peer: Peer, connection: Connection, body: Body) -> None:
        def sink(result: Message | P2pflError) -> None:
            if (replied := self._left_open.get(peer)) is not None:
                if isinstance(result, P2pflError):
                    replied.cancel()
                elif not replied.done():
                    replied.set_result(None)
                return
            del self._open[peer]
            if self._rejoin_seconds and _may_come_back(result) and self._is_worth_waiting(peer, result):
                self._later(self._ask_again(peer, result, self._until(peer), self._node.changes))
            else:
                self._settle(peer, result)

        self._open[peer] = connection, connection.ask(body, self._kinds, sink)

    def _is_worth_waiting(self, peer: Peer, error: P2pflError) -> bool:
        """Whether a peer that may come back after this error is asked again."""
        return True

    def _later(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._behind.add(task)
        task.add_done_callback(self._behind.discard)

    async def _ask_later(self, peer: Peer, body: Body) -> None:
        try:
            self._ask(peer, await peer.room_to_ask(is_own=body.is_own), body)
        except P2pflError as error:
            self._settle(peer, error)

    def _until(self, peer: Peer) -> float:
        """The deadline for a peer to return. A peer that is lost repeatedly without progress gets no new deadline."""
        now = asyncio.get_running_loop().time()
        is_first_loss = peer not in self._patience
        patience = self._patience.setdefault(peer, _Patience())
        has_progress = patience.new_bytes(peer.counts()) >= _PROGRESS_BYTES
        if is_first_loss:
            patience.furthest = 0  # those bytes include all earlier requests
        if has_progress or now > patience.until + self._rejoin_seconds:
            patience.until = now + self._rejoin_seconds
        return patience.until

    async def _ask_again(self, peer: Peer, error: LinkError | RemoteUnready, until: float, looked: int) -> None:
        """Ask again when the peer has returned.

        If it is linked but not ready, its next membership record shows that it is. That may arrive before this task
        begins, so `looked` is the node's count of changes at the time of the error.
        """
        try:
            async with asyncio.timeout_at(until):
                if isinstance(error, RemoteUnready):
                    await self._node.change(looked)
                while not peer.connected:
                    await self._node.change()
        except TimeoutError, LinkClosed:  # the deadline has passed, or the node has stopped
            self._settle(peer, error)
        else:
            await self._ask_later(peer, self._body(peer))

    def _settle(self, peer: Peer, result: Message | P2pflError) -> None:
        self.waiting.discard(peer)
        if isinstance(result, P2pflError):
            self.failed[peer] = result
        else:
            self._arrived.append((peer, cast("ReplyT", result)))
            self.arrived_at[peer] = asyncio.get_running_loop().time()
        self._wake()

    def _wake(self) -> None:
        if self._more is not None and not self._more.done():
            self._more.set_result(None)

    def _cancel(self) -> None:
        self._over = True
        self._rejoin_seconds = 0.0
        for task in self._behind:
            task.cancel()
        for connection, number in self._open.values():
            connection.cancel(number)
        self._open.clear()
        self._requests, self._bodies = {}, {}  # a request that is left open must not hold their models


def _may_come_back(result: Message | P2pflError) -> TypeGuard[LinkError | RemoteUnready]:
    """Whether to wait for a peer: it was lost without a goodbye, or is not ready yet."""
    return isinstance(result, (LinkError, RemoteUnready)) and not isinstance(result, LinkClosed)
