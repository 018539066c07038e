"""Links inside one process. Packets are passed by reference, in order, and with the delay of a simulated network.

A packet goes through the same steps as on a socket, without the copying: heads are encoded, sizes are checked, and
links end in the same ways. Without tasks per link and futures per packet, thousands of nodes fit into one event loop.
"""

from __future__ import annotations

import asyncio
import hashlib
import heapq
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context, copy_context
from copy import copy
from typing import TYPE_CHECKING, Literal

from p2pfl.errors import (
    ConfigError,
    LinkClosed,
    LinkError,
    LinkRefused,
    LinkToSelf,
    LinkTruncated,
    ListenFailed,
    PeerUnreachable,
    RemoteProtocolError,
    UntrustedPeer,
)
from p2pfl.link.base import Link, LinkLimits, LinkStatistics, Receiver
from p2pfl.wire.frame import check_packet, framed_size
from p2pfl.wire.packet import Packet

if TYPE_CHECKING:
    from p2pfl.crypto.signing import Signer

__all__ = ["Agenda", "MemoryLink", "MemoryListener", "MemoryNetwork", "MemoryTransport"]

_SHORT_ID = 16  # characters
CONNECT_SECONDS = 127.0  # Linux gives up an unanswered connection after this time, and so does this module
GOODBYE_SECONDS = 2.0  # time that close() waits for the other end
_ROUNDING = 1e-9  # seconds; a shorter lag counts as none
_NO_CAPS: dict[str, object] = {}  # shared by all links of a simulation, and only read
RECORD_OVERHEAD = 18  # bytes that encryption adds to a record on a socket: its length and its authentication tag

Delay = Callable[[str, str, int], float]
Line = Callable[[int, float], float]
Lines = Callable[[str, str], Line]
Accept = Callable[[Link], None]
Wake = Callable[[str], Awaitable[None]]
Watch = Callable[["MemoryLink", Packet], None]


