"""A simulated network inside one process: its nodes, the links between them, and the faults that a program causes."""

from __future__ import annotations  # noqa: TID251 - or notebooks could not show the public signatures

import asyncio
import hashlib
import math
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from copy import copy
from itertools import count
from numbers import Integral
from typing import TYPE_CHECKING, Literal

from p2pfl.errors import ConfigError, LinkError, LinkToSelf, ListenFailed, PeerUnreachable, UntrustedPeer, require
from p2pfl.link.base import Link, LinkLimits
from p2pfl.link.memory.agenda import Agenda
from p2pfl.link.memory.blocks import BlockedPaths
from p2pfl.link.memory.delays import SEGMENT_BYTES, Line, LinkConditions
from p2pfl.link.memory.link import GOODBYE_SECONDS, MemoryLink, Watch, shown_id
from p2pfl.link.memory.names import NodeNames

if TYPE_CHECKING:
    from p2pfl.crypto.identity import Identity
    from p2pfl.crypto.signing import Signer

__all__ = ["GOODBYE_SECONDS", "Agenda", "MemoryLink", "MemoryListener", "MemoryNetwork", "MemoryTransport"]

CONNECT_SECONDS = 127.0  # Linux gives up an unanswered connection after this time, and so does this module
_ROUNDING = 1e-9  # seconds; a shorter lag counts as none
_SEED_BYTES = 32
_FIRST_START_NS = 10**18  # long ago, with as many digits as today

Delay = Callable[[str, str, int], float]
Lines = Callable[[str, str], Line]
Accept = Callable[[Link], None]
Wake = Callable[[str], Awaitable[None]]
Side = str | Iterable[str]


