"""Carries the messages of a Flower app between its server and its clients. This module does not need flwr.

The content of a message is opaque here. A client saves its state and its reply before the reply leaves. If the link is
lost or the client restarts, the server asks again, and the app does not see that message a second time.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from p2pfl.compute.daemons import Daemons
from p2pfl.errors import LinkError, RemoteProtocolError, RemoteUnready
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.journal.state import State
from p2pfl.node.events import CourseEnded
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, TensorSpec

__all__ = [
    "Answer", "AppClient", "AppServer", "Deliver", "Delivered", "EndApp", "Handled", "as_bytes", "as_tensors",
]  # fmt: skip

_CONTENT = "content"
_RETRY_SECONDS = 0.2
_LINGER_SECONDS = 5.0  # for clients to confirm the end


class Delivered(Message, reveals=Reveals.APP_MESSAGE):
    """The reply of a ClientApp: its records or, if `code` is one of Flower's error codes, a reason."""

    content: Tensors
    code: int | None = None
    reason: str = ""


class Deliver(Request[Delivered], reveals=Reveals.APP_MESSAGE):
    """Give this message to your ClientApp. Rounds count from 0; -1 is before the first."""

    id: str
    kind: str
    group: str
    round: int
    ttl_seconds: float
    content: Tensors


class AppEnded(Message, reveals=Reveals.NOTHING):
    """The answer to EndApp."""


class EndApp(Request[AppEnded], reveals=Reveals.NOTHING):
    """The ServerApp has ended, after so many rounds."""

    rounds: int
    failed: bool


def as_tensors(content: bytes) -> Tensors:
    """Bytes in the form that a link can send at any size."""
    return Tensors((TensorSpec(_CONTENT, "u8", (len(content),)),), (memoryview(content),))


def as_bytes(content: Tensors) -> bytes:
    """The reverse of `as_tensors`. Raises RemoteProtocolError."""
    if list(content) != [_CONTENT]:
        raise RemoteProtocolError(f"received {content}; a message of a Flower app has one tensor, {_CONTENT!r}")
    return bytes(content[_CONTENT])


class Handled(NamedTuple):
    """The reply of a ClientApp to a message, and its state afterwards."""

    reply: Delivered
    state: bytes


Answer = Callable[[Deliver, bytes], Handled]
"""Runs a ClientApp on a message and its state so far."""


class AppClient:
    """The client of a Flower app."""

    server = 0

    def __init__(self, answer: Answer, thread: Daemons, journal: Journal | None = None) -> None:
        """`thread`: runs `answer`; the clients of a simulation share one."""
        self.end: EndApp | None = None
        self.failure: str | None = None
        """The last error of the app, as long as it has answered nothing else."""
        self._succeeded = False
        self._answer, self._thread, self._journal = answer, thread, journal
        self._turn, self._over = asyncio.Lock(), asyncio.Event()
        self._state = b""
        self._last: tuple[str, Delivered] | None = None
        if journal is not None and (kept := journal.intact(JournalEntry.FLOWER)) is not None:
            self._restore(kept)

    async def run(self, node: Node) -> None:
        with node.waiting("the end of the app"):
            await self._over.wait()

    @Deliver.handler
    async def deliver(self, request: Deliver, peer: Peer) -> Delivered:
        require_seat(peer, self.server)
        reply: asyncio.Future[Delivered] = asyncio.get_running_loop().create_future()
        peer.node.spawn(self._handle(request, reply))  # it outlasts the request, so that no state is lost
        return await reply

    @EndApp.handler
    async def finish(self, request: EndApp, peer: Peer) -> AppEnded:
        require_seat(peer, self.server)
        self.end = request
        peer.node.emit(CourseEnded(request.rounds, f"the ServerApp has {'failed' if request.failed else 'ended'}"))
        self._over.set()
        return AppEnded()

    async def _handle(self, request: Deliver, reply: asyncio.Future[Delivered]) -> None:
        async with self._turn:
            if reply.cancelled():
                return
            try:
                found = await self._reply_to(request)
            except Exception as error:  # noqa: BLE001 - the handler raises it
                if not reply.cancelled():
                    reply.set_exception(error)
            else:
                if not reply.cancelled():
                    reply.set_result(found)

    async def _reply_to(self, request: Deliver) -> Delivered:
        if self._last is not None and self._last[0] == request.id:
            return self._last[1]
        loop = asyncio.get_running_loop()
        reply, state = await loop.run_in_executor(self._thread, self._answer, request, self._state)
        if self._journal is not None:
            await self._journal.keep(JournalEntry.FLOWER, _stored(request.id, reply, state))
            self._last = request.id, reply
        self._state = state
        self._succeeded |= reply.code is None
        self.failure = None if self._succeeded else reply.reason
        return reply

    def _restore(self, kept: State) -> None:
        content, self._state = (np.asarray(kept[name]).tobytes() for name in (_CONTENT, "state"))
        code = int(kept["code"]) if "code" in kept else None
        self._last = str(kept["id"]), Delivered(as_tensors(content), code, str(kept["reason"]))


def _stored(message: str, reply: Delivered, state: bytes) -> State:
    arrays = {_CONTENT: np.frombuffer(reply.content[_CONTENT], np.uint8), "state": np.frombuffer(state, np.uint8)}
    return {**arrays, "id": message, "reason": reply.reason, **({} if reply.code is None else {"code": reply.code})}


@dataclass(eq=False)
class AppServer:
    """The server's end of the links to the clients in seats 1 to `clients`. Use it on the node's event loop."""

    node: Node
    clients: int
    rejoin_seconds: float = 0.0
    """The time that a message waits for a client without a link."""

    def __post_init__(self) -> None:
        self._turns: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def seats(self) -> list[int]:
        """The seats of the clients that are linked, or for which a message still waits.

        Flower's strategies give a message up as soon as its node is not listed, which would cut `rejoin_seconds` short.
        """
        seats = range(1, self.clients + 1)
        return [seat for seat in seats if self.node.at(seat) is not None or self._turns[seat].locked()]

    async def ask(self, seat: int, request: Deliver) -> Delivered:
        """The reply of a client, which gets one message at a time.

        Raises LinkError if it stays away, TimeoutError after the message's time to live, and as `Peer.ask` does.
        """
        async with asyncio.timeout(request.ttl_seconds), self._turns[seat]:
            while True:
                peer = await self._linked(seat)
                try:
                    return await peer.ask(request)
                except RemoteProtocolError:
                    raise
                except LinkError, RemoteUnready:  # it may be restarting
                    await asyncio.sleep(_RETRY_SECONDS)

    async def end(self, rounds: int, *, failed: bool) -> None:
        """Tell the clients that the ServerApp has ended."""
        peers = filter(None, map(self.node.at, await self.seats()))
        with suppress(TimeoutError):
            async with asyncio.timeout(_LINGER_SECONDS), self.node.ask_all(peers, EndApp(rounds, failed)) as replies:
                async for _ in replies:
                    pass

    async def _linked(self, seat: int) -> Peer:
        if not 1 <= seat <= self.clients:
            raise LinkError("the run has no such node")
        if (peer := self.node.at(seat)) is not None:
            return peer
        try:
            async with asyncio.timeout(self.rejoin_seconds):
                return (await self.node.meet([seat]))[0]
        except TimeoutError:
            raise LinkError(f"it had no link for {self.rejoin_seconds:g} s") from None
