"""Epidemic learning: in each round, every node sends its model to a few random nodes, and averages what it receives.

M. de Vos, S. Farhadkhani, R. Guerraoui, A.-M. Kermarrec, R. Pires, R. Sharma: "Epidemic Learning: Boosting
Decentralized Learning with Randomized Communication", NeurIPS 2023, https://arxiv.org/abs/2310.01972 (EL-Local).

Each node chooses `fanout` of its linked neighbours by itself; on a full graph, these are all nodes. No node knows how
many models to expect, and about e^-fanout of all nodes receive none in a round. So a round ends after `wait_seconds`,
or as soon as `enough` models have arrived. x_i <- (x_i + the sum of the received models) / (1 + their number).

EL-Oracle uses a random regular graph that all nodes know. This is the algorithm dpsgd with the topology family
epidemic-oracle.

Deviations: a round has several local steps, as is usual. A model that arrives after the end of its round is ignored.
"""

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.gossip.asynchronous import AsyncGossip, async_gossip_algorithm
from p2pfl.rounds.gossip.catch_up import Lead
from p2pfl.rounds.gossip.node import finite_models
from p2pfl.rounds.gossip.settings import DefendedSettings
from p2pfl.rounds.gossip.strategy import averaged
from p2pfl.rounds.gossip.synchronous import Model
from p2pfl.system.offload import offload
from p2pfl.topology.weights import own_weight

__all__ = ["EPIDEMIC", "EpidemicNode", "EpidemicSettings"]

_ROUNDS_AHEAD = 8  # models that are further ahead are dropped


@dataclass(frozen=True, slots=True)
class EpidemicSettings(DefendedSettings):
    """The settings of epidemic, in the table [course] of a course file."""

    name: str = "epidemic"
    fanout: int = bounded(4, least=1)
    """The number of nodes that receive a node's model in a round. Fewer, if fewer are linked."""
    wait_seconds: float = bounded(5.0, above=0)
    """The time after training in which a round waits for models."""
    enough: int = bounded(0, least=0)
    """A round ends early when so many models have arrived; 0: it always waits for the full time."""


class EpidemicNode(AsyncGossip):
    """A node that sends its model to random neighbours."""

    _settings: EpidemicSettings

    def _set_up(self) -> None:
        super()._set_up()
        self._mailbox: defaultdict[int, dict[int, Tensor]] = defaultdict(dict)  # by round and seat

    async def _run_round(self, node: Node, round: int) -> None:
        fitted = await self._training.fit(node, self._learner, self.params, round)
        trained = self.params if fitted is None else fitted.params
        heard = await self._exchange(node, round, trained)
        passed = await self._usable(node, round, trained, heard)
        self.params = await self._mean(trained, passed)
        await self._note_mean(node, round, passed)
        await self._close(node, round, fitted, trained, heard.values())

    async def _exchange(self, node: Node, round: int, trained: Tensor) -> dict[int, Tensor]:
        """Send our model to some neighbours, and collect the models of others, by seat."""
        picked = self._picked(node, self._neighbors, self._settings.fanout, self._draw("recipients", round))
        with node.waiting(f"models of round {round + 1}", kind="models"), suppress(TimeoutError):
            async with asyncio.timeout(self._settings.wait_seconds):
                await node.tell_all(picked, Model(round, await self._learner.encoded(trained)))
                while not 0 < self._settings.enough <= len(self._mailbox[round]):
                    await node.change()
        self._round = round + 1
        return self._mailbox.pop(round, {})

    async def _usable(self, node: Node, round: int, trained: Tensor, heard: dict[int, Tensor]) -> Mapping[int, Tensor]:
        """The finite models that pass a robust rule, by seat."""
        return await self._screened(node, trained, await finite_models(node, round, heard))

    async def _mean(self, trained: Tensor, passed: Mapping[int, Tensor]) -> Tensor:
        """The mean of our own model and these, added in the order of seats."""
        if self.row_counts is not None:
            row = self._weighted(dict.fromkeys(passed, 1 / (1 + len(passed))))
            return await offload(len(trained), averaged, trained, own_weight(row), row, passed)
        mean, count = await offload(len(trained), trained.clone), 1
        for model in passed.values():
            mean, count = await offload(len(model), mean.add_, model), count + 1
        return await offload(len(mean), mean.div_, count)

    def _follow(self, lead: Lead) -> None:
        super()._follow(lead)
        for old in [round for round in self._mailbox if round < self._round]:
            del self._mailbox[old]

    @Model.handler
    def model(self, message: Model, peer: Peer) -> None:
        seat = self._sender(message, peer)
        vector = self._learner.vector(message.params, finite=False)  # _mean checks for NaN
        if self._round <= message.round < self._round + _ROUNDS_AHEAD:
            self._mailbox[message.round][seat] = vector
            if len(self._mailbox[message.round]) == self._settings.enough:
                peer.node.notify_change()


_TRAITS = Traits(opens=True, weighs=True, invariants=("I12",))
EPIDEMIC = async_gossip_algorithm("epidemic", EpidemicSettings, EpidemicNode, traits=_TRAITS)
"""In each round, a node sends its model to a few random others. https://arxiv.org/abs/2310.01972"""
