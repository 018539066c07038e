"""The reader's end of a stream. `streams` has the sender's end and the messages between them."""

import asyncio
from contextlib import AbstractContextManager, suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, Self, cast

from p2pfl.errors import (
    LinkClosed,
    LinkError,
    MessageError,
    MessageMismatch,
    P2pflError,
    RemoteError,
    RemoteProtocolError,
    UserError,
)
from p2pfl.node.flow.handling import patiently
from p2pfl.node.flow.streams import STREAM_NUMBER, STREAMED, WINDOW, Sender, StreamEnded, Taken
from p2pfl.wire.codec import Body, Incoming, MismatchError, encode
from p2pfl.wire.message import Message, Request, Stream, answer_of

if TYPE_CHECKING:
    from p2pfl.node.connection import Connection
    from p2pfl.node.dispatch import Dispatch

__all__ = ["Reading", "StreamSource"]


class StreamSource(Sender, Protocol):
    """The peer that sends a stream, as far as the reader needs it; see Peer."""

    @property
    def name(self) -> str: ...
    @property
    def label(self) -> str: ...
    @property
    def dispatch(self) -> Dispatch: ...
    async def room_to_ask(self, *, is_own: bool = False) -> Connection: ...
    def waiting(self, what: str) -> AbstractContextManager[Any]: ...


class Reading[PartT: Message]:
    """The reader's end of a stream; see `Peer.stream`."""

    def __init__(self, peer: StreamSource, request: Request[Stream[PartT]]) -> None:
        """Raises MessageError for a request that cannot be sent, or whose reply is not a stream."""
        answer, name = answer_of(type(request)), type(request).__name__
        if not answer.streamed:
            raise MessageError(f"{name} has a single reply; write await peer.ask({name}(...)), not peer.stream")
        self._peer = peer
        self._body = encode(request)
        self._kinds = answer.kinds
        self._open: tuple[Connection, int, int] | None = None  # with the numbers of the request and of the stream
        self._parts: dict[int, PartT] = {}  # parts that have arrived and were not read yet, by number
        self._taken = 0  # parts that were read
        self._told = 0  # number of read parts that the peer knows of
        self._granted = 0  # the same, including a number that is being sent now
        self._end: Message | P2pflError | None = None
        self._more: asyncio.Future[None] | None = None  # made by a loop that waits

    async def __aenter__(self) -> Stream[PartT]:
        if self._open is not None:
            raise UserError("a stream can be read only once; call peer.stream(...) again")
        streams = self._peer.dispatch.streams
        connection = await self._peer.room_to_ask(is_own=self._body.is_own)
        stream = streams.read(self, self._peer)
        try:
            request = connection.ask(_numbered(self._body, stream), STREAMED, self.ended)
        except MessageError:
            streams.leave(self._peer, stream)
            raise
        self._open = connection, request, stream
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._open is not None:
            connection, request, stream = self._open
            self._peer.dispatch.streams.leave(self._peer, stream)
            connection.cancel(request)  # does nothing once the stream has ended
            self._parts.clear()
            self._end = UserError("this stream is closed; read it within `async with peer.stream(...) as parts:`")
            self._wake()

    def __aiter__(self) -> Self:
        if self._open is None:
            raise UserError(
                "this stream has not started; write `async with peer.stream(request) as parts:`, and in that block "
                "`async for part in parts:`"
            )
        return self

    async def __anext__(self) -> PartT:
        """The next part. Raises StopAsyncIteration after the last one, or the error that ended the stream."""
        if self._more is not None and not self._more.done():
            raise UserError("two loops read one stream; read it in one loop, and pass the parts on")
        while self._taken not in self._parts:
            if self._end is not None:
                self._check_end(self._end)
            if self._taken > self._told:
                await self._tell_taken()
                continue  # the part or the end may have arrived meanwhile
            self._more = asyncio.get_running_loop().create_future()
            with self._peer.waiting(f"the next part of {self._body.tag} from {self._peer.name}"):
                await patiently(self._more)
        if self._taken - self._told >= WINDOW // 2:
            await self._tell_taken()
        part = self._parts.pop(self._taken)
        self._taken += 1
        return part

    def _check_end(self, end: Message | P2pflError) -> None:
        """Raise the error that ends the stream, if no parts are left. The end may arrive before the last parts."""
        if isinstance(end, P2pflError):
            raise end
        assert isinstance(end, StreamEnded)
        if end.parts > self._taken:
            return
        if end.stopping:
            raise LinkClosed(f"{self._peer.label} is stopping, which ends the stream of {self._body.tag}")
        if end.failure is not None:
            raise RemoteError(self._peer.label, self._body.tag, end.failure)
        raise StopAsyncIteration

    async def _tell_taken(self) -> None:
        if self._open is not None:
            self._granted = taken = self._taken
            with suppress(LinkError):  # the request fails then, which ends the stream
                await self._peer.tell_encoded(encode(Taken(self._open[2], taken)))
            self._told = taken

    def arrived(self, number: int, content: Incoming) -> None:
        """Add a part. Raises RemoteProtocolError if it does not belong to this stream."""
        if not self._taken <= number < self._granted + WINDOW or number in self._parts:
            raise RemoteProtocolError(f"part {number} of a stream arrived out of turn")
        try:
            self._parts[number] = cast("PartT", self._peer.dispatch.checked(self._kinds, content))
        except RemoteProtocolError as error:
            failure = MessageMismatch if isinstance(error, MismatchError) else RemoteError
            self.ended(failure(self._peer.label, self._body.tag, str(error)))
            raise
        self._wake()

    def ended(self, end: Message | P2pflError) -> None:
        """Note that no more parts will be sent. If all have arrived, a link that is lost later does no harm."""
        known = self._end
        if known is None or (isinstance(known, StreamEnded) and known.parts > self._taken + len(self._parts)):
            self._end = end
        self._wake()

    def _wake(self) -> None:
        if self._more is not None and not self._more.done():
            self._more.set_result(None)


def _numbered(body: Body, stream: int) -> Body:
    """Add the number of the stream to an encoded request."""
    fields = b"" if body.json == b"{}" else b"," + body.json[1:-1]
    return body.reworded(body.wire_tag, b'{"%b":%d%b}' % (STREAM_NUMBER.encode(), stream, fields))
