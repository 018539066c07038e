"""Adds up large updates among peers, so that no peer carries the load of a server.

Each peer fetches one slice of every update and adds them. Then all fetch the slices of the sum. So a peer sends less
than two updates' worth of bytes, however many peers there are. This is an all-reduce, as a reduce-scatter and an
all-gather: R. Thakur, R. Rabenseifner, W. Gropp: "Optimization of Collective Communication Operations in MPICH", 2005,
https://doi.org/10.1177/1094342005051521. The leader only assigns the slices; see slicing.py.

A sender signs a checksum of each slice that it gives out, and the adder passes these on with its sum. So every peer
notices a wrong sum, and knows who has added it; see checksums.py. A peer that gives different slices of the sum to
different peers is noticed by their hashes. A peer that sends a wrong update is not noticed.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import reduce
from typing import NamedTuple, Protocol

import numpy as np

from p2pfl.crypto.signing import Signer
from p2pfl.errors import ImpossibleValue, P2pflError, RemoteProtocolError, RequestOutdated
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.seats import seat_of
from p2pfl.node.waiting import waiting_for_others
from p2pfl.offload import offload, on_thread_if
from p2pfl.sums.sliced.checksums import KeptUpdate, SignedChecksum, addends_hash, adds_up, checksum, checksum_statement
from p2pfl.sums.sliced.events import SliceWrong, UpdateDamaged
from p2pfl.sums.sliced.recipe import Addend, Slice
from p2pfl.sums.vectors import Vector, by_hash, hash_of
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import DType, Tensors, TensorSpec

__all__ = ["AddSlice", "Addend", "SliceAdded", "Slicer", "SlicesAdded", "SlicingPeers"]

_NUMPY: dict[DType, str] = {"f32": "<f4", "u32": "<u4", "u64": "<u8"}
_LINKING_SECONDS = 2.0
_TURN_SECONDS = 0.002  # between the answers to peers that ask at the same time
_HEAD_START_SECONDS = 0.1  # the longest wait for the other peers, which ask one latency later than the leader
_LONG = 1 << 20  # entries of a slice whose checksum is made in a thread
_SUMS_WITHOUT_A_SLICE = 64  # for a peer that has added wrongly; for ever would let rare faults use up all adders


class PlainSlice(Message, reveals=Reveals.UPDATE):
    """The answer to FetchSlice, in a course without masks.

    A slice of an update has its own checksum. A slice of a sum has its addends, and the checksum of each.
    """

    entries: Tensors
    checksums: list[SignedChecksum]
    addends: list[Addend]


class MaskedSlice(Message, reveals=Reveals.MASKED_UPDATE):
    """The answer to FetchSlice, in a course with masks; see PlainSlice."""

    entries: Tensors
    checksums: list[SignedChecksum]
    addends: list[Addend]


class FetchSlice(Request[PlainSlice | MaskedSlice], reveals=Reveals.NOTHING, task="send a slice"):
    """Asks for a slice of the receiver's update, or for the slice of the sum that it has added."""

    slice: Slice


class SliceAdded(Message, reveals=Reveals.DIGESTS):
    """The answer to AddSlice: the seconds that each update's slice took to come, or None if it did not come.

    `hash` is that of the sum; empty if an update is missing or garbled. `garbled`: the seats whose slices did not match
    their checksums, which may be the fault of either end.
    """

    seconds: list[float | None]
    hash: str
    garbled: tuple[int, ...] = ()


class AddSlice(Request[SliceAdded], reveals=Reveals.DIGESTS, task="add up a slice"):
    """Fetch these entries of these updates, and add them in this order."""

    addends: list[Addend]
    start: int
    stop: int

    def __post_init__(self) -> None:
        if not self.addends or len({each.seat for each in self.addends if each.weight > 0}) < len(self.addends):
            raise ImpossibleValue("the updates of a sum must be of different seats, and have positive weights")


class SlicesAdded(Message, reveals=Reveals.DIGESTS):
    """The slices of a round's sum are ready to be fetched."""

    slices: tuple[Slice, ...]


class SlicingPeers(Protocol):
    """The peers that add by slices, as one of them knows them."""

    def members(self) -> list[Peer]:
        """The other members that are linked."""

    def is_leader(self, peer: Peer) -> bool:
        """Whether this peer leads."""

    async def asker(self, peer: Peer) -> int:
        """The seat of a member that sends a request. Raises a P2pflError for any other peer."""

    async def obey(self, peer: Peer) -> None:
        """Wait until this peer leads. Raises a P2pflError if it does not."""


class _Part(NamedTuple):
    """A slice with the fields of its message, and the seconds that it took to come."""

    entries: Vector
    checksums: list[SignedChecksum]
    addends: list[Addend]
    seconds: float = 0.0


def _signer(node: Node) -> Signer:
    assert node.transport.signer is not None, "peers that vote can sign"
    return node.transport.signer


def _is_signed(node: Node, addend: Addend, wanted: Slice, signed: SignedChecksum) -> bool:
    sums, signature = signed
    statement = checksum_statement(addend.hash, wanted.start, wanted.stop, sums)
    return _signer(node).verifies(addend.sender, statement, signature)


