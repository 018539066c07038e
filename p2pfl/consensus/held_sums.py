"""Lets the next leader finish a sum whose leader has died while the masks came off.

A member gets the closed sum, with its masks still on, before it reveals anything. So if any member has revealed, the
next leader can fetch that sum from it, and ask the same members for the same shares. They reveal nothing new.

The leader's own shares travel with the sum, because among three or four members every share is needed. They are those
that it would give to any other leader of the same sum.

A member also makes the result from the sum that it holds. So it takes a sum only before it reveals: afterwards the
leader may know the masks, and could make up a total for any result.

A large sum gives its memory to that result; see sums/sliced/space.py. From then on, the result stands for the sum: the
member checks any leader's state against it, and gives it to the next leader.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from p2pfl.consensus.recipe_checks import wrong_in_recipe
from p2pfl.errors import AggregationAborted, RemoteProtocolError
from p2pfl.node.peer import Peer
from p2pfl.sums.encoding import Words
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.sums.masked.member import MaskingMember
from p2pfl.sums.masked.messages import Reveal, Seeds
from p2pfl.sums.secagg import AdvertisedKeys, Revealed, SessionStage
from p2pfl.sums.sliced.recipe import Recipe, Slice
from p2pfl.sums.vectors import Vector, tensors_of, words_of, words_schema
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = [
    "ClosedSum", "DecodedSum", "FetchClosedSum", "FinishableSum", "HeldTotal", "HoldAndReveal", "HoldingMember",
    "SumClosing", "SumResult", "SumShortened",
]  # fmt: skip


class SumResult(NamedTuple):
    """The flat bytes that a sum gives."""

    content: Vector
    velocity: Vector | None


@dataclass(frozen=True, slots=True)
class SumClosing:
    """The facts of a closed sum that only its leader has collected."""

    survivors: list[int]
    hashes: list[bytes]  # of their masked vectors
    commitments: dict[str, bytes]
    confirmations: dict[str, str]
    revealed: dict[str, Revealed]  # the leader's own shares, if it is among the survivors
    share_digests: dict[str, bytes]  # see Aggregator
    threshold: int = 0  # see Share


class HoldAndReveal(Request[Seeds], tag="group/reveal", reveals=Reveals.MASKED_SUM, task="help to unmask the sum"):
    """Asks a member to keep a closed sum, and then to answer as to `Reveal`.

    The sum is in `total`, or is fetched by `slices`. With neither, the member has got it before.
    """

    session: str
    closing: SumClosing
    total: Tensors | None
    slices: tuple[Slice, ...]


class ClosedSum(Message, tag="group/closed", reveals=Reveals.MASKED_SUM):
    """The answer to FetchClosedSum: all that a leader needs to take the masks off, besides the members' shares."""

    adverts: list[AdvertisedKeys]
    ranges: bytes
    closing: SumClosing
    total: Tensors


class DecodedSum(Message, tag="group/decoded", reveals=Reveals.COMMON_MODEL):
    """`ClosedSum`, from a member that has only the result any more."""

    adverts: list[AdvertisedKeys]
    ranges: bytes
    closing: SumClosing
    content: np.ndarray[tuple[int], np.dtype[np.uint8]]
    velocity: np.ndarray[tuple[int], np.dtype[np.uint8]] | None


class SumShortened(Message, tag="group/shortened", reveals=Reveals.RANGES):
    """The answer to FetchClosedSum if the sum lacks unchanged tensors. A node must expect a large total's length."""

    ranges: bytes


class FetchClosedSum(
    Request[ClosedSum | DecodedSum | SumShortened],
    tag="group/finish",
    reveals=Reveals.NOTHING,
    task="hand over a masked sum",
):
    """A new leader asks for the sum that the receiver has helped to reveal."""

    session: str
    words: int = 0
    """The length that the leader expects; 0: any."""


class HeldTotal(NamedTuple):
    """A masked sum as one of its members holds it."""

    round: int
    words: Words
    members: frozenset[str]
    """The ids of the members whose vectors are in it."""
    wrong: list[str]
    """The parts of the leader's recipe that do not belong to this sum."""


