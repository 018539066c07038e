"""Streamed replies: one end yields parts in an async generator, the other reads them with `async for`.

    reader                                            handler
    request, with the stream's number  ----------->  starts the generator
                                        <-----------  Part: at most WINDOW more than the reader has taken
    Taken                               ----------->  allows more parts
                                        <-----------  the reply, StreamEnded: how many parts there were

The request stays open as long as its stream. So it ends like any request: leaving the block cancels the generator,
and so does a lost link. Parts have numbers, since short messages overtake large ones.
"""

import asyncio
import itertools
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any, Protocol

import orjson

from p2pfl.errors import LinkError, MessageError, P2pflError, RemoteProtocolError
from p2pfl.node.flow.handling import patiently
from p2pfl.wire.codec import Body, Incoming, MismatchError, decode, encode
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals

__all__ = ["STREAMED", "STREAM_NUMBER", "WINDOW", "Reader", "Sender", "StreamEnded", "Streams", "Taken"]

WINDOW = 16  # parts that were sent but not read yet
WINDOW_BYTES = 4 << 20  # of tensors in unread parts; no more parts are made beyond this
_PART = "stream/part"
STREAM_NUMBER = "stream number"  # a field of the request; the space keeps it apart from the fields of any message


class Taken(Message, tag="stream/taken", reveals=Reveals.NOTHING):
    """The reader has read `parts` parts since the start of the stream."""

    stream: int
    parts: int


class StreamEnded(Message, tag="stream/ended", reveals=Reveals.NOTHING):
    """The reply to a request whose answer is a stream."""

    parts: int  # total number of parts
    failure: str | None = None  # the error, if the generator raised one
    stopping: bool = False  # the stream ended because the node stops


STREAMED = (StreamEnded,)
"""The reply types of a request that is answered by a stream."""


class Sender(Protocol):
    """The peer that sent a message, as far as handling it needs the peer; see Peer."""

    id: str

    async def tell_encoded(self, body: Body) -> None:
        """Send an encoded statement."""

    def strike(self, reason: str) -> None:
        """Count a violation of the protocol."""

    def line_ending(self) -> str | None:
        """Ask whether a line about this peer may be logged now.

        Gives the end of that line, or None if there were too many.
        """


class Reader(Protocol):
    """The reader's end of a stream."""

    def arrived(self, number: int, content: Incoming) -> None:
        """Add a part. Raises RemoteProtocolError if it does not belong to this stream."""

    def ended(self, end: Message | P2pflError) -> None:
        """Note that no more parts will be sent."""


class Streams:
    """All streams of a node: those that it reads, and those that its handlers send."""

    __slots__ = ("_numbers", "_readings", "_sources")

    addresses: tuple[str, ...] = ()  # closed like a listener when the node stops; see Listener

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._readings: dict[tuple[str, int], Reader] = {}  # by (id of the peer, number of the stream)
        self._sources: dict[tuple[str, int], OutgoingStream] = {}

    def takes(self, content: Incoming) -> bool:
        """Whether a message belongs to a stream."""
        return content.tag in (_PART, Taken.tag)

    def receive(self, peer: Sender, content: Incoming) -> None:
        """Handle a message of a stream, which may have ended already. Raises RemoteProtocolError."""
        if content.tag == Taken.tag:
            taken = decode(Taken, content)
            if (source := self._sources.get((peer.id, taken.stream))) is not None:
                source.taken(taken.parts)
            return
        match content.fields:
            case {"stream": int(stream), "number": int(number), "tag": str(tag), "part": dict(fields)}:
                if (reading := self._readings.get((peer.id, stream))) is not None:
                    reading.arrived(number, Incoming(tag, fields, content.buffers, content.long))
            case _:
                raise RemoteProtocolError("a part of a stream lacks the stream's number or its own")

    def read(self, reading: Reader, peer: Sender) -> int:
        """Register a reader. Gives the number of the new stream."""
        number = next(self._numbers)
        self._readings[peer.id, number] = reading
        return number

    def leave(self, peer: Sender, number: int) -> None:
        """Remove a reader."""
        self._readings.pop((peer.id, number), None)

    def lost(self, peer: Sender, error: LinkError) -> None:
        """End the streams from a peer after any of its links was lost, because parts may be lost with it."""
        for (peer_id, _), reading in self._readings.items():
            if peer_id == peer.id:
                reading.ended(error)

    def request(self, content: Incoming) -> tuple[int, Incoming]:
        """Split a request into the number of its stream and the request itself. Raises MismatchError."""
        fields = dict(content.fields)
        number = fields.pop(STREAM_NUMBER, None)
        if not isinstance(number, int):
            raise MismatchError(f"{content.tag} is answered by a stream here")
        return number, Incoming(content.wire_tag, fields, content.buffers, content.long)

    def source(self, peer: Sender, number: int) -> OutgoingStream:
        """Start a stream to a peer, with the number that the peer chose. Raises RemoteProtocolError."""
        key = (peer.id, number)
        if key in self._sources:
            raise RemoteProtocolError(f"stream {number} exists already")
        source = self._sources[key] = OutgoingStream(peer, number, lambda: self._sources.pop(key))
        return source

    async def close(self) -> None:
        """End the streams that handlers send, because they may never end themselves. See Listener."""
        for source in self._sources.values():
            source.stop()


