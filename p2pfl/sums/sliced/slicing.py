"""The leader's side of sums by slices. It handles only lists and hashes; slicer.py moves the numbers."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import accumulate, pairwise
from statistics import median

from p2pfl.errors import P2pflError
from p2pfl.node.events import UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.seats import seat_of
from p2pfl.node.waiting import waiting_for_others
from p2pfl.node.waits.relinking import await_relinks
from p2pfl.sums.sliced.checksums import MOST_SLICES, addends_hash
from p2pfl.sums.sliced.messages import AddSlice, SliceAdded, SlicesAdded
from p2pfl.sums.sliced.parts import id_at
from p2pfl.sums.sliced.recipe import Addend, Slice, SlicePlace, SlicePlan, cuts_of
from p2pfl.sums.sliced.slicer import Slicer
from p2pfl.sums.vectors import Vector

__all__ = ["SLICED_FROM", "Slicing", "is_worth_slicing", "is_worth_slicing_a_call"]

SLICED_FROM = 1 << 16
"""A sum is added by slices if its leader would otherwise receive so many bytes. They take 50 ms at 10 Mbit/s."""
_CALL_FACTOR = (
    4  # at 40 Mbit/s, a leader receives so many times SLICED_FROM, and returns them, in a round trip of 0.1 s
)
_COUNTED_SENDERS = 6  # beyond these, the messages of slices grow as fast as the bytes that they save
_FEW_MEMBERS = 16  # beyond these, a vector has to grow with the members, or its slices would be mostly headers
# Each slice costs two requests of each member. So a short vector has only enough slices to spread its bytes.
_FEWEST_ADDERS = 6
_ENTRIES_OF_AN_ADDER = 1 << 15  # of all members together; they take 0.1 s at 10 Mbit/s
_ALIGNED = 64  # slices begin at multiples of this, so that vectorised sums round as they do over a whole update
_LEAST_SHARE = 1 / 16  # of a usual slice; a slow peer keeps so much, so that its speed is still measured
_LOST = "its slices did not reach the peers that add them"
_REST = 20  # times the wait in vain, for which an adder that has hung gets no slice
_WITNESSES = 2  # adders that get garbled slices of a sender; with one, the fault may be the adder's own


def is_worth_slicing(members: int, nbytes: int) -> bool:
    """Whether so many members add vectors of so many bytes sooner by slices than through their leader.

    >>> [is_worth_slicing(members, 16_000) for members in (3, 8, 100)]
    [False, True, False]
    """
    senders = min(max(1, members - 1), _COUNTED_SENDERS)
    crowding = max(1.0, members / _FEW_MEMBERS)
    return senders * nbytes >= crowding * SLICED_FROM


def is_worth_slicing_a_call(members: int, nbytes: int) -> bool:
    """The same in a group. It has no confirmations during which slices could move, so they must save a round trip.

    >>> [is_worth_slicing_a_call(8, nbytes) for nbytes in (16_000, 40_000)]
    [False, True]
    """
    return is_worth_slicing(members, nbytes) and (members - 1) * nbytes >= _CALL_FACTOR * SLICED_FROM


class Slicing:
    """Assigns the slices of a leader's sums. A slow peer gets a smaller one; a relayed or broken one, none."""

    accompanies = True  # another role ends the node

    def __init__(self, slicer: Slicer) -> None:
        self.slices: tuple[Slice, ...] = ()
        """The slices of the last sum."""
        self._slicer = slicer
        self._shares: dict[int, float] = {}  # by seat, the size of its slice as a share of a usual one
        self._rests_until: dict[int, float] = {}  # by seat, on the event loop's clock

    def plan(self, node: Node, session: str, seats: Sequence[int], size: int, *, is_urgent: bool) -> SlicePlan:
        """The slices that `total` will ask for, if all these seats send their updates. This node begins on them."""
        owners = sorted(self._owners(node, seats) - self._resting() - self._slicer.broken)
        plan = SlicePlan(session, tuple(seats), self._cut(owners or [seat_of(node)], size), is_urgent)
        self._slicer.follow(node, plan)
        return plan

    async def total(
        self, node: Node, round: int, addends: Sequence[Addend], size: int = 0
    ) -> tuple[Vector | None, set[int]]:
        """The sum of those updates that can be fetched, and their seats. `size`: theirs, if it is not the slicer's.

        After a failure, the same updates are added again without the peer at fault. At last the leader adds alone.
        """
        own = seat_of(node)
        senders = filter(None, (node.members.at(each.seat) for each in addends if each.seat != own))
        await await_relinks(node, [node.peer(member.id) for member in senders])
        addends = [replace(each, sender=id_at(node, each.seat)) for each in addends]
        unfit = self._resting()
        garbled: set[tuple[int, int]] = set()  # owners and senders
        while addends:
            owners = sorted(self._owners(node, [each.seat for each in addends]) - unfit - self._slicer.broken)
            places = self._cut(owners or [own], size or self._slicer.size)
            cuts = cuts_of(places)
            asks = {each.seat: AddSlice(list(addends), each.start, each.stop, cuts) for each in places}
            answers = await self._ask(node, asks)
            missed = {
                (owner, addend.seat)
                for owner, answer in answers.items()
                for addend, seconds in zip(addends, answer.seconds, strict=True)
                if seconds is None
            }
            garbled |= {(owner, seat) for owner, answer in answers.items() for seat in answer.garbled}
            witnesses = Counter(seat for _, seat in garbled)
            lost = {seat for owner, seat in missed if owner in (own, seat) or (seat != own and node.at(seat) is None)}
            lost |= {each.seat for each in addends if witnesses[each.seat] >= _WITNESSES}
            excused = {owner for owner, seat in missed | garbled if seat in lost}
            failed = {owner for owner in asks if owner not in answers or not (answers[owner].hash or owner in excused)}
            failed |= {owner for owner, seat in missed if seat not in lost}
            if not lost and not failed:
                self._adapt(addends, answers)
                if not isinstance(whole := await self._whole(node, asks, answers), list):
                    return whole, {each.seat for each in addends}
                failed = set(whole)
            lost |= self._vanished(node, addends)
            if not owners and not lost:  # the leader has failed alone
                break
            for member in filter(None, map(node.members.at, sorted(lost))):
                node.emit(UpdateMissing(round + 1, node.peer(member.id).name, _LOST, "lost"))
            unfit |= failed
            addends = [each for each in addends if each.seat not in lost]
        return None, set()

    async def _whole(self, node: Node, asks: dict[int, AddSlice], answers: dict[int, SliceAdded]) -> Vector | list[int]:
        """Let all peers fetch and check the slices; see Slicer.whole."""
        self.slices = tuple(
            Slice(seat, answers[seat].hash, ask.start, ask.stop, addends_hash(ask.addends))
            for seat, ask in asks.items()
        )
        # Not awaited: a member whose link is full with a download takes no message, and would hold up the sum.
        node.spawn(node.tell_all(self._slicer.peers.members(), SlicesAdded(self.slices)))
        return await self._slicer.whole(node, self.slices)

    def _vanished(self, node: Node, addends: Sequence[Addend]) -> set[int]:
        """The senders that this node has given up. If they stayed in the sum, each adder would wait for them again."""
        return {each.seat for each in addends if each.seat in self._slicer.absent and node.at(each.seat) is None}

    def _resting(self) -> set[int]:
        return {seat for seat, until in self._rests_until.items() if until > asyncio.get_running_loop().time()}

    def _owners(self, node: Node, seats: Sequence[int]) -> set[int]:
        """The seats that need no relay. If all of the leader's links have one, it is the leader that needs it."""
        peers = list(filter(None, map(node.at, seats)))
        direct = {seat_of(peer) for peer in peers if not peer.connection().link.relay}
        return {seat_of(node), *direct} if direct else set(map(seat_of, peers))

    def _cut(self, owners: Sequence[int], size: int) -> tuple[SlicePlace, ...]:
        """The slices of the owners, without the empty ones."""
        enough = max(_FEWEST_ADDERS, -(-len(owners) * size // _ENTRIES_OF_AN_ADDER))
        owners = owners[: min(enough, MOST_SLICES)]
        *before, whole = accumulate(self._shares.get(seat, 1.0) for seat in owners)
        cuts = pairwise((0, *(int(size * share / whole) // _ALIGNED * _ALIGNED for share in before), size))
        places = (SlicePlace(seat, *cut, is_sum=True) for seat, cut in zip(owners, cuts, strict=True))
        return tuple(place for place in places if place.start < place.stop)

    async def _ask(self, node: Node, asks: dict[int, AddSlice]) -> dict[int, SliceAdded]:
        """The answers of the owners that do answer, or whose slices have come before they fell silent."""
        answers: dict[int, SliceAdded] = {}

        async def ask(seat: int, request: AddSlice) -> None:
            if seat == node.seat:
                answers[seat] = await self._slicer.answer(node, request)
            elif (peer := node.at(seat)) is not None:
                seconds = 2 * self._slicer.deadline_seconds
                with suppress(P2pflError, TimeoutError), waiting_for_others():
                    async with asyncio.timeout(seconds or None) as limit:
                        answer = await self._slicer.ask(peer, request)
                    if len(answer.seconds) == len(request.addends):
                        answers[seat] = answer
                if limit.expired():
                    self._rests_until[seat] = asyncio.get_running_loop().time() + _REST * seconds

        async with asyncio.TaskGroup() as group:
            for seat, request in asks.items():
                group.create_task(ask(seat, request))
        for seat, request in asks.items():
            early = self._slicer.early_slice(SlicePlace(seat, request.start, request.stop, is_sum=True))
            if seat not in answers and early is not None and early.addends == addends_hash(request.addends):
                answers[seat] = SliceAdded([0.0] * len(request.addends), early.hash)
        return answers

    def _adapt(self, addends: Sequence[Addend], answers: dict[int, SliceAdded]) -> None:
        """Halve the slice of a peer that receives or sends at less than half the usual speed. Let the others grow."""
        times = [
            (owner, addend.seat, seconds or 0.0)
            for owner, answer in answers.items()
            for addend, seconds in zip(addends, answer.seconds, strict=True)
            if owner != addend.seat
        ]
        usual = median([seconds for _, _, seconds in times] or [0.0])
        for seat in answers:
            slowest = max(median([each[2] for each in times if each[end] == seat] or [0.0]) for end in (0, 1))
            factor = 0.5 if slowest > 2 * usual else 2.0 if slowest < 1.25 * usual else 1.0
            self._shares[seat] = min(1.0, max(_LEAST_SHARE, factor * self._shares.get(seat, 1.0)))
