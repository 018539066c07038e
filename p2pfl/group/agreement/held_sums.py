"""Lets the next leader finish a sum whose leader has died while the masks came off.

A member gets the closed sum, with its masks still on, before it reveals anything. So if any member has revealed, the
next leader can fetch that sum from it, and ask the same members for the same shares. They reveal nothing new.

The leader's own shares travel with the sum, because among three or four members every share is needed. They are those
that it would give to any other leader of the same sum.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from p2pfl.errors import AggregationAborted
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.sums.encoding import Words
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.sums.masked.member import MaskingMember
from p2pfl.sums.masked.messages import Reveal, Seeds
from p2pfl.sums.secagg import AdvertisedKeys, Revealed
from p2pfl.sums.sliced.recipe import Slice
from p2pfl.sums.vectors import tensors_of, words_of, words_schema
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["ClosedSum", "FetchClosedSum", "FinishableSum", "HoldAndReveal", "HoldingMember", "SumClosing"]


@dataclass(frozen=True, slots=True)
class SumClosing:
    """The facts of a closed sum that only its leader has collected."""

    survivors: list[int]
    hashes: list[bytes]  # of their masked vectors
    commitments: dict[str, bytes]
    confirmations: dict[str, str]
    revealed: dict[str, Revealed]  # the leader's own shares, if it is among the survivors


class HoldAndReveal(Request[Seeds], tag="group/reveal", reveals=Reveals.MASKED_SUM, task="help to unmask the sum"):
    """Keep this closed sum, and then answer as to `Reveal`. It comes as `total`, or else by these slices."""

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


class FetchClosedSum(Request[ClosedSum], tag="group/finish", reveals=Reveals.NOTHING, task="hand over a masked sum"):
    """A new leader asks for the sum that the receiver has helped to reveal."""

    session: str


class FinishableSum(MaskedSum):
    """The leader's side."""

    _inherited: dict[str, Revealed] | None = None  # the shares of the last leader, once its sum is taken over

    async def take_over(self, holders: Sequence[Peer]) -> None:
        """Fetch another leader's closed sum from the first that has it, for `unmasked`. Raises AggregationAborted."""

        async def take(peer: Peer, closed: ClosedSum) -> None:
            self._adopt(closed)

        self.is_revealing = True
        self.node.expect(*words_schema(self.aggregator.session.terms.ring, self.aggregator.size))
        for holder in holders:
            if self._inherited is None:
                await self.ask({holder: FetchClosedSum(self.nonce)}, take)
        if self._inherited is None or not self.aggregator.survivors <= self.peers.keys():
            raise AggregationAborted("the leader was lost, and no member has kept its sum")

    def _adopt(self, closed: ClosedSum) -> None:
        aggregator, closing = self.aggregator, closed.closing
        total = words_of(closed.total, aggregator.session.terms.ring, aggregator.size)
        aggregator.take_over(closed.adverts, closing.commitments, closing.survivors, closing.hashes, total)
        aggregator.roster.ranges = closed.ranges
        for peer_id, signature in closing.confirmations.items():
            aggregator.confirm(peer_id, signature)
        self.survivors = closing.survivors
        self._inherited = closing.revealed

    async def _ask_to_reveal(self, members: Collection[str]) -> None:
        if (inherited := self._inherited) is not None:
            for peer_id, revealed in inherited.items():
                self.aggregator.reveal(peer_id, revealed)
            there = (each for each in members if each == self.node.id or self.peers[each].connected)
            await super()._ask_to_reveal([each for each in there if each not in inherited])
            return
        if self.node.id in members:
            await self.ask({self.peers[self.node.id]: self._hold_request()}, self._take_seeds)
        others = self.of(each for each in members if each != self.node.id)
        await self.ask(dict.fromkeys(others, self._hold_request()), self._take_seeds)

    def _hold_request(self) -> HoldAndReveal:
        aggregator = self.aggregator
        hashes = [aggregator.masked[aggregator.roster.peers[index]] for index in self.survivors]
        revealed = dict(aggregator.revealed)
        closing = SumClosing(self.survivors, hashes, aggregator.commitments, aggregator.confirmations, revealed)
        if self.slicing is not None:
            return HoldAndReveal(self.nonce, closing, None, self.slicing.slices)
        return HoldAndReveal(self.nonce, closing, tensors_of(aggregator.masked_total), ())


class HoldingMember(MaskingMember, ABC):
    """A member's side. A subclass decides when its session passes to a new leader; see `_pass_to`."""

    _closed: ClosedSum | None = None

    @abstractmethod
    async def obey(self, peer: Peer) -> None:
        """Wait until this peer leads. Raises a P2pflError if it does not."""

    def held_total(self, session: str, size: int) -> Words | None:
        """The masked sum of a session, if this member has helped to reveal it. Raises RemoteProtocolError."""
        if self._closed is None or self._pledge is None or self._pledge.client.session.nonce != session:
            return None
        return words_of(self._closed.total, self._pledge.client.session.terms.ring, size)

    @HoldAndReveal.handler
    async def hold_and_reveal(self, request: HoldAndReveal, peer: Peer) -> Seeds:
        self._asked(peer, request.session)
        total = request.total or await self._sliced_total(peer.node, request.slices)
        roster = self._asked(peer, request.session).client.roster
        if self.slicer is not None:
            self.slicer.close_sum()
        closing = request.closing
        if total is not None:  # otherwise the owner of a slice has died, and the leader has the sum
            self._closed = ClosedSum(list(roster.adverts), roster.ranges, closing, total)
        return await self.reveal(Reveal(request.session, closing.survivors, closing.confirmations), peer)

    async def _sliced_total(self, node: Node, slices: tuple[Slice, ...]) -> Tensors | None:
        if self.slicer is None:
            raise AggregationAborted("this sum is not added by slices")
        whole = await self.slicer.whole(node, slices)
        return None if isinstance(whole, list) else tensors_of(whole)

    @FetchClosedSum.handler
    async def give_closed_sum(self, request: FetchClosedSum, peer: Peer) -> ClosedSum:
        await self.obey(peer)
        self._asked(peer, request.session)
        if self._closed is None:
            raise AggregationAborted("this member has not got that sum")
        return self._closed

    def _pass_to(self, leader: Peer) -> None:
        """Answer only this leader from now on, so that it can rely on what it is told of revealed sums."""
        if self._pledge is not None:
            self._pledge = replace(self._pledge, leader=leader.id)

    def _leave(self) -> None:
        self._closed = None
        super()._leave()
