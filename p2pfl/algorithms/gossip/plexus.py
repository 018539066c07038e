"""Plexus: in each round, a small sample of nodes trains, and a node of the next sample averages. There is no server.

M. de Vos, A. Dhasade, A.-M. Kermarrec, E. Lavoie, J. Pouwelse, R. Sharma: "Decentralized Learning Made Practical with
Client Sampling", 2023, https://arxiv.org/abs/2302.13837 (first called MoDeST).

The nodes of a sample train, and send their models to the first node of the next sample that answers. It waits for a
fraction of s models, averages them, and sends the mean to its sample. sampled.py explains what holds if messages or
nodes are lost.

Deviations: a linked node counts as one that answers a ping. Each round has one aggregator. If it is cut off, there may
be two parallel sequences of rounds for a while, and each node follows the one that is ahead. At the end, the last
aggregator sends the model to all nodes.
"""

import asyncio
import math
from dataclasses import dataclass
from itertools import islice

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.gossip.activity_view import SharedView
from p2pfl.rounds.gossip.sampled import Answer, Sampled, SamplingSettings, Trained, sampled_gossip_algorithm
from p2pfl.wire.message import Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["PLEXUS", "Participant", "PlexusSettings", "Push", "PushAnswer"]


@dataclass(frozen=True, slots=True)
class PlexusSettings(SamplingSettings):
    """The settings of plexus, in the table [course] of a course file."""

    name: str = "plexus"
    success_fraction: float = bounded(1.0, above=0, most=1)
    """The share of a sample whose models are enough to continue."""


class PushAnswer(Answer, tag="Accepted", reveals=Reveals.NOTHING):
    """The answer to Push: whether the node takes part in the round."""

    taken: bool


class Push(Request[PushAnswer], reveals=Reveals.COMMON_MODEL):
    """The receiver is in the sample of this round (from 0), and should train this model."""

    round: int
    params: Tensors
    seen: SharedView


class Participant(Sampled):
    """A node that trains or averages when it is sampled."""

    _settings: PlexusSettings

    async def _hand_over(self, node: Node, round: int, position: int, model: Trained) -> None:
        for seat in self._order(node, round + 1):
            if await self._give(node, seat, 0, round, model):
                return

    def _is_past(self, round: int) -> bool:
        return round < self._known

    def _givers(self, node: Node, round: int, position: int) -> list[int]:
        return self._order(node, round)[: self._settings.sample]

    def _enough(self, models: int) -> int:
        return math.ceil(self._settings.success_fraction * models)

    async def _go_on(self, node: Node, round: int, params: Tensor, position: int) -> None:
        """Send the model to the first nodes that accept it, in the order of the round, until the sample is complete."""
        push, taken = Push(round, self._learner.tensors(params), self._view.seen), 0
        order = iter(self._order(node, round))
        while next_ones := [*islice(order, self._settings.sample - taken)]:
            async with asyncio.TaskGroup() as group:
                asked = [group.create_task(self._push_to(node, seat, push, params)) for seat in next_ones]
            taken += sum(task.result() for task in asked)

    async def _push_to(self, node: Node, seat: int, push: Push, params: Tensor) -> bool:
        if seat == self._learner.seat:
            self._take_on(node, push.round, params, 0)
            return True
        answer = await self._answer(node, seat, push, self._settings.patience_seconds)
        return answer is not None and answer.taken

    @Push.handler
    async def push(self, request: Push, peer: Peer) -> PushAnswer:
        seat = self._check(request.round, peer)
        params = self._learner.vector(request.params)
        await self._ready.wait()
        await self._require_plausible(peer, request.round)
        self._learn(request.seen, seat, peer.node)
        there = self._learner.seat in self._view.active(0, 0)
        if there:
            self._take_on(peer.node, request.round, params, 0)
        return PushAnswer(self._view.seen, there)


PLEXUS = sampled_gossip_algorithm("plexus", PlexusSettings, Participant)
"""A few nodes train in each round; the others rest. https://arxiv.org/abs/2302.13837"""