class FinishableSum(MaskedSum):
    """A leader's session that hands the closed sum to its members, or finishes the one of a lost leader."""

    result: SumResult | None = None
    """Set if `take_over` has got the result in place of the sum. Its witnesses check it like any other."""
    _inherited: SumClosing | None = None  # with the shares of the last leader, once its sum is taken over
    _holders: Collection[str] = ()  # the ids of the members that have revealed to the last leader

    async def take_over(self, holders: Sequence[Peer], result_bytes: tuple[int, int | None] | None = None) -> None:
        """Fetch another leader's closed sum from the first that has it, for `unmasked`. Raises AggregationAborted.

        `result_bytes`: the sizes of the `SumResult` that may come in its place.
        """

        async def take(peer: Peer, closed: ClosedSum | DecodedSum | SumShortened) -> None:
            if isinstance(closed, SumShortened):
                self.aggregator.shorten(closed.ranges)
                return
            if isinstance(closed, DecodedSum):
                velocity_bytes = None if closed.velocity is None else len(closed.velocity)
                if (len(closed.content), velocity_bytes) != result_bytes:
                    raise RemoteProtocolError("its result does not fit the sum")
            self._adopt(closed)

        self.is_revealing = True  # members have revealed to the last leader, whether or not this one gets the sum
        self._holders = {holder.id for holder in holders}

        async def fetch(holder: Peer) -> None:
            self.node.expect(*words_schema(self.aggregator.session.terms.ring, self.aggregator.size))
            await self.ask({holder: FetchClosedSum(self.nonce, self.aggregator.size)}, take)

        for holder in sorted(holders, key=lambda holder: holder.id != self.node.id):  # its own needs no transfer
            expected = self.aggregator.size
            if self._inherited is None:
                await fetch(holder)
            # The holder has answered with `SumShortened`. This node now expects the right length, and asks again.
            if self._inherited is None and self.aggregator.size != expected:
                await fetch(holder)
        if self._inherited is None or not self.aggregator.survivors <= self.peers.keys():
            raise AggregationAborted("the leader was lost, and no site has kept its sum")

    def _adopt(self, closed: ClosedSum | DecodedSum) -> None:
        """Put the aggregator into the state in which the last leader had closed the sum."""
        aggregator = self.aggregator
        closing = closed.closing
        aggregator.shorten(closed.ranges)
        total = None
        if isinstance(closed, ClosedSum):
            total = words_of(closed.total, aggregator.session.terms.ring, aggregator.size)
        aggregator.threshold = closing.threshold
        aggregator.take_over(
            closed.adverts, closing.commitments, closing.survivors, closing.hashes, total, closing.share_digests
        )
        aggregator.roster.ranges = closed.ranges
        for peer_id, signature in closing.confirmations.items():
            aggregator.confirm(peer_id, signature)
        self.survivors = closing.survivors
        self._inherited = closing
        if isinstance(closed, DecodedSum):
            self.result = SumResult(closed.content, closed.velocity)

    async def _ask_to_reveal(self, members: Collection[str]) -> None:
        if self._inherited is not None:
            await self._ask_again(members, self._inherited)
            return
        # The leader reveals first, so that the request to the others carries its shares.
        if self.node.id in members:
            await self.ask({self.peers[self.node.id]: self._hold_request()}, self._take_seeds)
        others = self.of(each for each in members if each != self.node.id)
        await self.ask(dict.fromkeys(others, self._hold_request()), self._take_seeds)

    async def _ask_again(self, members: Collection[str], closing: SumClosing) -> None:
        """Ask for the shares of a sum that is taken over. Members that have not revealed yet get the sum first."""
        for peer_id, revealed in closing.revealed.items():
            self.aggregator.reveal(peer_id, revealed)
        there = (each for each in members if each == self.node.id or self.peers[each].connected)
        asked = self.of(each for each in there if each not in closing.revealed)
        without_total = HoldAndReveal(self.nonce, closing, None, ())
        with_total = without_total  # once there is a result, enough witnesses have had the sum
        if self.result is None:
            with_total = replace(without_total, total=tensors_of(self.aggregator.masked_total))
        requests = {peer: without_total if peer.id in self._holders else with_total for peer in asked}
        await self.ask(requests, self._take_seeds)

    def _hold_request(self) -> HoldAndReveal:
        """The request to hold this sum, with the shares that have been revealed so far."""
        aggregator = self.aggregator
        hashes = [aggregator.masked[aggregator.roster.peers[index]] for index in self.survivors]
        revealed = dict(aggregator.revealed)
        closing = SumClosing(
            self.survivors,
            hashes,
            aggregator.commitments,
            aggregator.confirmations,
            revealed,
            aggregator.share_digests,
            aggregator.threshold,
        )
        if self.slicing is not None:
            return HoldAndReveal(self.nonce, closing, None, self.slicing.slices)
        return HoldAndReveal(self.nonce, closing, tensors_of(aggregator.masked_total), ())


