"""AD-PSGD, asynchronous pairwise gossip: nodes train at their own pace and average with one random neighbour at a time.

X. Lian, W. Zhang, C. Zhang, J. Liu: "Asynchronous Decentralized Parallel Stochastic Gradient Descent", ICML 2018,
https://arxiv.org/abs/1710.06952.

It helps if devices differ in speed, because D-PSGD waits for the slowest. Fast nodes train and send more in the same
time.

Deviation, for links with a delay: nodes average by differences. The asked node answers with its current model, and
moves half of the way to the asker's. The asker adds half of the difference to the model *that it sent*, so that steps
made in the meantime are kept. Each exchange preserves the sum of both models, whatever else happens at the same time.
No node waits for another inside a handler, so there is no deadlock on any graph. A late node continues in the round of
a neighbour, with the neighbour's model. With course.robust, only one of the two nodes may move, so the sum changes.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import LinkError, RemoteError, RemoteProtocolError
from p2pfl.node.events import UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.algorithm import RoleState, Traits
from p2pfl.rounds.finish.events import FinalModelMeasured
from p2pfl.rounds.gossip.asynchronous import AsyncGossip, async_gossip_algorithm
from p2pfl.rounds.gossip.node import consensus_distance
from p2pfl.rounds.gossip.settings import DefendedSettings
from p2pfl.rounds.learner import seed_of
from p2pfl.rounds.running_statistics import with_statistics
from p2pfl.system.offload import offload
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["ADPSGD", "AdpsgdNode", "AdpsgdSettings", "Swap", "Swapped"]


@dataclass(frozen=True, slots=True)
class AdpsgdSettings(DefendedSettings):
    """The settings of adpsgd, in the table [course] of a course file."""

    name: str = "adpsgd"
    patience_seconds: float = bounded(60.0, above=0)
    """The time after which an unanswered request is given up. If the neighbour had already moved, the mean of all
    models changes a little.
    """


class Swapped(Message, reveals=Reveals.OWN_MODEL):
    """The model of the answering node, from before it moved."""

    params: Tensors


class Swap(Request[Swapped], reveals=Reveals.OWN_MODEL):
    """Asks the receiver to average its model with the sender's."""

    params: Tensors


class AdpsgdNode(AsyncGossip):
    """A node that averages with one neighbour after each training."""

    _settings: AdpsgdSettings
    _stays = True  # slower nodes still ask it to average

    def _set_up(self) -> None:
        super()._set_up()
        self._moving = asyncio.Lock()
        self.exchanges = 0
        self._distance: float | None = None  # to the neighbour of the last exchange
        self.finale = self._measure_again  # unless the course makes a final model, which is measured itself

    async def _behind(self, node: Node) -> None:
        """It skips no rounds, because its messages have none."""

    async def _run_round(self, node: Node, round: int) -> None:
        before = self.params
        fitted = await self._training.fit(node, self._learner, before, round)
        if fitted is not None:
            # keep what neighbours have changed during the training
            layout, trained = self._learner.model.layout, fitted.params
            await self._move(lambda now: with_statistics(layout, now + (trained - before), trained))
        self._distance = await self._average(node, round)
        if not await self._repeats(node, round):
            await self._end_round(node, round, fitted, self._distance, 2)

    async def _measure_again(self, node: Node) -> None:
        """Measure the model with which this node ends. Slower neighbours have changed it since its last round."""
        settings, last = self._settings, self._settings.rounds - 1
        if settings.evaluate != "none" and settings.is_due(self._learner.seat, last):
            metrics = await settings.measure(self._learner, self.params, last, None, self._distance)
            node.emit(FinalModelMeasured(metrics))

    def state(self) -> RoleState:
        return {**super().state(), "exchanges": self.exchanges}

    def _restore(self, state: RoleState) -> None:
        super()._restore(state)
        self.exchanges = int(state["exchanges"])

    async def _average(self, node: Node, round: int) -> float | None:
        """Average with one neighbour. Returns the distance between both models, if it is reported in this round."""
        linked = await node.meet(self._neighbors, at_least=0)
        if not linked:
            node.emit(UpdateMissing(round + 1, "every neighbour", "none is linked", "lost"))
            await self._note_mean(node, round, ())
            return None
        draw = Random(seed_of(self._learner.seed, "pairs", self._learner.seat, self._rounds_run))
        peer, sent = draw.choice(linked), self.params
        try:
            seat = self._neighbor(peer)
            with self._holding(seat):
                async with asyncio.timeout(self._settings.patience_seconds):
                    answer = await peer.ask(Swap(await self._learner.encoded(sent)))
            theirs = await self._learner.decoded(answer.params)
            towards = await self._judged(peer, sent, theirs)
        except (LinkError, RemoteError, RemoteProtocolError, TimeoutError) as error:
            node.emit(UpdateMissing.because(round + 1, peer.name, error))
            await self._note_mean(node, round, ())
            return None
        layout = self._learner.model.layout
        await self._move(lambda now: now + (towards - with_statistics(layout, sent, now)) * self._share(peer))
        self.exchanges += 1
        await self._note_mean(node, round, () if towards is sent else [seat])  # see `_judged`
        due = self._settings.is_due(self._learner.seat, round)
        return await offload(len(sent), consensus_distance, sent, [theirs]) if due else None

    def _share(self, peer: Peer) -> float:
        """The weight of a neighbour's model in the mean with ours."""
        counts = self.row_counts
        if counts is None or peer.seat is None:
            return 0.5
        if not counts.rows or not counts.of(peer.seat):  # see RowCounts.weighted
            return 0.5
        return counts.of(peer.seat) / (counts.rows + counts.of(peer.seat))

    async def _judged(self, peer: Peer, own: Tensor, theirs: Tensor) -> Tensor:
        """The model to average with when a neighbour has sent this one. Our own, if a robust rule leaves it out."""
        if self._screen is None:
            return theirs
        seat = self._neighbor(peer)
        return (await self._screened(peer.node, own, {seat: theirs})).get(seat, own)

    async def _move(self, change: Callable[[Tensor], Tensor]) -> Tensor:
        """Replace our model by a changed one, while no other change is made. Returns the one from before."""
        async with self._moving:
            before = self.params
            self.params = await offload(len(before), change, before)
        return before

    def _count_request(self, seat: int) -> None:
        """Estimate a neighbour's rounds, in each of which it asks one of about as many neighbours as we have.

        Only half of them count, so that chance does not end the wait for a lost neighbour too early.
        """
        rounds = self._pace.run_by(seat) + max(1, len(self._neighbors) // 2)
        if rounds < self._stop:
            self._pace.estimate(seat, rounds)

    @Swap.handler
    async def swap(self, request: Swap, peer: Peer) -> Swapped:
        self._count_request(self._neighbor(peer))
        theirs = await self._judged(peer, self.params, await self._learner.decoded(request.params))
        mine = await self._move(lambda now: now + (theirs - now) * self._share(peer))
        return Swapped(await self._learner.encoded(mine))


_TRAITS = Traits(opens=True, weighs=True, invariants=("I12 in sum",))
ADPSGD = async_gossip_algorithm("adpsgd", AdpsgdSettings, AdpsgdNode, "ring", _TRAITS)
"""Asynchronous: nodes average in pairs. For devices of different speed. https://arxiv.org/abs/1710.06952"""
