"""Asynchronous gossip: nodes run rounds at their own pace, and use the models that have arrived."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Collection
from dataclasses import replace
from random import Random
from typing import NamedTuple

from torch import Tensor

from p2pfl.learn.params import is_finite
from p2pfl.learn.training.train import FitResult
from p2pfl.node.events import UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.algorithm import Algorithm, RoleState, SeatContext, Traits, as_tensor
from p2pfl.rounds.gossip.assemble import everybody, symmetric
from p2pfl.rounds.gossip.node import consensus_distance
from p2pfl.rounds.gossip.own_pace import OwnPace
from p2pfl.rounds.gossip.robust import check_robust_gossip
from p2pfl.rounds.gossip.settings import GossipSettings
from p2pfl.rounds.gossip.synchronous import Model
from p2pfl.rounds.learner import seed_of
from p2pfl.system.offload import offload
from p2pfl.topology.graph import Topology

__all__ = ["AsyncGossip", "Letter", "Mailbox", "async_gossip_algorithm", "mutual"]


class Letter(NamedTuple):
    """A neighbour's model, with our own round (from 0) in which it arrived, and its number of training steps."""

    params: Tensor
    round: int
    age: int = 0


class Mailbox(dict[int, Letter]):
    """The last model of each neighbour, by seat."""

    def state(self) -> RoleState:
        """The state to remember between rounds."""
        return {f"mail {seat} {name}": value for seat in self for name, value in self[seat]._asdict().items()}

    @classmethod
    def restored(cls, state: RoleState) -> Mailbox:
        """Restore a mailbox from the state of the whole role."""
        seats = [int(name.split()[1]) for name in state if name.startswith("mail ") and name.endswith(" params")]
        box = cls()
        for seat in sorted(seats):
            params, round, age = (state[f"mail {seat} {name}"] for name in Letter._fields)
            box[seat] = Letter(as_tensor(params), int(round), int(age))
        return box


class AsyncGossip(OwnPace, ABC):
    """A node that runs its rounds without waiting for others.

    If all neighbours that it hears are several rounds ahead, it continues in their round.
    """

    _stays = False

    async def run(self, node: Node) -> None:
        node.agree(self._learner.schema)
        await self._run_rounds(node, self._start_round)

    async def _start_round(self, node: Node, round: int) -> None:
        self._start(node, round)
        await self._run_round(node, round)
        self._clock.note(asyncio.get_running_loop().time() - self._clock.began)

    @abstractmethod
    async def _run_round(self, node: Node, round: int) -> None:
        """Run this round (from 0), and end with `_close`. A round may be repeated."""

    async def _close(
        self, node: Node, round: int, fitted: FitResult | None, sent: Tensor, heard: Collection[Tensor], **more: float
    ) -> None:
        """End a round: measure and save its result. `heard` are the received models, `sent` is our own.

        The last round is repeated until all nodes have run theirs.
        """
        if await self._repeats(node, round):
            return
        self._round = round + 1
        due = self._settings.is_due(self._learner.seat, round)
        distance = await offload(len(sent), consensus_distance, sent, heard) if due else None
        await self._end_round(node, round, fitted, distance, len(heard) + 1, **more)

    def _draw(self, what: str, round: int) -> Random:
        """The random generator for this node's choices in a round. It is the same after a restart."""
        return Random(seed_of(self._learner.seed, what, self._learner.seat, round + self._training.repeats))

    def _picked(self, node: Node, seats: Collection[int], many: int, draw: Random) -> list[Peer]:
        """Draw `many` of the linked neighbours in these seats, or all of them if there are fewer."""
        linked = [peer for seat in seats if (peer := node.at(seat)) is not None]
        return draw.sample(linked, min(many, len(linked)))

    def _sender(self, message: Model, peer: Peer) -> int:
        """The seat of a model's sender. Raises RemoteProtocolError if this node or round is not allowed."""
        self._check_round(message.round)
        seat = self._neighbor(peer)
        self._pace.note(seat, message.round)
        return seat

    def _sound(self, message: Model, peer: Peer) -> Tensor | None:
        """The received model. None if it contains NaN or infinite numbers; this is reported."""
        vector = self._learner.vector(message.params, finite=False)
        if is_finite(vector):
            return vector
        reason = "its model has NaN or infinite numbers"
        peer.node.emit(UpdateMissing(self._round + 1, peer.name, reason, "unusable"))
        return None


def mutual(topology: Topology) -> str | None:
    """Why nodes cannot choose any neighbour on this graph, or None."""
    return symmetric(topology, ", because every node may choose any neighbour")


def async_gossip_algorithm(
    name: str,
    settings: type[GossipSettings],
    role: type[AsyncGossip],
    family: str = "full",
    traits: Traits | None = None,
) -> Algorithm:
    """Declare an algorithm in which every seat runs `role`."""

    def roles_of(context: SeatContext) -> tuple[object, ...]:
        neighbors = context.topology.union.neighbors(context.seat)
        return (role(context.learner, context.settings, neighbors, context.stop, context.journal),)

    traits = replace(traits or Traits(), server=False, rounds=False)
    return Algorithm(
        name, settings, (role,), roles_of, everybody, family, mutual, traits=traits, check=check_robust_gossip
    )