class MemoryNetwork:
    """A simulated network of nodes that can reach each other.

    `delay(source, destination, bytes)` gives the seconds from sending to arrival. A packet never overtakes an earlier
    one on its link. Without a delay, a packet arrives in the next turn of the loop. `lines(source, destination)` is
    called once for each direction of a link, and gives the delay as a function of the bytes and the loop's time.
    `wake(name)` is awaited when a node dials a name without a listener. It may start that node. `opened(link)` is
    called with the dialler's end of each new link. `watch(link, packet)` is called for each packet when it is sent.
    """

    def __init__(
        self,
        delay: Delay | None = None,
        limits: LinkLimits | None = None,
        lines: Lines | None = None,
        wake: Wake | None = None,
        opened: Callable[[MemoryLink], None] | None = None,
        watch: Watch | None = None,
    ) -> None:
        self._lines = lines if delay is None else lambda a, b: lambda size, _: delay(a, b, size)
        self.limits = limits or LinkLimits()
        self.wake = wake
        self._opened = opened
        self.watch = watch
        self.agenda = Agenda()
        self.doors: dict[str, MemoryListener] = {}
        self.links: dict[str, dict[MemoryLink, None]] = {}  # peer id -> its ends of open links
        self.muted: Counter[tuple[str, str]] = Counter()  # blocked (source, destination), with the number of reasons
        self.lags: dict[tuple[str, str], float] = {}  # (source, destination) -> additional delay in seconds
        self.offline: dict[str, asyncio.Event] = {}  # unreachable nodes; an event is set when its node is back
        self.sides: Callable[[str], int] | None = None  # see `split`
        self.dial_seconds: Callable[[], float] | None = None  # draws the time that a dial takes; by default none
        self._dials = 0

    def transport(
        self, peer_id: str | None = None, caps: dict[str, object] | None = None, signer: Signer | None = None
    ) -> MemoryTransport:
        """Connect one node to this network. Without `peer_id` it gets a new identity, which masked sums need."""
        if peer_id is None:
            signer = signer or _new_signer()
            peer_id = signer.peer_id
        return MemoryTransport(self, peer_id, caps, signer)

    def connect(self, dialler: MemoryTransport, door: MemoryListener) -> tuple[MemoryLink, MemoryLink]:
        """Create both ends of a link: first the dialler's, then the listener's."""
        return self.join(dialler, door.transport)

    def join(self, dialler: MemoryTransport, answering: MemoryTransport) -> tuple[MemoryLink, MemoryLink]:
        """Create both ends of a link, as `connect` does, for a node that need not listen."""
        self._dials += 1
        names = f"{dialler.peer_id}\0{answering.peer_id}\0{self._dials}"
        channel_id = hashlib.blake2b(names.encode(), digest_size=32, person=b"p2pfl-memory").digest()
        near = MemoryLink(dialler, answering, channel_id, initiator=True)
        far = MemoryLink(answering, dialler, channel_id, initiator=False)
        near.peer, far.peer = far, near
        for link in (near, far):
            self.links.setdefault(link.local, {})[link] = None
        if self._opened is not None:
            self._opened(near)
        return near, far

    def cut(self, a: str, b: str) -> None:
        """Break all links between two peers. Packets on their way are lost, and both ends get LinkTruncated."""
        for link in self._between(a, b):
            link.cut()

    def take_offline(self, peer_id: str) -> None:
        """Cut all links of a peer, and block new ones from and to it, until `bring_online`."""
        self.offline.setdefault(peer_id, asyncio.Event())
        for link in tuple(self.links.get(peer_id, ())):
            link.cut(f"{_shown(peer_id)} went offline")

    def bring_online(self, peer_id: str) -> None:
        """Allow links from and to a peer again."""
        if (away := self.offline.pop(peer_id, None)) is not None:
            away.set()

    def partition(self, a: str, b: str) -> None:
        """Block all packets between two peers, without an error. They arrive after `heal`, as with TCP."""
        self.mute(a, b)
        self.mute(b, a)

    def heal(self, a: str, b: str) -> None:
        """End a partition. If there are several between the same peers, packets pass after the last one has ended."""
        self.unmute(a, b)
        self.unmute(b, a)

    def split(self, sides: Callable[[str], int] | None) -> None:
        """Break all links between peers on different sides, and block new ones. None ends that."""
        self.sides = sides
        for link in [link for links in self.links.values() for link in links if link.initiator]:
            if self.separates(link.local, link.remote):
                link.cut("the network is split")

    def separates(self, a: str, b: str) -> bool:
        """Whether a partition or a split prevents a new link between two peers."""
        is_split = self.sides is not None and self.sides(a) != self.sides(b)
        return is_split or (a, b) in self.muted or (b, a) in self.muted

    def mute(self, source: str, destination: str) -> None:
        """Block packets in one direction. New links fail as well, because the handshake needs both directions."""
        self.muted[source, destination] += 1

    def unmute(self, source: str, destination: str) -> None:
        """End one `mute`."""
        self.muted[source, destination] -= 1
        self.muted = +self.muted  # removes zeros
        if (source, destination) not in self.muted:
            for link in self._between(source, destination):
                if link.local == source:
                    link.release()

    def lag(self, source: str, destination: str, seconds: float) -> None:
        """Delay packets in this direction by additional seconds. A negative number reduces the delay."""
        late = self.lags.pop((source, destination), 0.0) + seconds
        if late > _ROUNDING:
            self.lags[source, destination] = late

    def corrupt(self, source: str, destination: str, how: Literal["changed", "repeated"] = "changed") -> None:
        """Damage or repeat the next packet of each link in this direction, which ends the link at decryption."""
        for link in self._between(source, destination):
            if link.local == source:
                link.harm = how

    def kill(self, peer_id: str, *, silently: bool = False) -> None:
        """Simulate the sudden end of a process. Its code gets no more calls, and its listeners are gone.

        Its operating system ends the links after the packets on their way. `silently`: the system fails as well, and
        the links stay open at the other end.
        """
        for name in [name for name, door in self.doors.items() if door.transport.peer_id == peer_id]:
            del self.doors[name]
        for link in tuple(self.links.get(peer_id, ())):
            link.die(silently=silently)

    def _between(self, a: str, b: str) -> list[MemoryLink]:
        """Both ends of all open links between two peers."""
        pairs = ((a, b), (b, a))
        return [link for local, remote in pairs for link in self.links.get(local, ()) if link.remote == remote]

    def line(self, source: str, destination: str) -> Line | None:
        """The delay function for one direction of a link: (bytes, time) to seconds. None: no delay."""
        return None if self._lines is None else self._lines(source, destination)

    def __repr__(self) -> str:
        return f"<MemoryNetwork {len(self.doors)} listening, {sum(map(len, self.links.values())) // 2} links>"


