"""The leader of a masked sum on its node. It asks the members stage by stage, and learns only the sum.

`MaskedSum.total` has the stages. This file sends their requests, and the aggregator in sums/protocols checks the
answers and does the arithmetic. The *survivors* are the members whose masked vectors are in the sum.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Protocol

from p2pfl.errors import AggregationAborted, P2pflError
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.seats import seat_of
from p2pfl.node.waiting import waiting_for_others
from p2pfl.sums.cover import may_expose, split_off_cover
from p2pfl.sums.masked.messages import (
    Confirm,
    Confirmation,
    Mask,
    Masked,
    MaskedExtents,
    MeasuredShares,
    MeasureExtents,
    Reveal,
    Seeds,
    Share,
    Shares,
)
from p2pfl.sums.protocols.enlisting import ListKeeper
from p2pfl.sums.protocols.ranges import exact_totals, total_ranges
from p2pfl.sums.protocols.secagg_masks import UnmaskedSum
from p2pfl.sums.protocols.secagg_server import Aggregator
from p2pfl.sums.secagg import Dealt, Revealed
from p2pfl.sums.sliced.pieces import exceeds_window
from p2pfl.sums.sliced.recipe import Recipe, SlicePlan
from p2pfl.sums.sliced.slicer import Addend
from p2pfl.sums.sliced.slicing import Slicing
from p2pfl.sums.vectors import digest, hash_in, words_of, words_schema
from p2pfl.system.offload import unhurried
from p2pfl.text import some
from p2pfl.wire.message import Message, Request

__all__ = ["AskMembers", "MaskedSum", "MembersLost", "OutliersWithdrawn", "SumSession", "WrongShares"]

_EARLY_SECONDS = 2.0  # the longest wait for early confirmations; those that lack are asked for again


@dataclass(frozen=True, slots=True)
class WrongShares(Trouble):
    """The leader of a masked sum has found wrong shares, and has had enough right ones to finish it."""

    peer: str
    reason: str

    def __str__(self) -> str:
        return f"WARNING: {self.peer} {self.reason}; the sum was finished with the other shares"


class OutliersWithdrawn(AggregationAborted):
    """These members have not masked. The rest must begin again, since they have rounded for the outliers' ranges."""

    def __init__(self, members: Collection[Peer]) -> None:
        super().__init__("a site has withdrawn as an outlier")
        self.members = members


class MembersLost(AggregationAborted):
    """A session that needs its whole list has lost these members, by id. Nothing was revealed."""

    def __init__(self, members: Collection[str], names: str) -> None:
        super().__init__(f"{names} left the sum")
        self.members = members


class AskMembers(Protocol):
    """Runs one stage of a session. It decides how long a member is waited for."""

    async def __call__[ReplyT: Message](
        self, requests: Mapping[Peer, Request[ReplyT]], take: Callable[[Peer, ReplyT], Awaitable[None]]
    ) -> None:
        """Pass each answer to `take`. A member is left out if it gives none, or if `take` raises a P2pflError."""