class MemoryNetwork:
    """A simulated network of nodes that can reach each other.

    `latency_ms`: the one-way delay of each link. `bandwidth_mbps`: of each node in each direction, shared by its links.
    `loss`: the share of TCP segments that are lost and sent again, so that messages come later. `seed`: decides those
    losses, and the ids and secrets of all nodes, so that a run on virtual time repeats exactly.

    `delay(source, destination, bytes)` gives further seconds from sending to arrival. A packet never overtakes an
    earlier one on its link. Without any delay, it arrives in the next turn of the loop. `lines(source, destination)` is
    called once for each direction of a link, and gives that delay as a function of the bytes and the loop's time.
    `wake(name)` is awaited when a node dials a name without a listener. It may start that node. `opened(link)` is
    called with the dialler's end of each new link. `watch(link, packet)` is called for each packet when it is sent.

    Raises ConfigError for arguments that cannot work.
    """

    def __init__(  # noqa: PLR0913 - options, each given by its name
        self,
        delay: Delay | None = None,
        limits: LinkLimits | None = None,
        lines: Lines | None = None,
        wake: Wake | None = None,
        opened: Callable[[MemoryLink], None] | None = None,
        watch: Watch | None = None,
        *,
        seed: int | None = None,
        latency_ms: float = 0.0,
        bandwidth_mbps: float = math.inf,
        loss: float = 0.0,
    ) -> None:
        is_whole = isinstance(seed, Integral) and not isinstance(seed, bool)
        require(seed is None or is_whole, f"seed is {seed!r:.60}; it must be a whole number, or be left out")
        if delay is not None and not callable(delay):
            raise ConfigError(f"delay is {delay!r:.60}, and not a function; give a fixed delay as latency_ms")
        for field, given in {"lines": lines, "wake": wake, "opened": opened, "watch": watch}.items():
            if given is not None and not callable(given):
                raise ConfigError(f"{field} is {given!r:.60}; it must be a function, or be left out")
        self.seed = seed
        self._conditions = LinkConditions(latency_ms, bandwidth_mbps, loss, seed)
        self._lines = lines if delay is None else lambda a, b: lambda size, _: delay(a, b, size)
        self.has_steady_delays = self._lines is None and not loss
        """Whether idle links may stop pinging on virtual time. Set it if your delay function never silences a link."""
        self.names = NodeNames(takes_any=wake is not None)
        self.limits = limits or LinkLimits()
        self.wake = wake
        self._opened = opened
        self.watch = watch
        self.agenda = Agenda()
        self.doors: dict[str, MemoryListener] = {}
        self.links: dict[str, dict[MemoryLink, None]] = {}  # peer id -> its ends of open links
        self.muted = BlockedPaths()
        self.lags: dict[tuple[str, str], float] = {}  # (source, destination) -> additional delay in seconds
        self.offline: dict[str, asyncio.Event] = {}  # unreachable nodes; an event is set when its node is back
        self.sides: Callable[[str], int] | None = None  # see `split`
        self.dial_seconds: Callable[[], float] | None = None  # draws the time that a dial takes; by default none
        self.on_rest: Callable[[str, float], None] | None = None  # gets a link's end, and its seconds without pings
        self._dials = 0
        self._draws = count()
        self._starts = count()

    def transport(
        self, peer_id: str | None = None, caps: dict[str, object] | None = None, signer: Signer | None = None
    ) -> MemoryTransport:
        """Connect one node to this network. Without `peer_id` it gets a new identity, which masked sums need."""
        is_chosen = peer_id is not None or signer is not None
        if peer_id is None:
            signer = signer or _new_signer(self.draw)
            peer_id = signer.peer_id
        elif not isinstance(peer_id, str):
            raise ConfigError(f"peer_id is {peer_id!r:.60}; it must be a string, or be left out")
        if signer is not None and self.seed is not None:
            from p2pfl.link.memory.secrets import SeededSigner  # noqa: PLC0415 - loads nacl

            signer = SeededSigner(signer, self.draw(_SEED_BYTES).hex())
        transport = MemoryTransport(self, peer_id, caps, signer)
        transport.is_id_chosen = is_chosen
        return transport

    def draw(self, size: int) -> bytes:
        """Random bytes: from the seed if there is one, or else from the operating system."""
        if self.seed is None:
            return os.urandom(size)
        from p2pfl.link.memory.secrets import seeded_bytes  # noqa: PLC0415 - loads nacl

        return seeded_bytes(f"network {self.seed}/{next(self._draws)}", size)

    def start_time_ns(self) -> int:
        """The time that a new node puts into its record. With a seed, it only tells the order of the starts."""
        if self.seed is None:
            return time.time_ns()
        return _FIRST_START_NS + next(self._starts) * 10**9

    async def dial_outside(self, dialler: MemoryTransport, name: str) -> MemoryLink:
        """Dial a name that has no listener in this process. Raises PeerUnreachable."""
        raise PeerUnreachable(f"nobody listens at memory:{name}; listen there first, or correct the name")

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
            link.cut(f"{shown_id(peer_id)} went offline")

    def bring_online(self, peer_id: str) -> None:
        """Allow links from and to a peer again."""
        if (away := self.offline.pop(peer_id, None)) is not None:
            away.set()

    def partition(self, a: Side, b: Side) -> None:
        """Hold back all packets between two sides, each a name or a list of names, and block new links.

        Nobody gets an error until a link is silent for too long. If `heal` comes first, the packets arrive, as with
        TCP. Raises ConfigError.
        """
        one, other = self._sides(a, b, "partition")
        self.muted.block(one, other)
        self.muted.block(other, one)
        self._end_rests(one)

    def _end_rests(self, peer_ids: Iterable[str]) -> None:
        """Let the links of these peers ping again, so that they find a new fault."""
        for peer_id in sorted(peer_ids):
            for link in self.links.get(peer_id, ()):
                link.end_rest()

    def heal(self, a: Side | None = None, b: Side | None = None) -> None:
        """End the partition between two sides, or all partitions if no sides are given.

        If there are several between the same nodes, packets pass after the last one has ended. Raises ConfigError.
        """
        if a is None and b is None:
            sources = list(self.links)
            self.muted.clear()
        else:
            require(a is not None and b is not None, "heal got one side; give both, or none to end all partitions")
            one, other = self._sides(a, b, "heal")
            self.muted.unblock(one, other)
            self.muted.unblock(other, one)
            sources = [*sorted(one), *sorted(other)]
        for source in sources:
            self._release(self.links.get(source, ()))

    def _sides(self, a: object, b: object, field: str) -> tuple[frozenset[str], frozenset[str]]:
        one, other = self.names.ids_of(a, field), self.names.ids_of(b, field)
        require(bool(one and other), f"{field}: a side is empty; name at least one node on each")
        require(one.isdisjoint(other), f"{field}: a node is on both sides; name it on one only")
        return one, other

    def _release(self, links: Iterable[MemoryLink]) -> None:
        for link in links:
            for end in (link, link.peer):  # an end that was closed meanwhile is not listed, but its packets are due
                if not self.muted.holds(*end.path):
                    end.release()

    def split(self, sides: Callable[[str], int] | None) -> None:
        """Break all links between peers on different sides, and block new ones. None ends that."""
        self.sides = sides
        for link in [link for links in self.links.values() for link in links if link.initiator]:
            if self.separates(link.local, link.remote):
                link.cut("the network is split")

    def separates(self, a: str, b: str) -> bool:
        """Whether a partition or a split prevents a new link between two peers."""
        is_split = self.sides is not None and self.sides(a) != self.sides(b)
        return is_split or self.muted.holds(a, b) or self.muted.holds(b, a)

    def mute(self, source: str, destination: str) -> None:
        """Block packets in one direction. New links fail as well, because the handshake needs both directions."""
        self.muted.block(frozenset([source]), frozenset([destination]))
        self._end_rests([source])

    def unmute(self, source: str, destination: str) -> None:
        """End one `mute`."""
        self.muted.unblock(frozenset([source]), frozenset([destination]))
        self._release(self._between(source, destination))

    def lag(self, source: str, destination: str, seconds: float) -> None:
        """Delay packets in this direction by additional seconds. A negative number reduces the delay."""
        late = self.lags.pop((source, destination), 0.0) + seconds
        if late > _ROUNDING:
            self.lags[source, destination] = late
            self._end_rests([source])

    def corrupt(self, source: str, destination: str, how: Literal["changed", "repeated"] = "changed") -> None:
        """Damage or repeat the next packet of each link in this direction, which ends the link at decryption."""
        for link in self._between(source, destination):
            if link.local == source:
                link.harm = how
                link.end_rest()

    def kill(self, peer_id: str, *, silently: bool = False) -> None:
        """End a node at once and without a goodbye, as if its process died. Give its name, its address or its id.

        Its operating system ends the links after the packets on their way. `silently`: the system fails as well, and
        the links stay open at the other end. The node stops, so its own waits and requests raise LinkError. Raises
        ConfigError.
        """
        peer_id = self.names.id_of(peer_id, "kill")
        stops = tuple(self.names.running.get(peer_id, ()))  # none in a World, which ends the tasks of a node itself
        for stop in stops:
            stop()
        for name in [name for name, door in self.doors.items() if door.transport.peer_id == peer_id]:
            del self.doors[name]
        for link in tuple(self.links.get(peer_id, ())):
            link.die(silently=silently, tells_receiver=bool(stops))
        self._conditions.forget(peer_id)

    def _between(self, a: str, b: str) -> list[MemoryLink]:
        """Both ends of all open links between two peers."""
        pairs = ((a, b), (b, a))
        return [link for local, remote in pairs for link in self.links.get(local, ()) if link.remote == remote]

    def line(self, source: str, destination: str) -> Line | None:
        """The delay function for one direction of a link: (bytes, time) to seconds. None: no delay."""
        given = None if self._lines is None else self._lines(source, destination)
        if self._conditions.is_ideal:
            return given
        own = self._conditions.line(source, destination)
        if given is None:
            return own
        return lambda size, now: own(size, now) + given(size, now)

    def first_byte_seconds(self, size: int) -> float:
        """The time after which a packet begins to arrive. Infinite if it comes all at once.

        A function of the user does not tell latency from bandwidth, so it counts as latency for packets of one segment.
        """
        if self._conditions.is_ideal and size <= SEGMENT_BYTES:
            return math.inf
        return self._conditions.latency

    def __repr__(self) -> str:
        return f"<MemoryNetwork {len(self.doors)} listening, {sum(map(len, self.links.values())) // 2} links>"


