"""The leader's side of sums by slices. It handles only lists, hashes and keys; slicer.py moves the numbers."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate, pairwise
from statistics import median

import numpy as np
import torch
from torch import Tensor

from p2pfl.crypto.masks import Binding
from p2pfl.errors import AggregationAborted, P2pflError, RemoteProtocolError
from p2pfl.node.events import UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.privacy.protocols.secagg_masks import SeededMask, masking
from p2pfl.privacy.protocols.secagg_server import Aggregator
from p2pfl.privacy.secagg import AggregationSession
from p2pfl.rounds.client_metrics import weighted_mean
from p2pfl.rounds.election.council import Council
from p2pfl.rounds.election.replica import Recipe, Slice
from p2pfl.rounds.election.slicer import Addend, AddSlice, SliceAdded, Slicer, SlicesAdded, Vector
from p2pfl.rounds.messages import Train, Update, hash_in
from p2pfl.rounds.offload import offload
from p2pfl.rounds.secure.masked_server import MaskedAggregation, SessionState
from p2pfl.rounds.secure.messages import Masked
from p2pfl.rounds.secure.session import SecAggContext, unhurried
from p2pfl.rounds.server.aggregation import PlainAggregation
from p2pfl.rounds.server.clients import Clients, seat_of
from p2pfl.rounds.server.collector import Collected, UpdateCollector, reducer_of
from p2pfl.rounds.update_similarity import Diagnosis

__all__ = ["SLICED_FROM", "SlicedMasks", "SlicedMean", "Slicing"]

SLICED_FROM = 1 << 18
"""Updates with so many numbers are added by slices. For smaller ones, further messages cost more than the bytes."""
_ALIGNED = 64  # slices begin at multiples of this, so that vectorised sums round as they do over a whole update
_LEAST_SHARE = 1 / 16  # of a usual slice; a slow peer keeps so much, so that its speed is still measured
_LOST = "its slices did not reach the peers that add them"


class Slicing:
    """Assigns the slices of a leader's sums. A peer that is slow gets a smaller one, and one behind a relay none."""

    accompanies = True  # the candidate's role ends the node

    def __init__(self, slicer: Slicer, council: Council, clients: Clients) -> None:
        self.slices: tuple[Slice, ...] = ()
        """The slices of the last sum."""
        self._slicer = slicer
        self._council = council
        self._clients = clients
        self._shares: dict[int, float] = {}  # by seat, the size of its slice as a share of a usual one

    async def total(self, node: Node, round: int, addends: Sequence[Addend]) -> tuple[Vector | None, set[int]]:
        """The sum of those updates that can be fetched, and their seats.

        After a failure, the same updates are added again without the peer at fault. At last the leader adds alone.
        """
        own, unfit = self._clients.learner.seat, set[int]()
        while addends:
            asks = self._cut(list(addends), sorted(self._owners(node, addends) - unfit) or [own])
            answers = await self._ask(node, asks)
            missed = {
                (owner, addend.seat)
                for owner, answer in answers.items()
                for addend, seconds in zip(addends, answer.seconds, strict=True)
                if seconds is None
            }
            lost = {seat for owner, seat in missed if owner == own or (seat != own and node.at(seat) is None)}
            failed = (asks.keys() - answers.keys()) | {owner for owner, seat in missed if seat not in lost}
            if not lost and not failed:
                self._adapt(addends, answers)
                self.slices = tuple(Slice(seat, answers[seat].hash, ask.start, ask.stop) for seat, ask in asks.items())
                await node.tell_all(self._council.members(), SlicesAdded(self.slices))
                if not isinstance(whole := await self._slicer.whole(node, self.slices), list):
                    return whole, {each.seat for each in addends}
                failed = set(whole)
            for member in filter(None, map(node.members.at, sorted(lost))):
                node.emit(UpdateMissing(round + 1, node.peer(member.id).name, _LOST, "lost"))
            unfit |= failed - {own}
            addends = [each for each in addends if each.seat not in lost]
        return None, set()

    def _owners(self, node: Node, addends: Sequence[Addend]) -> set[int]:
        """The seats that need no relay. If all of the leader's links have one, it is the leader that needs it."""
        peers = list(filter(None, (node.at(each.seat) for each in addends)))
        direct = {seat_of(peer) for peer in peers if not peer.connection().link.relay}
        return {self._clients.learner.seat, *direct} if direct else set(map(seat_of, peers))

    def _cut(self, addends: list[Addend], owners: Sequence[int]) -> dict[int, AddSlice]:
        """The request of each owner whose slice is not empty."""
        size, (*before, whole) = self._slicer.size, accumulate(self._shares.get(seat, 1.0) for seat in owners)
        cuts = pairwise((0, *(int(size * share / whole) // _ALIGNED * _ALIGNED for share in before), size))
        return {seat: AddSlice(addends, *cut) for seat, cut in zip(owners, cuts, strict=True) if cut[0] < cut[1]}

    async def _ask(self, node: Node, asks: dict[int, AddSlice]) -> dict[int, SliceAdded]:
        """The answers of the owners that do answer."""
        answers: dict[int, SliceAdded] = {}

        async def ask(seat: int, request: AddSlice) -> None:
            if seat == node.seat:
                answers[seat] = await self._slicer.add(node, request)
            elif (peer := node.at(seat)) is not None:
                with suppress(P2pflError, TimeoutError):
                    async with asyncio.timeout(2 * self._clients.rules.deadline_seconds or None):
                        answer = await peer.ask(request)
                    if len(answer.seconds) == len(request.addends):
                        answers[seat] = answer

        async with asyncio.TaskGroup() as group:
            for seat, request in asks.items():
                group.create_task(ask(seat, request))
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


class _HashCollector(UpdateCollector):
    """Collects only the hashes and weights of updates, and lets the peers add them."""

    slicing: Slicing

    async def _read(self, seat: int, update: Update) -> tuple[Tensor, str]:
        if not (digest := hash_in(update.params)):
            raise RemoteProtocolError(f"received {update.params} in place of the hash of an update")
        return torch.empty(0), digest

    async def collected(self, **metrics: float) -> Collected:
        offered = sorted(zip(self._contributions, self._losses, strict=True), key=lambda each: each[0].seat)
        addends = [Addend(each.seat, each.update_hash, each.weight) for each, _ in offered]
        mean, seats = await self.slicing.total(self._node, self._round, addends)
        if mean is None:
            return Collected(None, 0, 0, None)
        added = tuple(each for each, _ in offered if each.seat in seats)
        losses = [loss for each, loss in offered if each.seat in seats]
        examples = sum(count for _, count in losses)
        return Collected(torch.from_numpy(mean), len(added), examples, weighted_mean(losses), added, metrics=metrics)


class SlicedMean(PlainAggregation):
    """Each peer takes the mean of one slice of the updates."""

    def __init__(self, slicer: Slicer, council: Council, clients: Clients) -> None:
        super().__init__(clients)
        self._slicing = Slicing(slicer, council, clients)

    def _collector(
        self, node: Node, seats: Sequence[int], request: Train, diagnosis: Diagnosis | None
    ) -> UpdateCollector:
        collector = _HashCollector(node, self._clients, reducer_of(self._clients, seats, request), request.round)
        collector.slicing = self._slicing
        return collector

    @property
    def recipe(self) -> Recipe:
        """The way to the last mean."""
        return Recipe(self._slicing.slices)

    async def mean(self, recipe: Recipe, total: Vector, request: Train, count: int) -> Tensor:
        """The mean of another leader's round, from the sum of its slices."""
        return torch.from_numpy(total)


class SlicedMasks(MaskedAggregation):
    """Each peer adds one slice of the masked updates, and takes the masks off the whole sum itself.

    Nothing is revealed before the leader has the whole sum. So a lost slice costs no second set of survivors.
    """

    recipe: Recipe
    """The way to the last mean."""

    def __init__(self, secrecy: SecAggContext, slicer: Slicer, council: Council, clients: Clients) -> None:
        super().__init__(secrecy, clients)
        self._slicing = Slicing(slicer, council, clients)

    async def _take_masked(self, aggregator: Aggregator, peer: Peer, masked: Masked) -> None:
        aggregator.announce(peer.id, bytes.fromhex(hash_in(masked.words)), masked.signature)

    async def _close_sum(self, state: SessionState[Aggregator]) -> list[int]:
        hashes = state.aggregator.masked
        senders = {seat_of(peer): peer.id for peer in state.of(hashes)}
        addends = [Addend(seat, hashes[sender].hex()) for seat, sender in senders.items()]
        total, seats = await self._slicing.total(state.node, state.round, addends)
        if total is None:
            raise AggregationAborted("no masked update has reached the peers that add them")
        state.aggregator.adopt(total, [senders[seat] for seat in sorted(seats)])
        return state.aggregator.close_sum()

    async def _add_up(self, state: SessionState[Aggregator]) -> Collected:
        collected, aggregator = await super()._add_up(state), state.aggregator
        masks = tuple((mask.secret, mask.added) for mask in aggregator.removed)
        roster, model = aggregator.roster, aggregator.session.model
        self.recipe = Recipe(self._slicing.slices, state.nonce, model, roster.sum_id, masks, roster.ranges)
        return collected

    async def mean(self, recipe: Recipe, total: Vector, request: Train, count: int) -> Tensor:
        """The mean of another leader's round, from the sum of its slices. Raises RemoteProtocolError."""
        secrecy, words = self._secrecy, np.array(total)
        masks = (SeededMask(*each) for each in recipe.masks)
        await unhurried(masking(words, masks, Binding(recipe.roster, recipe.model, secrecy.terms.schema)))
        session = AggregationSession(secrecy.run, request.round, recipe.nonce, recipe.model, secrecy.terms)
        mean = await offload(len(words), secrecy.decode, words, count, session, recipe.ranges)
        return self._vector(mean, secrecy.strategy.down.vector(request.params))