class OutgoingStream:
    """The sender's end of a stream. A slow reader slows down the generator."""

    def __init__(self, peer: Sender, number: int, forget: Callable[[], object]) -> None:
        self._peer = peer
        self._number = number
        self._forget = forget
        self._sizes = deque[int]()  # bytes of each part that the reader has not read yet
        self._sent = 0
        self._room = asyncio.Event()
        self._room.set()
        self._task: asyncio.Task[Any] | None = None
        self._stopping = False

    async def send_all(self, parts: AsyncGenerator[Message], kinds: tuple[type[Message], ...]) -> str | None:
        """Send all parts until the generator ends, the node stops, or the link is lost. Gives the reason if it was
        lost.

        Raises the generator's error, and MessageError for a part that is not one of `kinds` or cannot be sent.
        """
        self._task = asyncio.current_task()
        try:
            async with aclosing(parts):
                while not self._stopping:
                    if not self._room.is_set():
                        await patiently(self._room.wait())
                    try:
                        part = await anext(parts)
                    except StopAsyncIteration:
                        break
                    if not isinstance(part, kinds):
                        raise MessageError(f"the handler yielded a {type(part).__name__}")
                    try:
                        await self._send(encode(part))
                    except LinkError as error:
                        return str(error)
        except asyncio.CancelledError:
            if not self._stopping or self._task is None or self._task.uncancel():
                raise  # another caller has cancelled this as well
        finally:
            self._task = None
            self._forget()
        return None

    async def _send(self, body: Body) -> None:
        part = _wrapped(body, self._number, self._sent)
        self._sizes.append(body.bulk)
        self._look_for_room()
        self._sent += 1  # before sending: the reader may confirm the part while this waits for the link
        try:
            await self._peer.tell_encoded(part)
        except P2pflError:
            self._sent -= 1
            raise

    def end(self, failure: str | None = None) -> Message:
        """The reply to the request, which ends the stream."""
        return StreamEnded(self._sent, failure, stopping=self._stopping)

    def taken(self, parts: int) -> None:
        """Note that the reader has read `parts` parts."""
        while self._sizes and self._sent - len(self._sizes) < parts:
            self._sizes.popleft()
        self._look_for_room()

    def _look_for_room(self) -> None:
        if len(self._sizes) < WINDOW and sum(self._sizes) < WINDOW_BYTES:
            self._room.set()
        else:
            self._room.clear()

    def stop(self) -> None:
        """End the generator because the node stops."""
        if self._task is not None and not self._stopping:
            self._stopping = True
            self._task.cancel()


def _wrapped(body: Body, stream: int, number: int) -> Body:
    """Wrap a message as a part of a stream."""
    tag = orjson.dumps(body.wire_tag)
    json = b'{"stream":%d,"number":%d,"tag":%b,"part":%b}' % (stream, number, tag, body.json)
    return body.reworded(_PART, json)
