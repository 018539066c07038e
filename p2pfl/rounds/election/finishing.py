"""Masked sums among peers. A new leader first finishes the sum that the last one had begun to reveal.

To repeat that round instead would give two sums from nearly the same updates, one of them without the lost leader's.
Whoever had seen both could subtract them. consensus/held_sums.py has the protocol.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import torch

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.held_sums import FinishableSum, HoldingMember
from p2pfl.consensus.replica import RoundStep
from p2pfl.consensus.spread_sums import spread_stage
from p2pfl.node.events import Event
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.messages import Train
from p2pfl.rounds.secure.masked_client import SecretTrainer
from p2pfl.rounds.secure.masked_server import MaskedAggregation
from p2pfl.rounds.secure.session import SecAggContext
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.cohorts import Cohort
from p2pfl.rounds.server.collector import Collected
from p2pfl.rounds.update_similarity import Diagnosis
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.protocols.secagg_server import Aggregator
from p2pfl.sums.secagg import AggregationSession
from p2pfl.sums.sliced.recipe import Recipe
from p2pfl.sums.vectors import Vector
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["FindHeldSum", "HeldSum", "HoldingTrainer", "PeerMasks", "SumTakenOver"]

_ANSWER_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class SumTakenOver(Event):
    """A new leader has finished the sum that the last one had begun to reveal. Rounds count from 1."""

    round: int

    def __str__(self) -> str:
        return f"round {self.round} keeps the sum that the last leader had begun"


class HeldSum(Message, reveals=Reveals.DIGESTS):
    """The answer to FindHeldSum: the session, and the hash of the model that it began with. Both are empty if none."""

    session: str
    model: str


class FindHeldSum(Request[HeldSum], reveals=Reveals.NOTHING, task="say whether a sum is unfinished"):
    """A new leader asks whether the receiver holds a closed sum of this round. Earlier leaders get no more answers."""

    round: int


class HoldingTrainer(SecretTrainer, HoldingMember):
    """A peer's client. It keeps each sum that it helps to reveal, for the next leader."""

    uploads_in_pieces = False  # peers have slices for large sums

    @FindHeldSum.handler
    async def find_held_sum(self, request: FindHeldSum, peer: Peer) -> HeldSum:
        await self.obey(peer)
        self._pass_to(peer)
        if self._pledge is None or self._closed is None or self._pledge.round != request.round:
            return HeldSum("", "")
        session = self._pledge.client.session
        return HeldSum(session.nonce, session.model)

    def _free_pledge(self, rounds: int) -> None:
        super()._free_pledge(rounds)
        if self._pledge is not None and self._pledge.round < rounds:
            self._closed = None


class PeerMasks(MaskedAggregation):
    """The masked sums of one leader's term."""

    session_type = FinishableSum
    fetches_pieces = False

    def __init__(
        self, secrecy: SecAggContext, consensus: ConsensusDriver, given_up: Container[str], clients: Clients
    ) -> None:
        """`given_up`: the sessions that must not be finished again."""
        super().__init__(secrecy, clients)
        self._consensus = consensus
        self._given_up = given_up
        self._holders: dict[HeldSum, list[Peer]] | None = None  # None until the members have been asked

    async def collect(
        self, node: Node, cohort: Cohort, request: Train, diagnosis: Diagnosis | None = None
    ) -> Collected:
        self._holders = await self._find_holders(node, request.round) if self._holders is None else {}
        found = await super().collect(node, cohort, request, diagnosis)
        if self._rules.robust.groups:  # the mean is made of several sums
            self.recipe = None
        return found

    async def mean(self, step: RoundStep, recipe: Recipe, total: Vector, request: Train) -> Collected:
        """The mean of another leader's round, from its masked sum. Raises RemoteProtocolError."""
        secrecy = self._secrecy
        words = recipe.unmasked(total, secrecy.terms.schema)
        session = AggregationSession(secrecy.run, request.round, recipe.nonce, recipe.model, secrecy.terms)
        base = secrecy.strategy.reference(secrecy.strategy.down.vector(request.params))
        mean = await secrecy.mean(words, step.count, session, recipe.ranges, base)
        examples = round(mean.weight) if secrecy.terms.most_examples else 0
        return Collected(torch.from_numpy(mean.vector), step.count, examples, mean.loss)

    async def _ask[ReplyT: Message](
        self,
        node: Node,
        round: int,
        requests: Mapping[Peer, Request[ReplyT]],
        take: Callable[[Peer, ReplyT], Awaitable[None]],
        enough: int = 0,
    ) -> None:
        with spread_stage(self._consensus.spreader, requests) as sent:
            await super()._ask(node, round, sent, take, enough)

    async def _find_holders(self, node: Node, round: int) -> dict[HeldSum, list[Peer]]:
        """The members that hold a closed sum of this round. One that does not answer will refuse the model later."""
        request = FindHeldSum(round)
        answers: dict[Peer, HeldSum] = {}
        if isinstance(member := self._clients.own, HoldingTrainer):
            own = Peer(node, node.id)
            answers[own] = await member.answer(request, own)
        with suppress(TimeoutError):
            async with asyncio.timeout(_ANSWER_SECONDS), node.ask_all(self._consensus.members(), request) as replies:
                async for peer, held in replies:
                    answers[peer] = held
        holders: dict[HeldSum, list[Peer]] = {}
        for peer, held in answers.items():
            if held.session and held.session not in self._given_up:
                holders.setdefault(held, []).append(peer)
        return holders

    async def _session(self, node: Node, cohort: Cohort, request: Train) -> Collected:
        holders = self._holders or {}
        ids = {peer.id for peer in self._members(node, cohort)}
        has_groups = bool(self._rules.robust.groups)  # each of them has a sum of its own
        held = [each for each in holders if not has_groups or any(peer.id in ids for peer in holders[each])]
        if not held:
            return await super()._session(node, cohort, request)
        most_held = max(held, key=lambda each: len(holders[each]))
        return await self._finished(node, request.round, most_held, holders.pop(most_held))

    async def _finished(self, node: Node, round: int, held: HeldSum, holders: list[Peer]) -> Collected:
        secrecy = self._secrecy
        session = AggregationSession(secrecy.run, round, held.session, held.model, secrecy.terms)
        aggregator = Aggregator(session, secrecy.strategy.up.numel, signer_of(node).verifies)
        seats = self._seats(node)
        members = [Peer(node, node.id) if peer_id == node.id else node.peer(peer_id) for peer_id in seats]
        state = FinishableSum(node, aggregator, members, partial(self._ask, node, round))
        state.seats = seats
        self._is_model_spent = True
        await state.take_over(holders)
        try:
            total = await state.unmasked()
        finally:
            self._report_culprits(state)
        self.recipe = state.recipe
        node.emit(SumTakenOver(round + 1))
        return await self._collected(state, total, aggregator.masked)

    def _seats(self, node: Node) -> dict[str, int]:
        """The seats of all members by id, also of those that are away."""
        records = {seat: node.members.last_at(seat) for seat in (*self._consensus.voters, *self._clients.trainers)}
        return {**{each.id: seat for seat, each in records.items() if each is not None}, **self._consensus.seats}
