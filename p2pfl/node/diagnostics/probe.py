"""The requests of `p2pfl doctor`: versions, clock, bandwidth, and a test whether a port can be reached.

Bandwidth is measured with batches of parcels. Each batch is four times as large as the one before, until one takes long
enough for a reliable rate. The answering node limits the number of parcels, at once and per second, over all peers
together.
"""

import asyncio
import os
import statistics
import time
from collections.abc import Callable, Coroutine
from dataclasses import astuple, dataclass
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple

from msgspec import Meta

from p2pfl.errors import ImpossibleValue, LinkError
from p2pfl.link.base import DialsBack
from p2pfl.link.tcp.admission import TokenBucket
from p2pfl.node.membership import MAX_CHARACTERS
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, TensorSpec

if TYPE_CHECKING:
    from p2pfl.node.node import Node

__all__ = [
    "PARCEL_BYTES", "Bandwidth", "ClockRead", "Describe", "Description", "DialBack", "DialledBack", "FetchParcel",
    "Parcel", "ParcelTaken", "Probed", "ReadClock", "Software", "TakeParcel", "Timing", "time_link",
]  # fmt: skip

PARCEL_BYTES = 64 * 1024
_PARCELS_AT_ONCE = 512.0  # for all peers together, in both directions: 32 MiB ...
_PARCELS_PER_SECOND = 16.0  # ... and then 1 MiB/s; further requests get no parcel
_DIALS_AT_ONCE = 4.0  # test connections to peers that ask for them, over all peers ...
_DIALS_PER_SECOND = 0.1
_DIAL_SECONDS = 5.0
_PINGS = 7
_BELIEVED_SECONDS = 1.0  # a batch that takes this long gives a reliable rate
_GROWTH = 4
_LARGEST_BATCH = 64  # open requests per peer; more would measure the window, not the line

_Move = Callable[[], Coroutine[Any, Any, bool]]
"""Moves one parcel. False: the peer's limit is reached."""


@dataclass(frozen=True)
class Software:
    """The software versions of a node."""

    p2pfl: str
    protocol: str
    python: str
    torch: str
    platform: str


class Description(Message, tag="probe/description", reveals=Reveals.NODE):
    """A node's description of itself. Raises ValueError for text that is not safe to show."""

    software: Software
    name: str
    seat: int | None
    addresses: tuple[str, ...]
    course: str  # its hash; empty if there is none yet
    model_bytes: int | None  # size of one model of the course on the wire

    def __post_init__(self) -> None:
        for text in (*astuple(self.software), self.name, self.course, *self.addresses):
            if len(text) > MAX_CHARACTERS or not text.isprintable():
                raise ImpossibleValue("a description has text that is too long or not printable")


class Describe(Request[Description], tag="probe/describe", reveals=Reveals.NOTHING):
    """Ask a node for its name, software and course."""


class ClockRead(Message, tag="probe/clock", reveals=Reveals.NODE):
    """The wall clock, in seconds since 1970."""

    seconds: float


class ReadClock(Request[ClockRead], tag="probe/read-clock", reveals=Reveals.NOTHING):
    """Ask for the peer's wall clock. Several of these also measure the round trip."""


class Parcel(Message, tag="probe/parcel", reveals=Reveals.NOTHING):
    """Random bytes for a bandwidth test, or None if the answering node has reached its limit."""

    content: Tensors | None


class FetchParcel(Request[Parcel], tag="probe/fetch-parcel", reveals=Reveals.NOTHING):
    """Ask for a parcel."""


class ParcelTaken(Message, tag="probe/taken", reveals=Reveals.NOTHING):
    """Confirms a parcel, and says whether more may follow."""

    more: bool


class TakeParcel(Request[ParcelTaken], tag="probe/take-parcel", reveals=Reveals.NOTHING):
    """Send a parcel."""

    content: Tensors


class DialledBack(Message, tag="probe/dialled-back", reveals=Reveals.NODE):
    """The result of DialBack. It says no more than that, so that no peer can explore the network behind a firewall."""

    outcome: Literal["reached", "unreached", "busy"]


class DialBack(Request[DialledBack], tag="probe/dial-back", reveals=Reveals.NODE):
    """Ask the peer to connect to this host at this port. The asking node must answer there.

    The peer dials the host from which the link came.
    """

    port: Annotated[int, Meta(ge=1, le=65535)]


