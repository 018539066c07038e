"""Adds up large updates among peers, so that no peer carries the load of a server.

Each peer fetches one slice of every update and adds them. Then all fetch the slices of the sum. So a peer sends less
than two updates' worth of bytes, however many peers there are. This is an all-reduce, as a reduce-scatter and an
all-gather: R. Thakur, R. Rabenseifner, W. Gropp: "Optimization of Collective Communication Operations in MPICH", 2005,
https://doi.org/10.1177/1094342005051521. The leader only assigns the slices; see slicing.py. Masked slices
move before it asks; see head_start.py.

A sender signs the checksums of all its slices at once, and gives them to each adder. So an adder can check every slice
of the sum, with one signature for each sender; see checksums.py. A peer that lacks the checksums, or finds that a slice
does not match them, asks the adder for its own. So every peer notices a wrong sum, and knows who has added it, even if
a sender has signed different checksums for different peers. A peer that gives different slices of the sum to
different peers is noticed by their hashes. A peer that sends a wrong update is not noticed.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from itertools import pairwise
from typing import Any, Protocol

import numpy as np

from p2pfl.errors import LinkError, P2pflError, PeerUnreachable, RemoteProtocolError, RequestOutdated
from p2pfl.node.flow.handling import patiently
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.seats import seat_of
from p2pfl.node.waiting import Change, waiting_for_others
from p2pfl.node.waits.deadlines import meet_within
from p2pfl.node.waits.relinking import LastingAnswer, ask_across_links
from p2pfl.sums.sliced.checksums import MOST_SLICES, KeptUpdate, SignedChecksums, addends_hash
from p2pfl.sums.sliced.events import SliceWrong, UpdateDamaged
from p2pfl.sums.sliced.head_start import HeadStart
from p2pfl.sums.sliced.messages import (
    AddSlice,
    AwaitSlice,
    FetchSlice,
    MaskedSlice,
    PlainSlice,
    SliceAdded,
    SlicesAdded,
)
from p2pfl.sums.sliced.packing import empty_vector, packed, schemas_of, unpacked
from p2pfl.sums.sliced.parts import CheckedSum, SlicePart, SumProof, is_intact, signed_part
from p2pfl.sums.sliced.recipe import Addend, Slice, SlicePlace, SlicePlan, cuts_of
from p2pfl.sums.vectors import Vector, by_hash, hash_of
from p2pfl.system.offload import offload
from p2pfl.wire.message import Message, Request
from p2pfl.wire.tensor import DType, Tensors

__all__ = ["AddSlice", "Addend", "SliceAdded", "Slicer", "SlicesAdded", "SlicingPeers"]

_LINKING_SECONDS = 2.0
_PLAN_SECONDS = 2.0  # for the leader's plan to come, once another peer has asked for a slice of it
_TURN_SECONDS = 0.002  # between the answers to peers that ask at the same time
_FOLLOWERS_SECONDS = 0.1  # the longest wait for the other peers, which ask one latency later than the leader
_SUMS_WITHOUT_A_SLICE = 64  # for a peer that has added wrongly; for ever would let rare faults use up all adders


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
    if len(parts) == 1:
        return parts[0]
    total: Vector = np.add(parts[0], parts[1], out=empty_vector(len(parts[0]), parts[0].dtype))
    for part in parts[2:]:
        total += part
    return total


def _checksums_of(part: SlicePart) -> list[SignedChecksums]:
    return [] if part.checksums is None else [part.checksums]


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
        """It may change from one sum to the next. A masked update is shorter if nobody has changed some tensors."""
        self.peers = peers
        self.deadline_seconds = deadline_seconds
        self._dtype = dtype
        self.combine = combine
        self.absent: set[int] = set()
        """The seats that this sum has already waited for in vain."""
        self._update: KeptUpdate | None = None
        self._sums: deque[tuple[Slice, SlicePart]] = deque(maxlen=2)  # until a later sum is whole
        self._gathered = 0  # the number of whole sums
        self._faults: dict[int, int] = {}  # by seat, `_gathered` when it last added wrongly
        self._asked = asyncio.Event()  # by a peer that does not lead
        self._whole: tuple[tuple[Slice, ...], asyncio.Task[CheckedSum | list[int]]] | None = None
        self._head_start: HeadStart | None = None
        self._closed_session = ""  # a peer whose link has broken may still ask for a slice of it
        self._made: set[SlicePlace] = set()  # the slices of sums that were added since the head start began
        self._adding: LastingAnswer[SliceAdded] = LastingAnswer()
        self._answered: tuple[AddSlice, SliceAdded] | None = None
        self._change = Change()  # of the head start, the update or the sums

    @property
    def broken(self) -> set[int]:
        """The seats that have lately added a slice wrongly."""
        return {seat for seat, at in self._faults.items() if self._gathered < at + _SUMS_WITHOUT_A_SLICE}

    @property
    def _wants_sum(self) -> bool:
        return True

    def withhold(self, vector: Vector, digest: str) -> Tensors:
        """Keep an update for the peers that add it up. Returns the tensors that the leader gets in its place."""
        self._update = KeptUpdate(vector, digest)
        self._change.notify()
        return by_hash(digest)

    # -- the head start ----------------------------------------------------------------------------------------------

    def follow(self, node: Node, plan: SlicePlan) -> None:
        """Begin a head start, or begin it again with other cuts. Raises RemoteProtocolError for an invalid plan."""
        if self._head_start is not None and self._is_in(plan.session) and self._head_start.cuts == cuts_of(plan.sums):
            return
        adders = [place.seat for place in plan.sums if place.is_sum]
        has_distinct_seats = len(set(adders)) == len(plan.sums) and len(set(plan.senders)) == len(plan.senders)
        if not has_distinct_seats or not self._fit(plan.sums):
            raise RemoteProtocolError("the slices of a sum do not fit together")
        self._begin_session(plan.senders)
        self._head_start = HeadStart(node, plan, self)

    def _begin_session(self, senders: tuple[int, ...]) -> None:
        self.close_sum()
        self._whole = None
        if all(member.seat in senders for member in self.peers.members()):
            self._sums.clear()  # nobody is still in the round before

    def close_sum(self) -> None:
        """Free the update and end the head start, since no more slices are added."""
        if self._head_start is not None:
            self._head_start.close()
            self._closed_session = self._head_start.session
        self._head_start = None
        self._adding.close()
        self._update = None
        self._made.clear()
        self.absent.clear()
        self._change.notify()

    def leave(self, session: str) -> None:
        """`close_sum`, unless another session has begun."""
        if self._head_start is None or self._head_start.session == session:
            self.close_sum()

    def forget(self, slices: tuple[Slice, ...]) -> None:
        """Free a whole sum whose round is committed. This peer's slice stays, since a slow peer may ask for it."""
        if self._whole is not None and self._whole[0] == slices:
            self._whole = None

    async def has_planned_sum(self) -> bool:
        """Wait for the sum of all senders of the plan. False if it cannot be had that way."""
        return self._head_start is not None and await patiently(self._head_start.has_sum())

    def early_slice(self, place: SlicePlace) -> Slice | None:
        """The slice that has come for this place ahead of time, if any."""
        return None if self._head_start is None else self._head_start.names.get(place)

    async def awaited(self, node: Node, session: str, place: SlicePlace) -> SlicePart | None:
        """A slice of a session, as soon as it is made; None if it does not come, or is unusable."""
        with suppress(P2pflError, TimeoutError):
            if place.seat == node.seat:
                return await self._once_made(node, session, place)
            return await self._received(await self._linked(node, place), AwaitSlice(session, place), place)
        return None

    async def collects(self, node: Node, slices: tuple[Slice, ...]) -> bool:
        """Whether these slices give a whole sum. False if the leader has named others meanwhile."""
        is_wanted = self._whole is None or self._whole[0] == slices
        return is_wanted and not isinstance(await asyncio.shield(self._begin(node, slices)), list)

    def _is_in(self, session: str) -> bool:
        return self._head_start is not None and self._head_start.session == session

    async def _once_made(self, node: Node, session: str, place: SlicePlace) -> SlicePart:
        with suppress(TimeoutError):
            async with asyncio.timeout(_PLAN_SECONDS):
                while not self._is_in(session) and session != self._closed_session:
                    await self._change.wait()
        while self._head_start is not None and self._is_in(session):
            if place in self._made:
                return self._made_part(place)
            if not place.is_sum and self._update is not None:
                wanted = Slice(place.seat, self._update.hash, place.start, place.stop)
                return await self._kept(node, wanted, self._head_start.cuts)
            await self._change.wait()
        raise RequestOutdated("this node is not in that session")

    def _made_part(self, place: SlicePlace) -> SlicePart:
        for added, part in reversed(self._sums):
            if added.place == place:
                return part
        raise RequestOutdated("this node does not have that slice")

    # -- adding and collecting ---------------------------------------------------------------------------------------

    async def answer(self, node: Node, request: AddSlice) -> SliceAdded:
        """`add`, unless the head start does it already."""
        early = None if self._head_start is None else self._head_start.claim(request)
        if early is not None:
            await asyncio.wait([early])
            if not early.cancelled() and (added := early.result()) is not None:
                return added
        return await self.add(node, request)

    async def add(self, node: Node, request: AddSlice) -> SliceAdded:
        """Add one slice of the updates, and keep the sum."""
        wanted = [Slice(each.seat, each.hash, request.start, request.stop) for each in request.addends]
        came = await self._fetch_all(node, wanted, request.cuts)
        seconds = [None if each is None else each.seconds for each in came]
        if None in seconds:
            return SliceAdded(seconds, "")
        parts = [each for each in came if each is not None]
        checked = zip(request.addends, wanted, parts, strict=True)
        if garbled := [addend.seat for addend, each, part in checked if not await is_intact(node, addend, each, part)]:
            return SliceAdded(seconds, "", tuple(garbled))
        entries = [part.entries for part in parts]
        total = await offload(len(entries) * len(entries[0]), self._sum, entries, request.addends)
        proof = SumProof(request.addends, [part.checksums for part in parts if part.checksums is not None])
        added = Slice(seat_of(node), await hash_of(total), request.start, request.stop, proof.name)
        self._keep(added, SlicePart(total, added.hash, addends=proof.name, proof=proof))
        return SliceAdded(seconds, added.hash)

    def _keep(self, added: Slice, part: SlicePart) -> None:
        self._sums.append((added, part))
        self._made.add(added.place)
        self._change.notify()

    def _sum(self, parts: list[Vector], addends: list[Addend]) -> Vector:
        """One slice of the sum."""
        return self.combine(parts, addends)

    async def whole(self, node: Node, slices: tuple[Slice, ...], source: Peer | None = None) -> Vector | list[int]:
        """The sum that consists of these slices, or the seats that have not delivered a right one.

        `source`: a peer that has the whole sum, and is asked if an adder does not deliver.

        Only for the slices that the leader has settled on. A masked update that is in them is added no more, so the
        whole sum takes its memory.
        """
        gathering = self._begin(node, slices)
        checked = await asyncio.shield(gathering)
        if isinstance(checked, list) and source is not None and source.id != node.id:
            if self._whole == (slices, gathering):
                self._start(node, slices, self._gather_from(source, slices))
            if self._whole is not None and self._whole[0] == slices:
                checked = await asyncio.shield(self._whole[1])
        if isinstance(checked, list):
            return checked
        if self._dtype != "f32" and self._update is not None and self._update.hash in checked.updates:
            self._update = None
        return await checked.joined()

    def _begin(self, node: Node, slices: tuple[Slice, ...]) -> asyncio.Task[CheckedSum | list[int]]:
        if not self._fit(slices):
            raise RemoteProtocolError("the slices of a sum do not fit together")
        if self._whole is None or self._whole[0] != slices:
            return self._start(node, slices, self._gather(node, slices))
        return self._whole[1]

    def _start(
        self, node: Node, slices: tuple[Slice, ...], gathering: Coroutine[None, None, CheckedSum | list[int]]
    ) -> asyncio.Task[CheckedSum | list[int]]:
        task = asyncio.create_task(gathering)
        self._whole = slices, task
        node.adopt([task])  # type: ignore[list-item]  # the node only waits for it
        return task

    def _fit(self, slices: tuple[Slice, ...] | tuple[SlicePlace, ...]) -> bool:
        if len(slices) > MOST_SLICES or any(each.start >= each.stop for each in slices):
            return False
        *starts, size = 0, *(each.stop for each in slices)
        is_long_enough = size == self.size if self._dtype == "f32" else size > 0
        return starts == [each.start for each in slices] and is_long_enough and size <= self.size

    async def _gather(self, node: Node, slices: tuple[Slice, ...]) -> CheckedSum | list[int]:
        parts: list[SlicePart] = []
        failed = []
        for wanted, came in zip(slices, await self._fetch_sum(node, slices), strict=True):
            if came is not None and (part := await self._accepted(node, wanted, came, parts)) is not None:
                parts.append(part)
            else:
                failed.append(wanted.seat)
        if failed:
            return failed
        self._gathered += 1
        self.absent.clear()
        if any(added in slices for added, _ in self._sums):
            self._sums = deque((each for each in self._sums if each[0] in slices), self._sums.maxlen)
        return CheckedSum(parts)

    async def _gather_from(self, source: Peer, slices: tuple[Slice, ...]) -> CheckedSum | list[int]:
        """The same checks as in `_gather`, but no adder is blamed for a slice that another peer passes on."""
        parts: list[SlicePart] = []
        for wanted in slices:
            proof = None
            with suppress(P2pflError), waiting_for_others():
                part = await self._passed_on(source, wanted)
                if part is not None and await hash_of(part.entries) == wanted.hash:
                    proof = await self._confirming(source.node, wanted, part, parts, source)
            if proof is None or part is None:
                return [wanted.seat]
            if parts and part.space is not parts[0].space:  # CheckedSum would have words that were never checked
                return [wanted.seat]
            parts.append(part._replace(proof=proof))
        return CheckedSum(parts)

    async def _accepted(self, node: Node, wanted: Slice, part: SlicePart, earlier: list[SlicePart]) -> SlicePart | None:
        """A slice of the sum with its proof. None if it has none, and its adder is named if it is wrong."""
        adder = node.at(wanted.seat)
        # This peer has hashed its own slice when it added it. Damage since then would fail the checksums below.
        is_hashed = wanted.seat == node.seat and part.proof is not None and part.hash == wanted.hash
        if not is_hashed and await hash_of(part.entries) != wanted.hash:
            if adder is not None:
                adder.strike("its slice of the sum differs from the one that the leader names")
            return None
        try:
            async with asyncio.timeout(self.deadline_seconds or None):
                proof = await self._confirming(node, wanted, part, earlier)
        except P2pflError, TimeoutError:
            return None
        if proof is not None:
            return part._replace(proof=proof)
        self._faults[wanted.seat] = self._gathered
        name = node.name if wanted.seat == node.seat else adder and adder.name
        node.emit(SliceWrong(wanted.seat, name or f"seat {wanted.seat}"))
        return None

    async def _confirming(
        self, node: Node, wanted: Slice, part: SlicePart, earlier: list[SlicePart], source: Peer | None = None
    ) -> SumProof | None:
        """A proof that confirms a slice of the sum; None if even that of its adder, or of `source`, does not.

        `earlier`: the slices of this sum that are checked. Raises a P2pflError if a proof is needed and does not come.
        """
        held = [part, *earlier[-1:], *(own for _, own in reversed(self._sums))]
        known = next((each.proof for each in held if each.proof and each.proof.name == wanted.addends), None)
        if known is not None and await known.confirms(wanted, part.entries):
            return known
        if source is None and wanted.seat == node.seat:
            return None
        with waiting_for_others():
            proof = await self._proof_from(source or await self._linked(node, wanted.place), wanted)
        is_right = proof.name == wanted.addends and proof.is_signed(node, known)
        return proof if is_right and await proof.confirms(wanted, part.entries) else None

    async def _proof_from(self, peer: Peer, wanted: Slice) -> SumProof:
        """The proof that a peer has for a slice of the sum, unchecked."""
        page = await self.ask(peer, FetchSlice(wanted, proof_from=0))
        addends = page.addends
        checksums: list[SignedChecksums] = list(page.checksums)
        is_wanted = addends_hash(addends) == wanted.addends
        while is_wanted and page.checksums and len(checksums) < len(addends):
            page = await self.ask(peer, FetchSlice(wanted, proof_from=len(checksums)))
            checksums += page.checksums
        return SumProof(addends, checksums)

    # -- fetching ----------------------------------------------------------------------------------------------------

    async def _fetch_sum(self, node: Node, slices: tuple[Slice, ...]) -> list[SlicePart | None]:
        return await self._fetch_all(node, list(slices))

    async def _passed_on(self, source: Peer, wanted: Slice) -> SlicePart | None:
        return await self._received(source, FetchSlice(wanted), wanted.place)

    async def _fetch_all(self, node: Node, wanted: list[Slice], cuts: tuple[int, ...] = ()) -> list[SlicePart | None]:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._fetch(node, each, cuts)) for each in wanted]
        return [task.result() for task in tasks]

    async def _fetch(self, node: Node, wanted: Slice, cuts: tuple[int, ...]) -> SlicePart | None:
        """A slice; None if it does not come, or is unusable."""
        with suppress(P2pflError, TimeoutError):
            if wanted.seat == node.seat:
                return await self._early_part(wanted) or await self._kept(node, wanted, cuts)
            async with asyncio.timeout(self.deadline_seconds or None):
                with waiting_for_others():
                    if (part := await self._early_part(wanted)) is not None:
                        return part
                    peer = await self._linked(node, wanted.place)
                    return await self._received(peer, FetchSlice(wanted, cuts), wanted.place)
        return None

    async def _early_part(self, wanted: Slice) -> SlicePart | None:
        return None if self._head_start is None else await self._head_start.take(wanted)

    async def _linked(self, node: Node, place: SlicePlace) -> Peer:
        """The peer that has a slice. If it is away, a sum waits for it only once. Raises PeerUnreachable."""
        if place.seat not in self.absent:
            await meet_within(node, [place.seat], _LINKING_SECONDS)
        if (peer := node.at(place.seat)) is None:
            self.absent.add(place.seat)
            raise PeerUnreachable(f"seat {place.seat} is not linked")
        return peer

    async def ask[ReplyT: Message](self, peer: Peer, request: Request[ReplyT]) -> ReplyT:
        """`ask_across_links`. A peer that stays lost has used up its time, and is `absent`."""
        try:
            return await ask_across_links(peer, request)
        except LinkError:
            self.absent.add(seat_of(peer))
            raise

    async def _received(self, peer: Peer, request: Request[Any], place: SlicePlace) -> SlicePart | None:
        size = self._length(place)
        for schema in schemas_of(self._dtype, size):
            peer.node.expect(*schema)
        clock = asyncio.get_running_loop().time
        began = clock()
        reply: PlainSlice | MaskedSlice = await self.ask(peer, request)
        seconds = clock() - began
        if isinstance(reply, MaskedSlice):
            seconds -= min(seconds, max(0.0, reply.waited))
        entries = await offload(size if self._dtype == "f32" else 0, self._usable, reply.entries, place)
        if entries is None:
            return None
        part = SlicePart(entries, "", next(iter(reply.checksums), None), seconds=seconds)
        return part._replace(hash=reply.hash, addends=reply.addends_hash) if isinstance(reply, MaskedSlice) else part

    def _usable(self, tensors: Tensors, place: SlicePlace) -> Vector | None:
        entries = unpacked(tensors, self._dtype, place.stop - place.start)
        must_be_finite = self._dtype == "f32" and not place.is_sum  # a sum has its own check
        return None if entries is None or (must_be_finite and not np.isfinite(entries).all()) else entries

    def _length(self, place: SlicePlace) -> int:
        if not 0 <= place.start < place.stop <= self.size:
            raise RemoteProtocolError(f"an update has no entries {place.start} to {place.stop}")
        return place.stop - place.start

    # -- giving ------------------------------------------------------------------------------------------------------

    async def _kept(self, node: Node, wanted: Slice, cuts: tuple[int, ...]) -> SlicePart:
        """A slice of a sum, or one of the update. That is signed only now, since the leader has chosen its bounds."""
        for added, kept in self._sums:
            if added == wanted:
                return kept
        update = self._update
        cuts = cuts or (wanted.start, wanted.stop)
        if update is None or update.hash != wanted.hash or not 0 <= cuts[0] < cuts[-1] <= len(update.vector):
            raise RequestOutdated("this node does not have that slice")
        if (wanted.start, wanted.stop) not in pairwise(cuts):
            raise RequestOutdated("this node's plan does not have that slice")
        if (part := await signed_part(node, update, wanted, cuts)) is not None:
            return part
        if self._update is update:
            self.close_sum()
            node.emit(UpdateDamaged())
        raise RequestOutdated("this node's update has changed in memory")

    async def _gathered_part(self, wanted: Slice) -> SlicePart | None:
        """Another peer's slice of the sum that this node has gathered."""
        if self._whole is None:
            return None
        slices, gathering = self._whole
        if wanted not in slices or not gathering.done() or gathering.cancelled():
            return None
        checked = gathering.result()
        return None if isinstance(checked, list) else await checked.part(slices.index(wanted), wanted)

    async def _await_followers(self, peer: Peer) -> None:
        if self.peers.is_leader(peer):
            self._asked.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(_FOLLOWERS_SECONDS):
                    await self._asked.wait()
        self._asked.set()

    async def _await_turn(self, peer: Peer) -> None:
        """Serve the seats above our own first. So each peer begins with another, and no downlink gets all at once."""
        own = peer.node.seat or 0
        places = {each: ((each.seat or 0) < own, each.seat or 0) for each in (peer, *self.peers.members())}
        await asyncio.sleep(_TURN_SECONDS * sum(place < places[peer] for place in places.values()))

    @FetchSlice.handler
    async def fetch_slice(self, request: FetchSlice, peer: Peer) -> PlainSlice | MaskedSlice:
        await self.peers.asker(peer)
        part = None if request.slice.seat == peer.node.seat else await self._gathered_part(request.slice)
        # It may be of an earlier sum, which had another size.
        part = part or await self._kept(peer.node, request.slice, request.cuts)
        kind = PlainSlice if self._dtype == "f32" else MaskedSlice
        if request.proof_from is not None:
            if part.proof is None:
                raise RequestOutdated("this node has no proof of that slice")
            return kind(Tensors((), ()), part.proof.page(request.proof_from), part.proof.addends)
        entries = await offload(len(part.entries) if self._dtype == "f32" else 0, packed, part.entries, self._dtype)
        await self._await_followers(peer)
        await self._await_turn(peer)
        return kind(entries, _checksums_of(part), [])

    @AwaitSlice.handler
    async def await_slice(self, request: AwaitSlice, peer: Peer) -> MaskedSlice:
        """Only a member of a masked session has a head start, so no other slice leaves this way."""
        await self.peers.asker(peer)
        clock = asyncio.get_running_loop().time
        began = clock()
        part = await patiently(self._once_made(peer.node, request.session, request.place))
        waited = clock() - began
        await self._await_turn(peer)
        entries = packed(part.entries, self._dtype)
        return MaskedSlice(entries, _checksums_of(part), [], part.hash, waited, part.addends)

    @AddSlice.handler
    async def add_slice(self, request: AddSlice, peer: Peer) -> SliceAdded:
        await self.peers.obey(peer)
        if self._answered is not None:  # a broken link may have lost the reply
            asked, added = self._answered
            if asked == request and any(kept.hash == added.hash for kept, _ in self._sums):
                return added
        added = await self._adding.to(request, peer.node, lambda: self.answer(peer.node, request))
        self._answered = request, added
        return added

    @SlicesAdded.handler
    def slices_added(self, news: SlicesAdded, peer: Peer) -> None:
        """Fetch the sum while the leader does. Without this message, it is fetched when the round is proposed."""
        if self.peers.is_leader(peer) and self._wants_sum and self._fit(news.slices):
            self._begin(peer.node, news.slices)
