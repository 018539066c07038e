"""One end of a link inside one process. Packets are passed by reference, in order, and after a simulated delay.

A packet goes through the same steps as on a socket, without the copying: heads are encoded, sizes are checked, and
links end in the same ways. Without tasks per link and futures per packet, thousands of nodes fit into one event loop.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from typing import Protocol

from p2pfl.errors import LinkClosed, LinkError, LinkRefused, LinkTruncated, RemoteProtocolError
from p2pfl.link.base import LinkLimits, LinkStatistics, Receiver
from p2pfl.link.memory.agenda import Agenda
from p2pfl.link.memory.blocks import BlockedPaths
from p2pfl.link.memory.delays import RECORD_OVERHEAD, Line
from p2pfl.wire.frame import check_packet, framed_size, refusal_of, share_of
from p2pfl.wire.packet import Packet

__all__ = ["GOODBYE_SECONDS", "MemoryLink", "Watch", "is_keepalive", "shown_id"]

GOODBYE_SECONDS = 2.0  # time that close() waits for the other end
_SHORT_ID = 16  # characters
_NO_CAPS: dict[str, object] = {}  # shared by all links of a simulation, and only read
_MOST_PINGS = 16
"""Further pings are dropped while so many are under way.

On a socket they overtake a long transfer. Here they would all arrive after it, at once, which the session forbids.
"""

Watch = Callable[["MemoryLink", Packet], None]


class _Medium(Protocol):
    """The network, as far as its links need it; see MemoryNetwork."""

    limits: LinkLimits
    watch: Watch | None
    agenda: Agenda
    links: dict[str, dict[MemoryLink, None]]
    muted: BlockedPaths
    lags: dict[tuple[str, str], float]
    has_steady_delays: bool
    on_rest: Callable[[str, float], None] | None

    def line(self, source: str, destination: str) -> Line | None: ...
    def first_byte_seconds(self, size: int) -> float: ...


class _Endpoint(Protocol):
    """A transport, as far as its links need it; see MemoryTransport."""

    peer_id: str
    caps: dict[str, object]
    circle: object

    @property
    def network(self) -> _Medium: ...


class MemoryLink:
    """One end of a link. Sent packets wait in `_wire`. Each call of `arrive` delivers the oldest one."""

    __slots__ = (
        "__weakref__",
        "_closing",
        "_context",
        "_dead",
        "_delay",
        "_due",
        "_error",
        "_held",
        "_inbox",
        "_loop",
        "_network",
        "_queued",
        "_receiver",
        "_rest_began",
        "_rouse",
        "_used_at",
        "_wake",
        "_wire",
        "channel_id",
        "harm",
        "initiator",
        "local",
        "peer",
        "remote",
        "remote_caps",
        "remote_circle",
        "renew_at",
        "statistics",
    )

    relay = ""
    suite = ""  # nothing is encrypted
    peer: MemoryLink  # the other end, until both have ended and nothing is under way

    def __init__(self, near: _Endpoint, far: _Endpoint, channel_id: bytes, *, initiator: bool) -> None:
        self.local = near.peer_id
        self.remote = far.peer_id
        self.initiator = initiator
        self.remote_caps = dict(far.caps) if far.caps else _NO_CAPS
        self.remote_circle = far.circle
        self.channel_id = channel_id
        self.statistics = LinkStatistics()
        self.renew_at = math.inf
        self.harm = ""  # the damage to the next packet that this end has sent
        self._network = near.network
        self._delay = near.network.line(self.local, self.remote)
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()  # replaced in start(): a receiver must not run in a sender's context
        self._receiver: Receiver | None = None
        self._inbox: tuple[tuple[Packet | LinkError, int], ...] = ()  # packets that arrived before the start
        # Each with its size, and the times of sending and arrival. None stands for a withdrawn packet. The session's
        # windows keep it short, and a deque takes 600 bytes.
        self._wire: list[tuple[Packet | LinkError | None, int, float, float]] = []
        self._queued = 0  # bytes in `_wire`
        self._held = 0  # arrivals that a partition delays
        self._due = 0.0  # arrival time of the last packet in `_wire`
        self._closing = False
        self._dead = False  # this end's process has been killed
        self._error: LinkError | None = None  # set when the link has ended
        self._wake: asyncio.Event | None = None  # made by the first task that waits
        self._used_at = self._loop.time()  # arrival time of the last packet that was no ping or pong
        self._rouse: Callable[[], None] | None = None  # set while this end rests
        self._rest_began = 0.0

    @property
    def path(self) -> tuple[str, str]:
        """The source and the destination of what this end sends."""
        return self.local, self.remote

    @property
    def error(self) -> LinkError | None:
        """The reason why the link has ended, if it has."""
        return self._error

    def deliver_to(self, receiver: Receiver, context: Context) -> None:
        """Start a new link at once, instead of in the next turn of the loop. `receiver` runs in `context`."""
        self._context = context
        self._begin(receiver)

    def start(self, receiver: Receiver) -> None:
        """Start to deliver; see Link."""
        self._context = copy_context()
        self._loop.call_soon(self._begin, receiver, context=self._context)

    def send(self, packet: Packet) -> None:
        """Queue a packet; see Link. Raises MessageError if it is over the limits."""
        if self._closing or self._error is not None:
            return
        if len(self._wire) > _MOST_PINGS and _is_ping(packet) and self._waiting_pings() >= _MOST_PINGS:
            return
        network, statistics = self._network, self.statistics
        check_packet(packet, network.limits)
        records, size = framed_size(packet)
        size += records * RECORD_OVERHEAD
        statistics.packets_sent += 1
        statistics.bytes_sent += size
        self._put(packet, size)
        if network.watch is not None:
            network.watch(self, packet)

    def _waiting_pings(self) -> int:
        return sum(_is_ping(item) for item, *_ in self._wire)

    def withdraw(self, packet: Packet) -> bool:
        """Cancel a packet that has not arrived; see Link."""
        for index, (item, size, sent, due) in enumerate(self._wire):
            if item is packet:
                self._wire[index] = (None, size, sent, due)
                self._queued -= size
                self.statistics.packets_sent -= 1
                self.statistics.bytes_sent -= size
                return True
        return False

    @property
    def queued(self) -> int:
        """Bytes that were sent and have not arrived yet."""
        return self._queued

    @property
    def arriving(self) -> int:
        """The bytes of the peer's next packet that a socket would have by now; see Link.

        A packet that waits for its turn gets one byte a second, because real links share their bandwidth. Nothing
        comes from a peer that is gone or cut off.
        """
        if self._error is not None:
            return 0
        sender, network = self.peer, self._network
        if not sender._wire or sender._error is not None or network.muted.holds(*sender.path):
            return 0
        _, size, sent, due = sender._wire[0]
        begin = sent + network.first_byte_seconds(size) + network.lags.get(sender.path, 0.0)
        now = self._loop.time()
        if not begin < now <= due:
            return 0
        return int(max(size * (now - begin) / (due - begin), now - begin))

    async def drain(self, *, bulk: bool = True) -> None:
        """Wait until few bytes are under way. Packets never overtake here, so `bulk` makes no difference; see Link."""
        while self._queued > self._network.limits.high_water and self._error is None:
            await self._woken()

    def say_goodbye(self, goodbye: LinkClosed) -> None:
        """Begin to close. The other end gets `goodbye` after the queued packets, and its answer ends this one."""
        if self._error is None and not self._closing:
            self._closing = True
            self._put(goodbye, 0)

    async def close(self) -> None:
        """Say goodbye after the queued packets; see Link."""
        self.say_goodbye(LinkClosed("the other end said goodbye", fault="goodbye"))
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(GOODBYE_SECONDS):
                    while self._error is None:
                        await self._woken()
        finally:
            self.abort(LinkClosed(f"said goodbye to {shown_id(self.remote)}, which did not answer", fault="closed"))

    def abort(self, error: LinkError) -> None:
        """End the link at once; see Link. The other end gets LinkRefused if `error` is one, or else LinkTruncated."""
        if self._error is None:
            self._end(error)
            kind = LinkRefused if isinstance(error, LinkRefused) else LinkTruncated
            self._put(kind(f"{shown_id(self.local)} ended the link: {error}"), 0)

    def cut(self, reason: str = "") -> None:
        """Break the link. Packets on their way are lost, and both ends get LinkTruncated with the reason."""
        for end in (self, self.peer) if hasattr(self, "peer") else ():
            end.abort(LinkTruncated(f"the link was cut{reason and ': '}{reason}"))

    def die(self, *, silently: bool, tells_receiver: bool = False) -> None:
        """End this end, because its process is gone; see MemoryNetwork.kill."""
        if not tells_receiver:
            self._dead, self._receiver = True, None
        if self._error is None:
            self._end(LinkTruncated("this node was killed"))
            if not silently:
                self._put(LinkTruncated("the connection ended without a goodbye"), 0)

    def release(self) -> None:
        """Deliver the packets that a partition has delayed."""
        held, self._held = self._held, 0
        for _ in range(held):
            self._loop.call_soon(self.arrive)

    def rest(self, idle_seconds: float, rouse: Callable[[], None]) -> bool:
        """Whether this end can stop pinging: on virtual time, the link is healthy and has been idle for so long.

        If so, `rouse` is called once, at the next message or fault in either direction.
        """
        if self._error is not None or not self._network.has_steady_delays:
            return False
        if not getattr(self._loop, "is_virtual", False):
            return False
        if not (self._is_calm(idle_seconds) and self.peer._is_calm(idle_seconds)):
            return False
        self._rouse = rouse
        self._rest_began = self._loop.time()
        return True

    def _is_calm(self, idle_seconds: float) -> bool:
        network = self._network
        is_faulty = self._error is not None or self.harm or self.path in network.lags or network.muted.holds(*self.path)
        return not is_faulty and not self._wire and self._loop.time() - self._used_at > idle_seconds

    def end_rest(self) -> None:
        """Let both ends ping again; see `rest`."""
        for end in (self, self.peer):
            if end._rouse is not None:
                self._loop.call_soon(end._rouse, context=end._context)
                end._rouse = None
                if self._network.on_rest is not None:
                    self._network.on_rest(end.local, self._loop.time() - end._rest_began)

    def _put(self, item: Packet | LinkError, size: int) -> None:
        self._queued += size
        network, now = self._network, self._loop.time()
        due = now + self._delay(size, now) if self._delay is not None else now
        if network.lags:
            due += network.lags.get(self.path, 0.0)
        self._due = due = due if due > self._due else self._due  # packets never overtake
        self._wire.append((item, size, now, due))
        if not is_keepalive(item):
            self._used_at = due
            self.end_rest()
        if due > now:
            network.agenda.add(due, self)
        else:
            self._loop.call_soon(self.arrive)

    def arrive(self) -> None:
        """Deliver the oldest packet. Timers for the same time may run in any order, but packets keep theirs."""
        network = self._network
        if network.muted and network.muted.holds(self.local, self.remote):
            self._held += 1
            return
        item, size, _, _ = self._wire.pop(0)
        if self._wake is not None:
            self._wake.set()
        if item is None:
            return
        self._queued -= size
        if self.harm and isinstance(item, Packet):
            if self.harm == "repeated":
                self.peer._context.run(self.peer._take, item, size)
            self.peer.abort(LinkTruncated(f"decryption failed: bytes were {self.harm} on the way"))
            return
        other = self.peer
        if size > network.limits.max_under_way and isinstance(item, Packet) and self._is_refused(item):
            return
        other._context.run(other._take, item, size)
        if self._error is not None and other._error is not None and not (self._wire or other._wire):
            del self.peer, other.peer  # a simulation rarely collects garbage, and each round may leave a million links

    def _is_refused(self, packet: Packet) -> bool:
        """Refuse tensors that were not agreed, as over a socket. Agreed ones pass: they need no memory here."""
        receiver = self.peer._receiver
        if receiver is None or self._receiver is None:
            return False
        sizes = tuple(buffer.nbytes for buffer in packet.buffers)
        agreed = receiver.admit(packet.head, sizes)
        most, _ = share_of(self._network.limits, sum(sizes), agreed)
        if agreed or sum(sizes) <= most:
            return False
        self._receiver.packet_refused(packet, refusal_of(packet, self.remote, most, agreeable=True))
        return True

    def _begin(self, receiver: Receiver) -> None:
        if self._dead:
            return
        self._receiver = receiver
        if self._error is not None:
            receiver.link_closed(self._error)
        inbox, self._inbox = self._inbox, ()
        for item, size in inbox:
            self._take(item, size)

    def _take(self, item: Packet | LinkError, size: int) -> None:
        if self._error is not None:
            return
        if self._receiver is None:
            self._inbox += ((item, size),)
        elif isinstance(item, Packet):
            statistics = self.statistics
            statistics.packets_received += 1
            statistics.bytes_received += size
            try:
                self._receiver.packet_received(_readonly(item) if item.said is None else item)
            except RemoteProtocolError as error:
                self.abort(error)
        else:
            if isinstance(item, LinkClosed) and not self._closing:
                self.say_goodbye(LinkClosed("the other end answered the goodbye", fault="closed"))
            self._end(item)

    def _end(self, error: LinkError) -> None:
        self._error = error
        self.end_rest()
        links = self._network.links[self.local]
        del links[self]
        if not links:
            del self._network.links[self.local]
        if self._wake is not None:
            self._wake.set()
        if self._receiver is not None:
            self._loop.call_soon(self._receiver.link_closed, error, context=self._context)
            self._receiver = None

    async def _woken(self) -> None:
        if self._wake is None:
            self._wake = asyncio.Event()
        self._wake.clear()
        await self._wake.wait()

    def __repr__(self) -> str:
        state = "open" if self._error is None else type(self._error).__name__
        return f"<MemoryLink {shown_id(self.local)} {'->' if self.initiator else '<-'} {shown_id(self.remote)} {state}>"


def _readonly(packet: Packet) -> Packet:
    """Make the buffers read-only, like those of an encoded message."""
    return Packet(packet.head, tuple(buffer.toreadonly() for buffer in packet.buffers))


def _is_ping(item: object) -> bool:
    return isinstance(item, Packet) and item.said is None and item.head.startswith(b'["ping",')


def is_keepalive(item: object) -> bool:
    """Whether this is a ping or a pong."""
    return isinstance(item, Packet) and item.said is None and item.head.startswith((b'["ping",', b'["pong",'))


def shown_id(peer_id: str) -> str:
    """An id for a sentence. That of a simulated node stays whole, because only its end tells it from others."""
    return peer_id if len(peer_id) <= _SHORT_ID else peer_id[:10]