class HoldingMember(MaskingMember, ABC):
    """A member that keeps the closed sum. A subclass passes its session to a new leader with `_pass_to`."""

    has_handed_over = False
    """Whether a later leader has got the held sum, whose words must then stay."""
    _closed: ClosedSum | None = None
    _decoding: asyncio.Task[SumResult] | None = None  # once the words of `_closed` are given up

    @abstractmethod
    async def obey(self, peer: Peer) -> None:
        """Wait until this peer leads. Raises a P2pflError if it does not."""

    @property
    def holds_sum(self) -> bool:
        """Whether this member holds the sum of its last session."""
        return self._closed is not None

    def decoding(self, session: str) -> asyncio.Task[SumResult] | None:
        """The work that has taken the place of a session's held sum, if any."""
        return self._decoding if self._holds(session) else None

    def replace_sum(self, session: str, decoding: asyncio.Task[SumResult]) -> None:
        """Note that the words of a session's sum are given up for its result."""
        if self._holds(session):
            self._decoding = decoding

    def _holds(self, session: str) -> bool:
        return self._closed is not None and self._pledge is not None and self._pledge.client.session.nonce == session

    def held_total(self, recipe: Recipe, numel: int) -> HeldTotal | None:
        """The masked sum that a recipe names, if this member has helped to reveal it. Raises RemoteProtocolError."""
        if self._closed is None or self._pledge is None or self._pledge.client.session.nonce != recipe.nonce:
            return None
        client = self._pledge.client
        closing = self._closed.closing
        members = client.roster.chosen(closing.survivors)
        terms = client.session.terms
        words = words_of(self._closed.total, terms.ring, terms.encoding.size(numel, client.roster.ranges))
        wrong = wrong_in_recipe(recipe, client.roster, members, closing.commitments)
        return HeldTotal(client.session.round, words, members, wrong)

    @HoldAndReveal.handler
    async def hold_and_reveal(self, request: HoldAndReveal, peer: Peer) -> Seeds:
        """Keep the closed sum, and then reveal.

        The stage is checked twice, since another request may make this member reveal while it fetches the slices. After
        that it takes no sum, because the leader may know the masks.
        """
        closing = request.closing
        total = None
        if self._asked(peer, request.session).client.stage < SessionStage.DECIDED:
            total = request.total or await self._sliced_total(peer, request.slices)
        client = self._asked(peer, request.session).client
        if self.slicer is not None:
            self.slicer.close_sum()
        with self._watched(peer.node, client.session.round):
            if closing.commitments.get(client.me) != client.commitment:
                raise AggregationAborted("the closed sum has another commitment than this site has made")
        if total is not None and client.stage < SessionStage.DECIDED:
            self._closed = ClosedSum(list(client.roster.adverts), client.roster.ranges, closing, total)
        return await self.reveal(Reveal(request.session, closing.survivors, closing.confirmations), peer)

    async def _sliced_total(self, leader: Peer, slices: tuple[Slice, ...]) -> Tensors | None:
        """The sum that these slices make, or None if there are none or some are missing."""
        if not slices:
            return None
        if self.slicer is None:
            raise AggregationAborted("this sum is not added by slices")
        whole = await self.slicer.whole(leader.node, slices, leader)
        return None if isinstance(whole, list) else tensors_of(whole)

    @FetchClosedSum.handler
    async def give_closed_sum(self, request: FetchClosedSum, peer: Peer) -> ClosedSum | DecodedSum | SumShortened:
        await self.obey(peer)
        self._asked(peer, request.session)
        closed = self._closed
        if closed is None:
            raise AggregationAborted("this site has not got that sum")
        if self._decoding is None:
            if request.words and [spec.shape for spec in closed.total.schema] != [(request.words,)]:
                return SumShortened(closed.ranges)
            self.has_handed_over = True
            return closed
        result = await asyncio.shield(self._decoding)  # this member needs the result too, if the request is withdrawn
        return DecodedSum(closed.adverts, closed.ranges, closed.closing, result.content, result.velocity)

    def _pass_to(self, leader: Peer) -> None:
        """Answer only this leader from now on, so that it can rely on what it is told of revealed sums."""
        if self._pledge is not None and self._pledge.leader != leader.id:
            self._pledge = replace(self._pledge, leader=leader.id)

    def _leave(self) -> None:
        self._closed = None
        self._decoding = None
        self.has_handed_over = False
        super()._leave()