class SumSession[AggregatorT: ListKeeper]:
    """A session of any masked sum, in progress."""

    accompanies = True  # another role ends the node

    def __init__(self, node: Node, aggregator: AggregatorT, members: Iterable[Peer], ask: AskMembers) -> None:
        """`members`: those that are invited. The leader is among them as a peer without a link, if it adds too."""
        self.node = node
        self.aggregator = aggregator
        self.nonce = aggregator.session.nonce
        self.round = aggregator.session.round
        self.peers = {peer.id: peer for peer in members}
        self.seats = {peer_id: seat_of(peer) for peer_id, peer in self.peers.items()}
        """By id, as the session began. A member may be replaced while its vector is in the sum."""
        self.ask = ask
        self.survivors: list[int] = []
        """Their indices in the roster, once the sum is closed."""
        self.cover: float | None = None
        """The cover is found with the ranges, if a member asks for it; see sums/cover.py."""
        self._counted: Collection[bytes] = ()  # the summands from which the cover was found
        self.finds_outliers = False
        """Whether the members get the first ranges with more digits too; see `exact_totals`."""
        self.allows_withdrawal = False
        """Whether a member may answer the ranges without a vector, as an outlier does."""
        self._exact_totals = b""
        self.check_size: Callable[[int], None] = lambda count: None
        """Raises AggregationAborted for a sum that the leader would not use, so that it is not revealed either."""
        self.needs_whole_list = False
        """Whether the members refuse to go on after a loss; see sums/absences. Set it before the first stage."""
        self.is_revealing = False
        """Whether members have been asked to reveal. If the session fails then, its vectors enter no other."""

    def of(self, peer_ids: Iterable[str]) -> list[Peer]:
        """These peers, ordered by seat."""
        return [self.peers[peer_id] for peer_id in sorted(peer_ids, key=self.seats.__getitem__)]

    def name_of(self, peer_id: str) -> str:
        """The name of a member, which may be the leader."""
        return self.node.name if peer_id == self.node.id else self.node.peer(peer_id).name

    def check_whole(self, members: Collection[str]) -> None:
        """Raise MembersLost if the others would refuse to go on with only these. So an honest leader never asks."""
        lost = [peer_id for peer_id in self.aggregator.roster.peers if peer_id not in members]
        if lost and self.needs_whole_list:
            raise MembersLost(lost, some([self.name_of(peer_id) for peer_id in lost]))

    async def find_ranges(self, members: Collection[str], adverts: list[tuple[str, bytes, str]]) -> list[Peer]:
        """Put the ranges of the sum into its roster. Returns those of the members whose vectors they cover."""
        roster = self.aggregator.roster
        if not roster.session.terms.encoding.range_count:
            return self.of(members)
        summands: dict[str, bytes] = {}

        async def take(peer: Peer, extents: MaskedExtents) -> None:
            summands[peer.id] = extents.summand

        while len(members) >= roster.plan.threshold:
            request = MeasureExtents(self.nonce, roster.indices(members), adverts, self.aggregator.threshold)
            await self.ask(dict.fromkeys(self.of(members), request), take)
            if len(summands) == len(members):
                self._add_extents(summands.values())
                return self.of(members)
            self.check_whole(summands)
            members = list(summands)  # their masks cancel only without the lost ones
            summands.clear()
        raise AggregationAborted(f"only {len(members)} sites have measured; {roster.plan.threshold} are needed")

    def _add_extents(self, summands: Collection[bytes]) -> None:
        """Add the masked extents of all members, which gives the ranges and the cover."""
        roster = self.aggregator.roster
        extents, self.cover = split_off_cover(summands, has_counts=roster.finds_cover)
        roster.ranges = total_ranges(extents, roster.session.terms.encoding.range_count)
        if self.finds_outliers:
            self._exact_totals = exact_totals(extents)
        if roster.finds_cover:
            self._counted = list(summands)

    def check_sum(self) -> None:
        """Raise AggregationAborted if the sum of the survivors must not be revealed.

        The members have judged their weights beside a cover that had the lost ones. A new attempt finds a true one.
        """
        self.check_whole(self.aggregator.roster.chosen(self.survivors))
        self.check_size(len(self.survivors))
        lost = len(self._counted) - len(self.survivors)
        if lost > 0 and may_expose(self._counted, lost):
            raise AggregationAborted("sites were lost whose weight may have hidden another, as a policy demands")