class Probed:
    """The role that answers these requests. It costs little, and it limits the work for all peers together."""

    def __init__(self, node: Node, software: Software, clock: Callable[[], float] = time.time) -> None:
        self.course = ""  # hash of the course, once there is one
        self.model_bytes: int | None = None
        self._node = node
        self._software = software
        self._clock = clock
        self._parcels = TokenBucket(_PARCELS_AT_ONCE, _PARCELS_PER_SECOND, 0.0)
        self._dials = TokenBucket(_DIALS_AT_ONCE, _DIALS_PER_SECOND, 0.0)
        self._content = _random_parcel()

    @Describe.handler
    async def describe(self, request: Describe, peer: Peer) -> Description:
        own = self._node.members.own
        return Description(self._software, own.name, own.seat, own.addresses, self.course, self.model_bytes)

    @ReadClock.handler
    async def read_clock(self, request: ReadClock, peer: Peer) -> ClockRead:
        return ClockRead(self._clock())

    @FetchParcel.handler
    async def fetch_parcel(self, request: FetchParcel, peer: Peer) -> Parcel:
        return Parcel(self._content if self._allowed(self._parcels) else None)

    @TakeParcel.handler
    async def take_parcel(self, request: TakeParcel, peer: Peer) -> ParcelTaken:
        return ParcelTaken(self._allowed(self._parcels))

    @DialBack.handler
    async def dial_back(self, request: DialBack, peer: Peer) -> DialledBack:
        transport, link = self._node.transport, peer.connection().link
        # a host that this node dialled itself proves nothing
        if not isinstance(transport, DialsBack) or link.initiator:
            return DialledBack("unreached")
        if not self._allowed(self._dials):
            return DialledBack("busy")
        try:
            async with asyncio.timeout(_DIAL_SECONDS):
                await transport.dial_back(link, request.port)
        except LinkError, TimeoutError:
            return DialledBack("unreached")
        return DialledBack("reached")

    @staticmethod
    def _allowed(bucket: TokenBucket) -> bool:
        return bucket.take(asyncio.get_running_loop().time())


class Timing(NamedTuple):
    """The median round trip of a link, and how far the peer's wall clock is ahead of this host's."""

    rtt_seconds: float
    clock_offset_seconds: float


async def time_link(peer: Peer, clock: Callable[[], float] = time.time) -> Timing:
    """Measure the round trip and the clock offset with a few requests. Raises LinkError, RemoteError.

    The offset comes from the fastest reply. It assumes that the peer read its clock half-way: the clock filter of D.
    Mills, Network Time Protocol, RFC 5905, section 10, https://www.rfc-editor.org/rfc/rfc5905. The error is at most
    half the round trip.
    """
    loop, samples = asyncio.get_running_loop(), []
    for _ in range(_PINGS):
        began, asked_at = loop.time(), clock()
        answer = await peer.ask(ReadClock())
        seconds = loop.time() - began
        samples.append((seconds, answer.seconds - asked_at - seconds / 2))
    return Timing(statistics.median(seconds for seconds, _ in samples), min(samples)[1])


class Bandwidth:
    """Measures bytes per second from a peer (`down`) and to it (`up`). None: not measured."""

    def __init__(self, peer: Peer, rtt_seconds: float, max_bytes: int) -> None:
        """Sends at most `max_bytes` in each direction, but at least one parcel."""
        self.down: float | None = None
        self.up: float | None = None
        self._peer = peer
        self._rtt = rtt_seconds
        self._most = max(1, max_bytes // PARCEL_BYTES)
        self._content = _random_parcel()

    async def measure(self, seconds: float) -> None:
        """Measure both directions, each for at most half of `seconds`. Raises LinkError, RemoteError.

        If nothing gets through in that time, the result is an upper bound of the rate.
        """
        self.down = await self._direction(self._fetch, seconds / 2)
        self.up = await self._direction(self._send, seconds / 2)

    async def _fetch(self) -> bool:
        return (await self._peer.ask(FetchParcel())).content is not None

    async def _send(self) -> bool:
        return (await self._peer.ask(TakeParcel(self._content))).more

    async def _direction(self, move: _Move, seconds: float) -> float | None:
        loop, rate, left, batch = asyncio.get_running_loop(), None, self._most, 1
        try:
            async with asyncio.timeout(seconds):
                while left > 0:
                    count, began = min(batch, left, _LARGEST_BATCH), loop.time()
                    if not await _all(move, count):
                        break
                    took = loop.time() - began
                    rate = self._rate(count, took) or rate
                    if took >= _BELIEVED_SECONDS:
                        break
                    left, batch = left - count, _GROWTH * batch
        except TimeoutError:
            return rate or PARCEL_BYTES / seconds
        return rate

    def _rate(self, count: int, took: float) -> float | None:
        """Bytes per second, without the round trip in which nothing flows. At least half of the time counts."""
        flowing = max(took - self._rtt, took / 2)
        return count * PARCEL_BYTES / flowing if flowing > 0 else None


async def _all(move: _Move, count: int) -> bool:
    """Move `count` parcels at once; whether all got through. Raises the first error."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(move()) for _ in range(count)]
    except ExceptionGroup as failed:
        raise failed.exceptions[0] from failed
    return all(task.result() for task in tasks)


def _random_parcel() -> Tensors:
    """Random bytes, which no link can compress."""
    return Tensors((TensorSpec("parcel", "u8", (PARCEL_BYTES,)),), (memoryview(os.urandom(PARCEL_BYTES)),))