class MemoryTransport:
    """Connects one node to a MemoryNetwork. Addresses are names: "memory:<name>", or just the name."""

    scheme = "memory:<peer id>"
    in_process = True  # nothing leaves, so peers get the whole text of every error

    def __init__(
        self, network: MemoryNetwork, peer_id: str, caps: dict[str, object] | None = None, signer: Signer | None = None
    ) -> None:
        self.network = network
        self.peer_id = peer_id
        self.signer = signer
        self.refused: Callable[[str, LinkError], None] | None = None  # never called, since all links are accepted
        self.caps = caps or {}

    def admits(self, peer_id: str) -> bool:
        """True for every peer; see Transport."""
        return True

    def set_cap(self, name: str, value: object) -> None:
        """See Shareable."""
        self.caps = {**self.caps, name: value}

    def for_guest(self) -> MemoryTransport:
        """See Shareable."""
        return copy(self)

    def check_address(self, address: str) -> None:
        """Raise ConfigError for a malformed address; see ChecksAddresses."""
        _name(address)

    async def dial(self, address: str, expect: str | None = None) -> MemoryLink:
        """Link to the node that listens at the address; see Transport."""
        name = _name(address)
        if self.network.dial_seconds is not None:
            await asyncio.sleep(self.network.dial_seconds())
        door = self.network.doors.get(name)
        if door is None and self.network.wake is not None and self.peer_id not in self.network.offline:
            await self.network.wake(name)
            door = self.network.doors.get(name)
        if door is None:
            raise PeerUnreachable(f"nobody listens at memory:{name}; listen there first, or correct the name")
        answering = door.transport.peer_id
        if answering == self.peer_id:
            raise LinkToSelf(f"memory:{name} is this node itself")
        if expect is not None and answering != expect:
            raise UntrustedPeer(f"{answering} answers at memory:{name}, but {expect} was expected", expected=expect)
        if self.network.separates(answering, self.peer_id):
            raise PeerUnreachable(f"memory:{name} does not answer")
        for end in (self.peer_id, answering):
            if (away := self.network.offline.get(end)) is not None:
                with suppress(TimeoutError):
                    async with asyncio.timeout(CONNECT_SECONDS):
                        await away.wait()
                raise PeerUnreachable(f"memory:{name} does not answer: {_shown(end)} is offline")
        near, far = self.network.connect(self, door)
        door.admit(far)
        return near

    async def dial_back(self, link: Link, port: int) -> None:
        """Test whether the peer that dialled `link` listens under its peer id. There are no ports. See DialsBack."""
        await (await self.dial(link.remote, link.remote)).close()

    async def listen(self, address: str, accept: Accept) -> MemoryListener:
        """Listen under a name, by default the peer id; see Transport."""
        name = _name(address) or self.peer_id
        if name in self.network.doors:
            raise ListenFailed(f"memory:{name} is in use; close its listener first, or take another name")
        door = MemoryListener(self, name, accept)
        self.network.doors[name] = door
        return door

    def __repr__(self) -> str:
        return f"<MemoryTransport of {_shown(self.peer_id)}>"


