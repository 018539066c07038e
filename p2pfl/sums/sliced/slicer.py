"""Adds up large updates among peers, so that no peer carries the load of a server.

Each peer fetches one slice of every update and adds them. Then all fetch the slices of the sum. So a peer sends less
than two updates' worth of bytes, however many peers there are. This is an all-reduce, as a reduce-scatter and an
all-gather: R. Thakur, R. Rabenseifner, W. Gropp: "Optimization of Collective Communication Operations in MPICH", 2005,
https://doi.org/10.1177/1094342005051521. The leader only assigns the slices; see slicing.py.

A peer that gives different slices of the sum to different peers is noticed by their hashes. A peer that adds wrongly
is not, just as one that sends a wrong update.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import reduce
from typing import Protocol

import numpy as np

from p2pfl.errors import ImpossibleValue, P2pflError, RemoteProtocolError, RequestOutdated
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.offload import offload
from p2pfl.sums.sliced.recipe import Slice
from p2pfl.sums.vectors import Vector, by_hash, hash_of
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import DType, Tensors, TensorSpec

__all__ = ["AddSlice", "Addend", "SliceAdded", "Slicer", "SlicesAdded", "SlicingPeers"]

_NUMPY: dict[DType, str] = {"f32": "<f4", "u32": "<u4", "u64": "<u8"}
_LINKING_SECONDS = 2.0
_TURN_SECONDS = 0.002  # between the answers to peers that ask at the same time
_HEAD_START_SECONDS = 0.1  # the longest wait for the other peers, which ask one latency later than the leader


@dataclass(frozen=True, slots=True)
class Addend:
    """An update that the peer in this seat keeps. A masked one has its weight inside."""

    seat: int
    hash: str
    weight: float = 1.0


class PlainSlice(Message, reveals=Reveals.UPDATE):
    """The answer to FetchSlice, in a course without masks."""

    entries: Tensors


class MaskedSlice(Message, reveals=Reveals.MASKED_UPDATE):
    """The answer to FetchSlice, in a course with masks."""

    entries: Tensors


class FetchSlice(Request[PlainSlice | MaskedSlice], reveals=Reveals.NOTHING, task="send a slice"):
    """Asks for a slice of the receiver's update, or for the slice of the sum that it has added."""

    slice: Slice


class SliceAdded(Message, reveals=Reveals.DIGESTS):
    """The answer to AddSlice: the seconds that each update's slice took to come, or None if it did not come.

    `hash` is that of the sum; empty if an update is missing.
    """

    seconds: list[float | None]
    hash: str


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
        self._combine = combine
        self._update: tuple[str, int, Vector] | None = None  # its hash, its first entry, and the entries
        self._sums: deque[tuple[str, int, Vector]] = deque(maxlen=2)  # a slow peer may ask for that of the last round
        self._asked = asyncio.Event()  # by a peer that does not lead
        self._whole: tuple[tuple[Slice, ...], asyncio.Task[Vector | list[int]]] | None = None

    def withhold(self, vector: Vector, digest: str) -> Tensors:
        """Keep an update for the peers that add it up. Returns the tensors that the leader gets in its place."""
        self._update = digest, 0, vector
        return by_hash(digest)

    async def add(self, node: Node, request: AddSlice) -> SliceAdded:
        """Add one slice of the updates, and keep the sum."""
        wanted = [Slice(each.seat, each.hash, request.start, request.stop) for each in request.addends]
        came = await self._fetch_all(node, wanted)
        seconds = [None if each is None else each[1] for each in came]
        if None in seconds:
            return SliceAdded(seconds, "")
        parts = [each[0] for each in came if each is not None]
        total = await offload(len(parts) * len(parts[0]), self._combine, parts, request.addends)
        self._sums.append((digest := await hash_of(total), request.start, total))
        return SliceAdded(seconds, digest)

    async def whole(self, node: Node, slices: tuple[Slice, ...]) -> Vector | list[int]:
        """The sum that consists of these slices, or the seats that have not delivered theirs. It is fetched once."""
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
            if came is not None and await hash_of(came[0]) == wanted.hash:
                parts.append(came[0])
                continue
            failed.append(wanted.seat)
            if came is not None and (peer := node.at(wanted.seat)) is not None:
                peer.strike("its slice of the sum differs from the one that the leader names")
        return failed or await offload(self.size, np.concatenate, parts)

    async def _fetch_all(self, node: Node, wanted: list[Slice]) -> list[tuple[Vector, float] | None]:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._fetch(node, each)) for each in wanted]
        return [task.result() for task in tasks]

    async def _fetch(self, node: Node, wanted: Slice) -> tuple[Vector, float] | None:
        """A slice and the seconds that it took; None if it does not come, or is unusable."""
        clock = asyncio.get_running_loop().time
        with suppress(P2pflError, TimeoutError):
            if wanted.seat == node.seat:
                return self._kept(wanted), 0.0
            async with asyncio.timeout(_LINKING_SECONDS):
                (peer,) = await node.meet([wanted.seat])
            spec = self._spec(wanted)
            node.expect(spec)
            began = clock()
            async with asyncio.timeout(self.deadline_seconds or None):
                entries = (await peer.ask(FetchSlice(wanted))).entries
            if entries.schema == (spec,):
                vector = np.frombuffer(entries.buffers[0], _NUMPY[self._dtype])
                return (vector, clock() - began) if self._dtype != "f32" or np.isfinite(vector).all() else None
        return None

    def _spec(self, wanted: Slice) -> TensorSpec:
        if not 0 <= wanted.start < wanted.stop <= self.size:
            raise RemoteProtocolError(f"an update has no entries {wanted.start} to {wanted.stop}")
        return TensorSpec("entries", self._dtype, (wanted.stop - wanted.start,))

    def _kept(self, wanted: Slice) -> Vector:
        for digest, first, vector in filter(None, (self._update, *self._sums)):
            if digest == wanted.hash and first <= wanted.start < wanted.stop <= first + len(vector):
                return vector[wanted.start - first : wanted.stop - first]
        raise RequestOutdated("this node does not have that slice")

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
        entries = Tensors((self._spec(request.slice),), (self._kept(request.slice).data,))
        await self._await_turn(peer)
        return PlainSlice(entries) if self._dtype == "f32" else MaskedSlice(entries)

    @AddSlice.handler
    async def add_slice(self, request: AddSlice, peer: Peer) -> SliceAdded:
        await self.peers.obey(peer)
        return await self.add(peer.node, request)

    @SlicesAdded.handler
    def slices_added(self, news: SlicesAdded, peer: Peer) -> None:
        """Fetch the sum while the leader does. Without this message, it is fetched when the round is proposed."""
        if self.peers.is_leader(peer) and self._fit(news.slices):
            self._begin(peer.node, news.slices)
