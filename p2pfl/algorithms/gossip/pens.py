"""PENS, performance-based neighbour selection: nodes find others with similar data, and exchange models with them.

N. Onoszko, G. Karlsson, O. Mogren, E. Listo Zec: "Decentralized Federated Learning of Deep Neural Networks on Non-IID
Data", FL-ICML workshop 2021, https://arxiv.org/abs/2107.08517.

In every round, a node trains, and sends its model to a few random nodes.

The first rounds are for the selection. A node keeps the last model of each sender. It compares `candidates` of them,
and takes the `best` with the lowest loss on its own training examples. Its next model is the mean of these and its own.
If all data were similar, each node would be among the best in best / candidates of its comparisons. Nodes that are
among the best more often become neighbours.

After that, a node sends its model only to these neighbours. Its next model is the mean of its own and the received
ones.

Deviations: the authors' simulation relates the number of successes to the number of sent models; here, it is the number
of comparisons. A node accepts only models of its own neighbours, even if others have selected it. A node that finds no
neighbours continues with all nodes.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import require
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.algorithm import RoleState, Traits
from p2pfl.rounds.gossip.asynchronous import AsyncGossip, Letter, Mailbox, async_gossip_algorithm
from p2pfl.rounds.gossip.settings import GossipSettings
from p2pfl.rounds.gossip.synchronous import Model
from p2pfl.system.offload import offload

__all__ = ["PENS", "ComparisonCount", "PensNode", "PensSettings"]


@dataclass(frozen=True, slots=True)
class PensSettings(GossipSettings):
    """The settings of pens, in the table [course] of a course file."""

    name: str = "pens"
    rounds: int = 60
    """The number of rounds. Each node trains and averages once per round."""
    selection_rounds: int = bounded(30, least=1)
    """The number of rounds at the beginning in which nodes look for neighbours."""
    candidates: int = bounded(4, least=2)
    """The number of models in each comparison; fewer, if the topology gives a node fewer neighbours."""
    best: int = 2
    """The number of models that are taken from each comparison."""
    fanout: int = bounded(1, least=1)
    """The number of nodes that receive a node's model in a round."""
    wait_seconds: float = bounded(5.0, above=0)
    """The time after training in which a round waits for models."""

    def __post_init__(self) -> None:
        GossipSettings.__post_init__(self)
        fewer = 1 <= self.best < self.candidates
        require(fewer, f"course.best is {self.best}; it must lie in 1 to below course.candidates, {self.candidates}")

    @property
    def is_personal(self) -> bool:
        return True


class ComparisonCount:
    """Counts by seat how often each node was compared, and how often it was among the best.

    >>> tally = ComparisonCount()
    >>> tally.note([1, 2, 3, 4], [2, 3])
    >>> tally.note([1, 2, 3, 5], [3, 5])
    >>> tally.chosen(2, 4)
    (3, 5)
    """

    def __init__(self) -> None:
        self.compared: Counter[int] = Counter()
        self.won: Counter[int] = Counter()

    def note(self, candidates: Iterable[int], best: Iterable[int]) -> None:
        """Record one comparison."""
        self.compared.update(iter(candidates))  # `update` would add the values of a mapping
        self.won.update(iter(best))

    def chosen(self, best: int, candidates: int) -> tuple[int, ...]:
        """The seats that were among the best more often than by chance, which is `best` of `candidates`."""
        return tuple(seat for seat in sorted(self.won) if self.won[seat] * candidates > self.compared[seat] * best)

    def state(self) -> RoleState:
        """The state to remember between rounds."""
        compared = {f"compared {seat}": many for seat, many in self.compared.items()}
        return compared | {f"won {seat}": many for seat, many in self.won.items()}

    @classmethod
    def restored(cls, state: RoleState) -> ComparisonCount:
        """Restore the counts from the state of the whole role."""
        tally = cls()
        for name, counts in (("compared ", tally.compared), ("won ", tally.won)):
            counts.update({int(key.removeprefix(name)): int(state[key]) for key in state if key.startswith(name)})
        return tally


class PensNode(AsyncGossip):
    """A node that selects its neighbours among all that the topology gives it."""

    _settings: PensSettings

    def _set_up(self) -> None:
        super()._set_up()
        self.tally = ComparisonCount()
        self._mail = Mailbox()
        self._compared = min(self._settings.candidates, len(self._neighbors))  # models per comparison

    @property
    def chosen(self) -> tuple[int, ...]:
        """The seats that this node exchanges models with. These are all neighbours until the selection is over."""
        if self._round < self._settings.selection_rounds:
            return self._neighbors
        return self.tally.chosen(self._settings.best, self._compared) or self._neighbors

    def state(self) -> RoleState:
        return {**super().state(), **self.tally.state(), **self._mail.state()}

    def _restore(self, state: RoleState) -> None:
        super()._restore(state)
        self.tally, self._mail = ComparisonCount.restored(state), Mailbox.restored(state)

    async def _run_round(self, node: Node, round: int) -> None:
        fitted = await self._training.fit(node, self._learner, self.params, round)
        trained = self.params if fitted is None else fitted.params
        selects, chosen = round < self._settings.selection_rounds, self.chosen
        await self._exchange(node, round, trained, chosen)
        heard = await self._best() if selects else self._mail_of(chosen)
        self.params = await offload(len(trained), lambda: torch.stack([trained, *heard]).mean(0))
        await self._close(node, round, fitted, trained, heard, **({} if selects else {"neighbors": len(chosen)}))

    async def _exchange(self, node: Node, round: int, trained: Tensor, seats: Collection[int]) -> None:
        """Send our model to some of these seats, and wait for the models of others."""
        picked = self._picked(node, seats, self._settings.fanout, self._draw("recipients", round))
        until = asyncio.get_running_loop().time() + self._settings.wait_seconds
        with node.waiting(f"models of round {round + 1}", kind="models"):
            await node.tell_all(picked, Model(round, await self._learner.encoded(trained)))
            await asyncio.sleep(max(0.0, until - asyncio.get_running_loop().time()))

    async def _best(self) -> list[Tensor]:
        """The models with the lowest loss on our own examples.

        Empty until enough models for a comparison have arrived.
        """
        if len(self._mail) < self._compared:
            return []
        candidates = {seat: self._mail.pop(seat).params for seat in list(self._mail)[: self._compared]}
        losses = {seat: await self._loss(params) for seat, params in candidates.items()}
        best = sorted(candidates, key=lambda seat: (losses[seat], seat))[: self._settings.best]
        self.tally.note(candidates, best)
        return [candidates[seat] for seat in best]

    async def _loss(self, params: Tensor) -> float:
        """The loss of a model on our training examples. Infinite if it is not a finite number."""
        loss = (await self._learner.evaluate(params, self._learner.training_shard, own=False)).loss
        return loss if math.isfinite(loss) else math.inf

    def _mail_of(self, seats: Collection[int]) -> list[Tensor]:
        """Take the models of these seats, in the order of seats, and drop all others."""
        box, self._mail = self._mail, Mailbox()
        return [box[seat].params for seat in sorted(box) if seat in seats]

    @Model.handler
    def model(self, message: Model, peer: Peer) -> None:
        seat = self._sender(message, peer)
        if (vector := self._sound(message, peer)) is not None:
            self._mail[seat] = Letter(vector, self._round)


PENS = async_gossip_algorithm("pens", PensSettings, PensNode, traits=Traits(only_fits=False, invariants=()))
"""Nodes look for neighbours with similar data. https://arxiv.org/abs/2107.08517"""
