"""Large updates that are compressed so well that each peer gets all of them, and takes their mean itself.

The mean of compressed updates is dense, so slices of it would cost more than the updates do. The leader collects the
updates as a server does, and names them in its step. The others fetch each from its sender, as soon as that has it.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from torch import Tensor

from p2pfl.aggregators.mean import WeightedMean
from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.errors import P2pflError, RequestOutdated
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.seats import seat_of
from p2pfl.node.waits.relinking import ask_across_links
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.messages import Train, Update
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.aggregation import PlainAggregation
from p2pfl.rounds.server.cohorts import Cohort
from p2pfl.rounds.server.collector import Collected
from p2pfl.rounds.update_similarity import Diagnosis
from p2pfl.sums.sliced.recipe import Addend, Recipe
from p2pfl.system.offload import offload
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["ExchangedMean", "FetchUpdate", "UpdateExchange", "UpdateOffered", "is_cheaper_than_slices"]

_FLOAT_BYTES = 4
_WAIT_SECONDS = 5.0  # for the senders, besides the time for their bytes
_SLOWEST = 1 << 17  # assumed lowest rate of a link, in bytes per second


def is_cheaper_than_slices(up: Payload, peers: int) -> bool:
    """Whether a peer sends less if it gives its whole update to each other one, than two slices of floats."""
    return up.nbytes < 2 * _FLOAT_BYTES * up.numel / peers


class FetchUpdate(Request[Update], reveals=Reveals.NOTHING, task="send its update"):
    """Asks for the update that the receiver has sent to the leader in this round."""

    round: int


class UpdateOffered(Message, reveals=Reveals.NOTHING):
    """The sender has its update of this round. So the receiver fetches it while the leader does."""

    round: int


class ExchangedMean(PlainAggregation):
    """The leader's side."""

    recipe: Recipe | None = None
    """The way to the last mean."""

    async def collect(
        self, node: Node, cohort: Cohort, request: Train, diagnosis: Diagnosis | None = None
    ) -> Collected:
        found = await super().collect(node, cohort, request, diagnosis)
        updates = tuple(Addend(each.seat, each.update_hash, each.weight) for each in found.contributions)
        self.recipe = Recipe((), updates=updates)
        return found


class UpdateExchange:
    """The role that gives this peer's update to the others, and makes the leader's mean from theirs."""

    accompanies = True  # another role ends the node

    def __init__(self, consensus: ConsensusDriver, up: Payload, learner: Learner) -> None:
        self._sent: Update | None = None
        self._coming: dict[int, tuple[int, asyncio.Task[Update | None]]] = {}  # by seat, with the round
        self._consensus = consensus
        self._up = up
        self._learner = learner

    def offer(self, update: Update) -> None:
        """Keep this peer's update for the others, and tell them of it."""
        self._sent = update
        node = self._consensus.node
        own = seat_of(node)
        # Each peer begins with the seats above its own, so that no downlink gets all updates at once.
        members = sorted(self._consensus.members(), key=lambda peer: (seat_of(peer) < own, seat_of(peer)))
        node.spawn(node.tell_all(members, UpdateOffered(update.round)))

    @UpdateOffered.handler
    def take_offer(self, offer: UpdateOffered, peer: Peer) -> None:
        if self._consensus.leads or peer.seat is None or peer not in self._consensus.members():
            return
        if (earlier := self._coming.get(peer.seat)) is not None:
            if earlier[0] == offer.round:
                return
            earlier[1].cancel()
        self._coming[peer.seat] = offer.round, peer.node.spawn(self._asked(peer, offer.round))

    @FetchUpdate.handler
    async def give(self, request: FetchUpdate, peer: Peer) -> Update:
        await self._consensus.asker(peer)
        if self._sent is None or self._sent.round != request.round:
            raise RequestOutdated("this node does not have an update of that round")
        return self._sent

    async def mean(self, node: Node, round: int, addends: Sequence[Addend]) -> Tensor | None:
        """The mean of these updates; None if one does not come, or differs from the leader's."""
        seconds = _WAIT_SECONDS + len(addends) * self._up.nbytes / _SLOWEST
        async with asyncio.TaskGroup() as group:
            fetching = [group.create_task(self._fetch(node, each.seat, round, seconds)) for each in addends]
        mean = WeightedMean(range(len(addends)))
        with suppress(P2pflError, ValueError):
            for rank, (addend, task) in enumerate(zip(addends, fetching, strict=True)):
                if (update := task.result()) is None:
                    return None
                vector = await offload(self._up.numel, self._up.vector, update.params)
                if await self._learner.digest(vector) != addend.hash:
                    return None
                await offload(self._up.numel, mean.add, rank, vector, addend.weight)
            return await offload(self._up.numel, mean.value)
        return None

    async def _fetch(self, node: Node, seat: int, round: int, seconds: float) -> Update | None:
        if seat == node.seat:
            return self._sent
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                update = await self._offered(seat, round)
                if update is None and (peer := node.at(seat)) is not None:
                    return await self._asked(peer, round)
                return update
        return None

    async def _offered(self, seat: int, round: int) -> Update | None:
        if seat not in self._coming or self._coming[seat][0] != round:
            return None
        _, coming = self._coming.pop(seat)
        return await coming

    async def _asked(self, peer: Peer, round: int) -> Update | None:
        with suppress(P2pflError):
            return await ask_across_links(peer, FetchUpdate(round))
        return None