async def _is_intact(node: Node, addend: Addend, wanted: Slice, part: _Part) -> bool:
    """Whether a slice of an update matches the checksum that its sender has signed."""
    if len(part.checksums) != 1 or not _is_signed(node, addend, wanted, part.checksums[0]):
        return False
    sums, _ = part.checksums[0]
    return await on_thread_if(len(part.entries) >= _LONG, checksum, part.entries) == sums


async def _is_right(node: Node, wanted: Slice, part: _Part) -> bool:
    """Whether a slice of a sum matches the signed checksums of the updates that the leader names."""
    if addends_hash(part.addends) != wanted.addends or len(part.checksums) != len(part.addends):
        return False
    pairs = zip(part.addends, part.checksums, strict=True)
    if not all(addend.weight > 0 and _is_signed(node, addend, wanted, signed) for addend, signed in pairs):
        return False
    sums = [each for each, _ in part.checksums]
    weights = [each.weight for each in part.addends]
    return await on_thread_if(len(part.entries) >= _LONG, adds_up, part.entries, sums, weights)


def _wrapping_sum(parts: list[Vector], addends: list[Addend]) -> Vector:
    return reduce(np.add, parts)


class Slicer:
    """A peer's role in sums by slices: it keeps its update, adds a slice of all, and collects the sum."""

    accompanies = True  # another role ends the node

    def __init__(
        self,
        peers: SlicingPeers,
        size: int,
        dtype: DType,
        deadline_seconds: float,
        combine: Callable[[list[Vector], list[Addend]], Vector] = _wrapping_sum,
    ) -> None:
        """`size` and `dtype`: of an update as it is added. `deadline_seconds`: for fetching a slice, 0: none.

        `combine` makes a slice of the sum from the slices of the updates. By default it adds masked integers.
        """
        self.size = size
        """It may change from one sum to the next."""
        self.peers = peers
        self.deadline_seconds = deadline_seconds
        self._dtype = dtype
        self.combine = combine
        self._update: KeptUpdate | None = None
        self._sums: deque[tuple[Slice, _Part]] = deque(maxlen=2)  # a slow peer may ask for that of the last round
        self._gathered = 0  # the number of whole sums
        self._faults: dict[int, int] = {}  # by seat, `_gathered` when it last added wrongly
        self._asked = asyncio.Event()  # by a peer that does not lead
        self._whole: tuple[tuple[Slice, ...], asyncio.Task[Vector | list[int]]] | None = None

    @property
    def broken(self) -> set[int]:
        """The seats that have lately added a slice wrongly."""
        return {seat for seat, at in self._faults.items() if self._gathered < at + _SUMS_WITHOUT_A_SLICE}

    def withhold(self, vector: Vector, digest: str) -> Tensors:
        """Keep an update for the peers that add it up. Returns the tensors that the leader gets in its place."""
        self._update = KeptUpdate(vector, digest)
        return by_hash(digest)

    async def add(self, node: Node, request: AddSlice) -> SliceAdded:
        """Add one slice of the updates, and keep the sum."""
        wanted = [Slice(each.seat, each.hash, request.start, request.stop) for each in request.addends]
        came = await self._fetch_all(node, wanted)
        seconds = [None if each is None else each.seconds for each in came]
        if None in seconds:
            return SliceAdded(seconds, "")
        parts = [each for each in came if each is not None]
        checked = zip(request.addends, wanted, parts, strict=True)
        if garbled := [addend.seat for addend, each, part in checked if not await _is_intact(node, addend, each, part)]:
            return SliceAdded(seconds, "", tuple(garbled))
        entries = [part.entries for part in parts]
        total = await offload(len(entries) * len(entries[0]), self._sum, entries, request.addends)
        added = Slice(seat_of(node), await hash_of(total), request.start, request.stop, addends_hash(request.addends))
        self._sums.append((added, _Part(total, [part.checksums[0] for part in parts], request.addends)))
        return SliceAdded(seconds, added.hash)

    def _sum(self, parts: list[Vector], addends: list[Addend]) -> Vector:
        """One slice of the sum."""
        return self.combine(parts, addends)

    async def whole(self, node: Node, slices: tuple[Slice, ...]) -> Vector | list[int]:
        """The sum that consists of these slices, or the seats that have not delivered a right one."""
        return await asyncio.shield(self._begin(node, slices))

    def _begin(self, node: Node, slices: tuple[Slice, ...]) -> asyncio.Task[Vector | list[int]]:
        if not self._fit(slices):
            raise RemoteProtocolError("the slices of a sum do not fit together")
        if self._whole is None or self._whole[0] != slices:
            self._whole = slices, asyncio.create_task(self._gather(node, slices))
            node.adopt([self._whole[1]])  # type: ignore[list-item]  # the node only waits for it
        return self._whole[1]

    def _fit(self, slices: tuple[Slice, ...]) -> bool:
        return [0, *(each.stop for each in slices)] == [*(each.start for each in slices), self.size]

    async def _gather(self, node: Node, slices: tuple[Slice, ...]) -> Vector | list[int]:
        parts, failed = [], []
        for wanted, came in zip(slices, await self._fetch_all(node, list(slices)), strict=True):
            if came is not None and await self._accepts(node, wanted, came):
                parts.append(came.entries)
            else:
                failed.append(wanted.seat)
        if failed:
            return failed
        self._gathered += 1
        return await offload(self.size, np.concatenate, parts)

    async def _accepts(self, node: Node, wanted: Slice, part: _Part) -> bool:
        """Check a slice of the sum, and name its adder if it is wrong."""
        adder = node.at(wanted.seat)
        if await hash_of(part.entries) != wanted.hash:
            if adder is not None:
                adder.strike("its slice of the sum differs from the one that the leader names")
            return False
        if await _is_right(node, wanted, part):
            return True
        self._faults[wanted.seat] = self._gathered
        name = node.name if wanted.seat == node.seat else adder and adder.name
        node.emit(SliceWrong(wanted.seat, name or f"seat {wanted.seat}"))
        return False

    async def _fetch_all(self, node: Node, wanted: list[Slice]) -> list[_Part | None]:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._fetch(node, each)) for each in wanted]
        return [task.result() for task in tasks]

    async def _fetch(self, node: Node, wanted: Slice) -> _Part | None:
        """A slice; None if it does not come, or is unusable."""
        clock = asyncio.get_running_loop().time
        with suppress(P2pflError, TimeoutError):
            if wanted.seat == node.seat:
                return await self._kept(node, wanted)
            async with asyncio.timeout(_LINKING_SECONDS):
                (peer,) = await node.meet([wanted.seat])
            spec = self._spec(wanted)
            node.expect(spec)
            began = clock()
            async with asyncio.timeout(self.deadline_seconds or None):
                with waiting_for_others():
                    reply = await peer.ask(FetchSlice(wanted))
            if reply.entries.schema == (spec,):
                vector = np.frombuffer(reply.entries.buffers[0], _NUMPY[self._dtype])
                if wanted.addends or self._dtype != "f32" or np.isfinite(vector).all():  # a sum has its own check
                    return _Part(vector, reply.checksums, reply.addends, clock() - began)
        return None

    def _spec(self, wanted: Slice) -> TensorSpec:
        if not 0 <= wanted.start < wanted.stop <= self.size:
            raise RemoteProtocolError(f"an update has no entries {wanted.start} to {wanted.stop}")
        return TensorSpec("entries", self._dtype, (wanted.stop - wanted.start,))

    async def _kept(self, node: Node, wanted: Slice) -> _Part:
        """A slice of a sum, or one of the update. That is signed only now, since the leader has chosen its bounds."""
        for added, part in self._sums:
            if added == wanted:
                return part
        update = self._update
        if update is None or update.hash != wanted.hash or not 0 <= wanted.start < wanted.stop <= len(update.vector):
            raise RequestOutdated("this node does not have that slice")
        sums = await on_thread_if(wanted.stop - wanted.start >= _LONG, update.checksum, wanted.start, wanted.stop)
        if sums is None:
            if self._update is update:
                self._update = None
                node.emit(UpdateDamaged())
            raise RequestOutdated("this node's update has changed in memory")
        signature = _signer(node).sign(checksum_statement(update.hash, wanted.start, wanted.stop, sums))
        return _Part(update.vector[wanted.start : wanted.stop], [(sums, signature)], [])

    async def _await_turn(self, peer: Peer) -> None:
        """Serve the seats above our own first. So each peer begins with another, and no downlink gets all at once."""
        if self.peers.is_leader(peer):
            self._asked.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(_HEAD_START_SECONDS):
                    await self._asked.wait()
        self._asked.set()
        own = peer.node.seat or 0
        places = {each: ((each.seat or 0) < own, each.seat or 0) for each in (peer, *self.peers.members())}
        await asyncio.sleep(_TURN_SECONDS * sum(place < places[peer] for place in places.values()))

    @FetchSlice.handler
    async def fetch_slice(self, request: FetchSlice, peer: Peer) -> PlainSlice | MaskedSlice:
        await self.peers.asker(peer)
        spec = self._spec(request.slice)
        part = await self._kept(peer.node, request.slice)
        await self._await_turn(peer)
        kind = PlainSlice if self._dtype == "f32" else MaskedSlice
        return kind(Tensors((spec,), (part.entries.data,)), part.checksums, part.addends)

    @AddSlice.handler
    async def add_slice(self, request: AddSlice, peer: Peer) -> SliceAdded:
        await self.peers.obey(peer)
        return await self.add(peer.node, request)

    @SlicesAdded.handler
    def slices_added(self, news: SlicesAdded, peer: Peer) -> None:
        """Fetch the sum while the leader does. Without this message, it is fetched when the round is proposed."""
        if self.peers.is_leader(peer) and self._fit(news.slices):
            self._begin(peer.node, news.slices)
