"""Lets the next leader finish a sum whose leader has died while the masks came off.

A member gets the closed sum, with its masks still on, before it reveals anything. So if any member has revealed, the
next leader can fetch that sum from it, and ask the same members for the same shares. They reveal nothing new.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from p2pfl.errors import AggregationAborted
from p2pfl.group.commits import Commits
from p2pfl.node.peer import Peer
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.sums.masked.member import MaskingMember, SessionPledge
from p2pfl.sums.masked.messages import Reveal, Seeds
from p2pfl.sums.masked.pledges import Pledges
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.secagg import AdvertisedKeys
from p2pfl.sums.sliced.recipe import Slice
from p2pfl.wire.arrays import UNNAMED
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import TensorSpec

__all__ = ["ClosedSum", "FetchClosedSum", "FinishableSum", "HoldAndReveal", "HoldingMember"]

MaskedWords = np.ndarray[tuple[int], np.dtype[np.uint32]]


class HoldAndReveal(Request[Seeds], tag="group/reveal", reveals=Reveals.MASKED_SUM):
    """Keep this closed sum, and then answer as to `Reveal`. It comes as `total`, or else by these slices."""

    session: str
    survivors: list[int]
    commitments: dict[str, bytes]
    total: MaskedWords | None
    slices: tuple[Slice, ...]


class ClosedSum(Message, tag="group/closed", reveals=Reveals.MASKED_SUM):
    """The answer to FetchClosedSum: all that a leader needs to take the masks off, besides the members' shares."""

    adverts: list[AdvertisedKeys]
    ranges: bytes
    survivors: list[int]
    commitments: dict[str, bytes]
    total: MaskedWords


class FetchClosedSum(Request[ClosedSum], tag="group/finish", reveals=Reveals.NOTHING):
    """A new leader asks for the sum that the receiver has helped to reveal."""

    session: str


class FinishableSum(MaskedSum):
    """The leader's side."""

    _is_taken_over = False

    async def take_over(self, holders: Sequence[Peer]) -> None:
        """Fetch another leader's closed sum from the first that has it, for `unmasked`. Raises AggregationAborted."""

        async def take(peer: Peer, closed: ClosedSum) -> None:
            self.aggregator.take_over(closed.adverts, closed.commitments, closed.survivors, closed.total)
            self.aggregator.roster.ranges = closed.ranges
            self.survivors = closed.survivors
            self._is_taken_over = True

        self.is_revealing = True
        self.node.expect(TensorSpec(UNNAMED, "u32", (self.aggregator.size,)))
        for holder in holders:
            if not self._is_taken_over:
                await self.ask({holder: FetchClosedSum(self.nonce)}, take)
        if not self._is_taken_over or not self.aggregator.survivors <= self.peers.keys():
            raise AggregationAborted("the leader was lost, and no member has kept its sum")

    def _reveal_request(self) -> Request[Seeds]:
        if self._is_taken_over:
            return super()._reveal_request()
        total = self.aggregator.masked_total.astype(np.uint32).ravel() if self.slicing is None else None
        slices = () if self.slicing is None else self.slicing.slices
        return HoldAndReveal(self.nonce, self.survivors, self.aggregator.commitments, total, slices)


class HoldingMember(MaskingMember):
    """A member's side. Its session belongs to whoever leads."""

    def __init__(self, pledges: Pledges, commits: Commits) -> None:
        super().__init__(pledges)
        self._commits = commits
        self._closed: ClosedSum | None = None

    @HoldAndReveal.handler
    async def hold_and_reveal(self, request: HoldAndReveal, peer: Peer) -> Seeds:
        self._asked(peer, request.session)
        total = (
            request.total if request.total is not None else await self._commits.slicer.whole(peer.node, request.slices)
        )
        roster = self._asked(peer, request.session).client.roster
        if not isinstance(total, list):  # otherwise the owner of a slice has died, and the leader has the sum
            self._closed = ClosedSum(list(roster.adverts), roster.ranges, request.survivors, request.commitments, total)
        return await self.reveal(Reveal(request.session, request.survivors, {}), peer)

    @FetchClosedSum.handler
    async def give_closed_sum(self, request: FetchClosedSum, peer: Peer) -> ClosedSum:
        await self._commits.consensus.obey(peer)
        self._asked(peer, request.session)
        if self._closed is None:
            raise AggregationAborted("this member has not got that sum")
        return self._closed

    def _asked(self, peer: Peer, session: str) -> SessionPledge[Client]:
        """A former leader is refused, so the next one can rely on what it is told of revealed sums."""
        if not self._commits.consensus.is_leader(peer):
            raise AggregationAborted("another node leads now")
        return self._pledged(session)

    def _leave(self) -> None:
        self._closed = None
        super()._leave()