class MaskedSum(SumSession[Aggregator]):
    """A session in which the members mask their vectors.

    With `slicing`, each peer adds one slice. Nothing is revealed before the leader has the whole sum, so a lost slice
    costs no second set of survivors.
    """

    slicing: Slicing | None = None
    check_survivors: Callable[[Collection[Peer]], Awaitable[object]] | None = None
    """Is awaited if members were lost, before anything is revealed. It may raise AggregationAborted."""
    add_uploads: Callable[[MaskedSum, Mapping[Peer, Mask]], Awaitable[None]] | None = None
    """Asks for the masked vectors and adds them, if the members send large ones in pieces."""
    is_spoilt = False
    """Whether the sum is lost, and the aggregator's `culprits` have a part in that."""

    async def total(self) -> UnmaskedSum:
        """The sum, once the members' keys are in the aggregator. Raises AggregationAborted and RemoteProtocolError.

        1. Share: each member deals shares of its secrets, so that its masks can be removed if it is lost.
        2. Mask: each member sends its masked vector, to the leader or by slices.
        3. Close: the survivors are fixed, and the sum is checked.
        4. Confirm: if the leader may lie, the survivors sign their set, so that it cannot tell them different ones.
        5. Reveal: the survivors give the shares that take the masks off.

        All checks come before the last stage. Until then a failure reveals nothing, and the same vectors may enter
        another session; see pledges.py.
        """
        summands = await self._share()
        await self._mask(summands)
        signatures = {} if self.slicing is None else await self._add_by_slices(self.slicing)
        self.survivors = self.aggregator.close_sum()
        self.check_sum()
        if self.check_survivors is not None and len(self.survivors) < len(self.aggregator.roster):
            await self.check_survivors(self.of(self.aggregator.survivors))
        if self._needs_confirmations:
            await self._confirm(signatures)
        return await self.unmasked()

    async def unmasked(self) -> UnmaskedSum:
        """The last stage of `total`, for a sum that is closed."""
        await self.recover_masks()
        return self.aggregator.unmask()

    async def recover_masks(self) -> None:
        """Collect the shares of a closed sum. Afterwards, `recipe` has its masks."""
        await self._reveal()
        try:
            self.aggregator.close_reveals()
            await unhurried(self.aggregator.unmasking())
        except AggregationAborted as error:
            if not self.aggregator.culprits:
                raise
            self.is_spoilt = True
            faults = [f"{self.name_of(peer_id)} {what}" for peer_id, what in self.aggregator.culprits.items()]
            named = AggregationAborted(f"{error}: {some(faults)}")
            named.culprits = tuple(self.aggregator.culprits)
            raise named from error

    @property
    def recipe(self) -> Recipe:
        """The recipe by which other peers get the same total."""
        slices = () if self.slicing is None else self.slicing.slices
        roster = self.aggregator.roster
        masks = tuple((mask.secret, mask.added) for mask in self.aggregator.removed)
        return Recipe(
            slices, self.nonce, roster.session.model, roster.sum_id, masks, roster.ranges, roster.cipher,
            lost_seeds=tuple(self.aggregator.lost_seeds),
        )  # fmt: skip

    @property
    def _needs_confirmations(self) -> bool:
        return self.aggregator.session.terms.resilience.active

    async def _share(self) -> list[bytes]:
        """Send the list, and collect the dealt shares. Returns the masked extents that have come with them."""
        summands = []

        async def take(peer: Peer, shares: Shares) -> None:
            self.aggregator.deal(peer.id, Dealt(shares.commitment, shares.sealed, shares.signature))
            if isinstance(shares, MeasuredShares):
                summands.append(shares.summand)

        adverts = self.aggregator.close_list()
        members = self.of(advert.peer for advert in adverts)
        plan = self._plan(members)
        listed = [(each.peer, each.keys, each.signature) for each in adverts]
        request = Share(self.nonce, listed, plan, threshold=self.aggregator.threshold)
        await self.ask(dict.fromkeys(members, request), take)
        return summands

    def _plan(self, members: Iterable[Peer]) -> SlicePlan | None:
        """The slices of this sum among these members, or None if the leader adds all of it."""
        if self.slicing is None:
            return None
        seats = [self.seats[peer.id] for peer in members]
        return self.slicing.plan(
            self.node, self.nonce, seats, self.aggregator.size, is_urgent=self._needs_confirmations
        )

    async def _mask(self, summands: list[bytes]) -> None:
        """Settle the ranges, and collect the masked vectors. `summands`: the extents that came with the shares."""
        aggregator = self.aggregator
        roster = aggregator.roster
        sharers = aggregator.close_shares()
        self.check_whole(roster.chosen(sharers))
        # Those extents are masked among the whole list. If one is missing, the masks do not cancel, and the remaining
        # members measure again.
        if roster.session.terms.encoding.range_count and len(summands) == len(roster):
            self._add_extents(summands)
            asked = self.of(roster.peers)
        else:
            asked = await self.find_ranges(roster.chosen(sharers), adverts=[])
        # The ranges may show unchanged tensors, which the sum leaves out. The shorter vector needs new slices.
        plan = self._plan(asked) if aggregator.shorten(roster.ranges) else None
        self.node.expect(*words_schema(roster.session.terms.ring, aggregator.size))
        ranges = roster.ranges + self._exact_totals
        requests = {
            peer: Mask(self.nonce, sharers, aggregator.sealed_for(peer.id), ranges, self.cover, plan) for peer in asked
        }
        if self.add_uploads is not None and exceeds_window(aggregator.size, len(roster)):
            await self.add_uploads(self, requests)
            return
        withdrawn: list[Peer] = []

        async def take(peer: Peer, masked: Masked) -> None:
            if self.allows_withdrawal and not masked.signature:
                withdrawn.append(peer)
            elif self.slicing is None:
                await self._take_words(peer, masked)
            else:
                await self._take_hash(peer, masked)

        await self.ask(requests, take)
        if withdrawn:
            raise OutliersWithdrawn(withdrawn)

    async def _take_words(self, peer: Peer, masked: Masked) -> None:
        """Add a masked vector to the sum."""
        words = words_of(masked.words, self.aggregator.session.terms.ring, self.aggregator.size)
        self.aggregator.add(peer.id, words, await digest(words), masked.signature)

    async def _take_hash(self, peer: Peer, masked: Masked) -> None:
        """Record the hash of a masked vector that stays with its member until the slices are added."""
        self.aggregator.announce(peer.id, bytes.fromhex(hash_in(masked.words)), masked.signature)

    async def _add_by_slices(self, slicing: Slicing) -> dict[str, str]:
        """Let the peers add the slices. Returns the confirmations of this sum that have come meanwhile, by id."""
        self.aggregator.check_losses()  # before the slices travel in vain
        hashes = self.aggregator.masked
        self.check_whole(hashes)
        senders = {self.seats[peer.id]: peer.id for peer in self.of(hashes)}
        addends = [Addend(seat, hashes[sender].hex()) for seat, sender in senders.items()]
        clock = asyncio.get_running_loop().time
        began = clock()
        async with self._confirming_early() as answers:
            total, seats = await slicing.total(self.node, self.round, addends, self.aggregator.size)
            if total is None:
                raise AggregationAborted("no masked update has reached the peers that add them")
            self.aggregator.adopt(total, [senders[seat] for seat in sorted(seats)])
            if not answers or len(seats) < len(addends):  # early confirmations name all members, so a loss voids them
                return {}
            with waiting_for_others():  # the others need about as long to get the sum
                await asyncio.wait(answers.values(), timeout=min(clock() - began, _EARLY_SECONDS))
            return {peer_id: answer.result() for peer_id, answer in answers.items() if answer.done()}

    @asynccontextmanager
    async def _confirming_early(self) -> AsyncIterator[dict[str, asyncio.Task[str]]]:
        """While nobody is lost, ask for confirmations as the slices move. That saves a round trip."""
        roster = self.aggregator.roster
        request = Confirm(self.nonce, roster.indices(roster.peers), is_early=True)

        async def signature(peer: Peer) -> str:
            with suppress(P2pflError):
                return (await peer.ask(request)).signature
            return ""

        is_worthwhile = self._needs_confirmations and len(self.aggregator.masked) == len(roster)
        asked = [peer for peer in self.of(roster.peers) if peer.id != self.node.id] if is_worthwhile else []
        answers = {peer.id: self.node.spawn(signature(peer)) for peer in asked}
        try:
            yield answers
        finally:
            for answer in answers.values():
                answer.cancel()

    async def _confirm(self, early: Mapping[str, str]) -> None:
        """Collect the survivors' signatures of their set. `early`: those that have come already, by id."""

        async def take(peer: Peer, confirmation: Confirmation) -> None:
            if confirmation.signature:
                self.aggregator.confirm(peer.id, confirmation.signature)

        for peer_id, signature in early.items():
            with suppress(AggregationAborted):  # it is asked again
                self.aggregator.confirm(peer_id, signature)
        lacking = self.aggregator.survivors - self.aggregator.confirmations.keys()
        await self.ask(dict.fromkeys(self.of(lacking), Confirm(self.nonce, self.survivors)), take)

    async def _reveal(self) -> None:
        members = self.aggregator.close_confirmations()
        self.is_revealing = True  # before the first request, since a member may reveal although its answer is lost
        await self._ask_to_reveal(members)

    async def _ask_to_reveal(self, members: Collection[str]) -> None:
        request = Reveal(self.nonce, self.survivors, dict(self.aggregator.confirmations))
        await self.ask(dict.fromkeys(self.of(members), request), self._take_seeds)

    async def _take_seeds(self, peer: Peer, seeds: Seeds) -> None:
        """Take a member's revealed shares. Bad ones make it a culprit, and the others' shares may still be enough."""
        try:
            self.aggregator.reveal(peer.id, Revealed(seeds.own, seeds.mask, seeds.signature))
        except AggregationAborted:
            self.aggregator.culprits[peer.id] = "has revealed shares that are malformed or not signed"