class MemoryTransport:
    """Connects one node to a MemoryNetwork. Addresses are names: "memory:<name>", or just the name."""

    scheme = "memory:<peer id>"
    in_process = True  # nothing leaves, so peers get the whole text of every error
    is_id_chosen = False  # by the program, so that a folder's identity must not replace it

    def __init__(
        self, network: MemoryNetwork, peer_id: str, caps: dict[str, object] | None = None, signer: Signer | None = None
    ) -> None:
        self.network = network
        self.peer_id = peer_id
        self.signer = signer
        self.refused: Callable[[str, LinkError], None] | None = None  # never called, since all links are accepted
        self.caps = caps or {}
        self.circle: object = None  # set by a node, and shown to its peers; see node/lazy_membership.py
        network.names.add(peer_id, peer_id)

    def draw(self, size: int) -> bytes:
        """Random bytes for names that must be unique; see `random_name`."""
        return self.network.draw(size)

    def start_time_ns(self) -> int:
        """See Simulated."""
        return self.network.start_time_ns()

    def with_identity(self, identity: Identity) -> MemoryTransport:
        """See Simulated."""
        from p2pfl.crypto.signing import IdentitySigner  # noqa: PLC0415 - loads nacl

        if identity.peer_id == self.peer_id:  # the node restarts with its former transport
            return self
        require(not self.is_id_chosen, "folder has an identity, and the transport another; pass `network.transport()`")
        return self.network.transport(caps=self.caps, signer=IdentitySigner(identity))

    @contextmanager
    def running(self, name: str, stop: Callable[[], None]) -> Iterator[None]:
        """See Simulated."""
        names = self.network.names
        if name:
            names.add(name, self.peer_id)
        stops = names.running.setdefault(self.peer_id, [])
        stops.append(stop)
        try:
            yield
        finally:
            stops.remove(stop)
            if not stops:
                del names.running[self.peer_id]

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
            return await self.network.dial_outside(self, name)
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
                raise PeerUnreachable(f"memory:{name} does not answer: {shown_id(end)} is offline")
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
        self.network.names.add(name, self.peer_id)
        return door

    def __repr__(self) -> str:
        return f"<MemoryTransport of {shown_id(self.peer_id)}>"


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
        doors = self.transport.network.doors
        if doors.get(self._name) is self:  # a killed node may have a successor there
            del doors[self._name]


def _name(address: str) -> str:
    name = address.removeprefix("memory:")
    if "://" in name:
        raise ConfigError(f"address {address!r} does not belong to a node in this process; write memory:<peer id>")
    return name


def _new_signer(draw: Callable[[int], bytes]) -> Signer:
    from p2pfl.crypto.identity import Identity  # noqa: PLC0415 - loads nacl, which most simulations do not need
    from p2pfl.crypto.signing import IdentitySigner  # noqa: PLC0415 - as above

    return IdentitySigner(Identity.from_seed(draw(_SEED_BYTES)))