class MemoryListener:
    """A name under which a node can be dialled."""

    def __init__(self, transport: MemoryTransport, name: str, accept: Accept) -> None:
        self.addresses: tuple[str, ...] = (f"memory:{name}",)
        self.transport = transport
        self._name = name
        self._accept = accept
        self._context = copy_context()

    def admit(self, link: MemoryLink) -> None:
        """Give a new link to the node, in the context in which the node started to listen."""
        asyncio.get_running_loop().call_soon(self._accept, link, context=self._context)

    async def close(self) -> None:
        """Accept no new links; see Listener."""
        self.transport.network.doors.pop(self._name, None)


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
        "_wake",
        "_wire",
        "channel_id",
        "harm",
        "initiator",
        "local",
        "peer",
        "remote",
        "remote_caps",
        "renew_at",
        "statistics",
    )

    relay = ""
    suite = ""  # nothing is encrypted
    arriving = 0  # packets come whole
    peer: MemoryLink  # the other end, until both have ended and nothing is under way

    def __init__(self, near: MemoryTransport, far: MemoryTransport, channel_id: bytes, *, initiator: bool) -> None:
        self.local = near.peer_id
        self.remote = far.peer_id
        self.initiator = initiator
        self.remote_caps = dict(far.caps) if far.caps else _NO_CAPS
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
        # with sizes; None for a withdrawn packet. The session's windows keep it short, and a deque takes 600 bytes.
        self._wire: list[tuple[Packet | LinkError | None, int]] = []
        self._queued = 0  # bytes in `_wire`
        self._held = 0  # arrivals that a partition delays
        self._due = 0.0  # arrival time of the last packet in `_wire`
        self._closing = False
        self._dead = False  # this end's process has been killed
        self._error: LinkError | None = None  # set when the link has ended
        self._wake: asyncio.Event | None = None  # made by the first task that waits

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
        network, statistics = self._network, self.statistics
        check_packet(packet, network.limits)
        records, size = framed_size(packet)
        size += records * RECORD_OVERHEAD
        statistics.packets_sent += 1
        statistics.bytes_sent += size
        self._put(packet, size)
        if network.watch is not None:
            network.watch(self, packet)

    def withdraw(self, packet: Packet) -> bool:
        """Cancel a packet that has not arrived; see Link."""
        for index, (item, size) in enumerate(self._wire):
            if item is packet:
                self._wire[index] = (None, 0)
                self._queued -= size
                self.statistics.packets_sent -= 1
                self.statistics.bytes_sent -= size
                return True
        return False

    @property
    def queued(self) -> int:
        """Bytes that were sent and have not arrived yet."""
        return self._queued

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
        self.say_goodbye(LinkClosed(f"{_shown(self.local)} said goodbye", fault="goodbye"))
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(GOODBYE_SECONDS):
                    while self._error is None:
                        await self._woken()
        finally:
            self.abort(LinkClosed(f"said goodbye to {_shown(self.remote)}, which did not answer"))

    def abort(self, error: LinkError) -> None:
        """End the link at once; see Link. The other end gets LinkRefused if `error` is one, or else LinkTruncated."""
        if self._error is None:
            self._end(error)
            kind = LinkRefused if isinstance(error, LinkRefused) else LinkTruncated
            self._put(kind(f"{_shown(self.local)} ended the link: {error}"), 0)

    def cut(self, reason: str = "") -> None:
        """Break the link. Packets on their way are lost, and both ends get LinkTruncated with the reason."""
        for end in (self, self.peer) if hasattr(self, "peer") else ():
            end.abort(LinkTruncated(f"the link to {_shown(end.remote)} was cut{reason and ': '}{reason}"))

    def die(self, *, silently: bool) -> None:
        """End this end without calling its receiver, because its process is gone; see MemoryNetwork.kill."""
        self._dead, self._receiver = True, None
        if self._error is None:
            self._end(LinkTruncated("killed"))
            if not silently:
                self._put(LinkTruncated(f"{_shown(self.local)} is gone without a goodbye"), 0)

    def release(self) -> None:
        """Deliver the packets that a partition has delayed."""
        held, self._held = self._held, 0
        for _ in range(held):
            self._loop.call_soon(self.arrive)

    def _put(self, item: Packet | LinkError, size: int) -> None:
        self._wire.append((item, size))
        self._queued += size
        network, now = self._network, self._loop.time()
        due = now + self._delay(size, now) if self._delay is not None else now
        if network.lags:
            due += network.lags.get(self.path, 0.0)
        self._due = due = due if due > self._due else self._due  # packets never overtake
        if due > now:
            network.agenda.add(due, self)
        else:
            self._loop.call_soon(self.arrive)

    def arrive(self) -> None:
        """Deliver the oldest packet. Timers for the same time may run in any order, but packets keep theirs."""
        network = self._network
        if network.muted and self.path in network.muted:
            self._held += 1
            return
        item, size = self._wire.pop(0)
        self._queued -= size
        if self._wake is not None:
            self._wake.set()
        if item is None:
            return
        if self.harm and isinstance(item, Packet):
            if self.harm == "repeated":
                self.peer._context.run(self.peer._take, item, size)
            self.peer.abort(LinkTruncated(f"decryption failed: bytes were {self.harm} on the way"))
            return
        other = self.peer
        other._context.run(other._take, item, size)
        if self._error is not None and other._error is not None and not (self._wire or other._wire):
            del self.peer, other.peer  # a simulation rarely collects garbage, and each round may leave a million links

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
                self.say_goodbye(LinkClosed(f"{_shown(self.local)} answered the goodbye"))
            self._end(item)

    def _end(self, error: LinkError) -> None:
        self._error = error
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
        return f"<MemoryLink {_shown(self.local)} {'->' if self.initiator else '<-'} {_shown(self.remote)} {state}>"


def _readonly(packet: Packet) -> Packet:
    """Make the buffers read-only, like those of an encoded message."""
    return Packet(packet.head, tuple(buffer.toreadonly() for buffer in packet.buffers))


def _name(address: str) -> str:
    name = address.removeprefix("memory:")
    if "://" in name:
        raise ConfigError(f"address {address!r} does not belong to a node in this process; write memory:<peer id>")
    return name


class Agenda:
    """Arrivals grouped by time, with a heap of the times. On similar links, thousands arrive at the same time."""

    def __init__(self) -> None:
        self._times: list[float] = []  # a heap without duplicates
        self._due: dict[float, list[MemoryLink]] = {}
        self._alarm = math.inf  # the time of the next call by the loop

    def add(self, due: float, what: MemoryLink) -> None:
        """Call `what.arrive()` at `due`, on the loop's clock. Calls for the same time keep their order."""
        together = self._due.get(due)
        if together is not None:
            together.append(what)
            return
        self._due[due] = [what]
        heapq.heappush(self._times, due)
        if due < self._alarm:
            self._set_alarm(due)

    def _set_alarm(self, due: float) -> None:
        self._alarm = due
        asyncio.get_running_loop().call_at(due, self._deliver, due)

    def _deliver(self, alarm: float) -> None:
        if alarm != self._alarm:
            return  # an earlier arrival was added after this timer was set
        times, now = self._times, asyncio.get_running_loop().time()
        self._alarm = math.inf
        try:
            while times and times[0] <= now:
                self._arrive(heapq.heappop(times))
        finally:
            if times and times[0] < self._alarm:
                self._set_alarm(times[0])

    def _arrive(self, due: float) -> None:
        arriving = iter(self._due[due])  # includes arrivals that are added meanwhile
        try:
            for what in arriving:
                what.arrive()
        finally:
            del self._due[due]
            if rest := list(arriving):  # one has raised an error; the others still arrive
                self._due[due] = rest
                heapq.heappush(self._times, due)

    def __repr__(self) -> str:
        return f"<Agenda of {sum(map(len, self._due.values()))}>"


def _new_signer() -> Signer:
    from p2pfl.crypto.identity import Identity  # noqa: PLC0415 - loads nacl, which most simulations do not need
    from p2pfl.crypto.signing import IdentitySigner  # noqa: PLC0415 - as above

    return IdentitySigner(Identity.generate())


def _shown(peer_id: str) -> str:
    """An id for a sentence. That of a simulated node stays whole, because only its end tells it from others."""
    return peer_id if len(peer_id) <= _SHORT_ID else peer_id[:10]
