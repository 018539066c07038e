"""The way in which a leader gets the mean of a cohort's updates. In the plain way, it receives each of them.

The other ways are in `seatwise.py`, `secure/masked_server.py`, `secure/shares_server.py` and `election/sliced.py`.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace

from p2pfl.errors import ComputeError, PrivacySpent, RemoteProtocolError
from p2pfl.learn.training.pulse import Pulse, TrainingBeat
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.messages import Train, Update
from p2pfl.rounds.server.clients import AT_ONCE, Clients
from p2pfl.rounds.server.cohorts import Cohort
from p2pfl.rounds.server.collector import Collected, UpdateCollector, reducer_of
from p2pfl.rounds.server.deadline import DeadlineDoubled
from p2pfl.rounds.update_similarity import Diagnosis

__all__ = ["Aggregation", "MakeAggregation", "PlainAggregation"]


class Aggregation(ABC):
    """Lets cohorts of these clients train, and combines their updates."""

    accompanies = True  # the leader's role ends the node
    fewest = 1
    """The updates without which there is no mean."""
    is_masked = False
    """Whether the leader sees only sums, so that the rule on absences applies."""
    demanded = 0
    """The fewest updates that any client has accepted in a sum, when they were last asked."""
    dead_end = ""
    """The reason why no further attempt can bring a mean, once that is known."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients

    @abstractmethod
    async def collect(
        self, node: Node, cohort: Cohort, request: Train, diagnosis: Diagnosis | None = None
    ) -> Collected:
        """Let a cohort train, and combine the updates once there are enough of them or the time is up.

        `diagnosis`: measures how similar the updates are.
        """


MakeAggregation = Callable[[Clients], Aggregation]


class PlainAggregation(Aggregation):
    """The leader receives each update, and adds it up as it arrives."""

    def _collector(
        self, node: Node, seats: Sequence[int], request: Train, diagnosis: Diagnosis | None
    ) -> UpdateCollector:
        return UpdateCollector(node, self._clients, reducer_of(self._clients, seats, request), request.round, diagnosis)

    async def collect(
        self, node: Node, cohort: Cohort, request: Train, diagnosis: Diagnosis | None = None
    ) -> Collected:
        clients, round, pulse = self._clients, request.round, Pulse()
        collector = self._collector(node, clients.ranks_in(cohort), request, diagnosis)
        sent = replace(request, params=clients.as_sent(request.params))

        async def take(peer: Peer, update: Update, seconds: float) -> None:
            collector.skip(asking.failed)
            await collector.take(peer, update, round)
            clients.came(node, peer, update, seconds)
            await collector.settle()
            if len(cohort) > AT_ONCE and pulse.is_due():
                pulse.report(TrainingBeat(round, "update", collector.reducer.count, len(cohort)))

        async def train_too() -> int:
            await self._train_too(node, sent, collector)  # the others train meanwhile
            return collector.reducer.count

        enough = min(clients.rules.enough(clients.total), len(cohort))
        asking = await clients.asking(node, cohort, sent)
        began, deadline = asyncio.get_running_loop().time(), clients.rules.deadline_seconds
        expired = await clients.gather(asking, node, round, take, enough, train_too if cohort.own else None)
        seconds = asyncio.get_running_loop().time() - began
        await clients.release(node, cohort)
        count = collector.reducer.count
        if clients.must_repeat(node, round, count, asking.failed):
            return Collected(None, 0, 0, None, must_repeat=True)
        if clients.adapt(count, enough, seconds, expired=expired):
            node.emit(DeadlineDoubled(round + 1, count, clients.rules.deadline_seconds))
            return Collected(None, 0, 0, None, must_repeat=True)
        return await collector.collected(**({"deadline_seconds": deadline} if clients.rules.adaptive else {}))

    async def _train_too(self, node: Node, request: Train, collector: UpdateCollector) -> None:
        """Train on the leader itself. If that fails, only its update is missing in this round."""
        clients, clock = self._clients, asyncio.get_running_loop().time
        assert clients.own is not None, "the server is in the cohort but does not train"
        began = clock()
        try:
            training = clients.own.update(node, clients.to_seat(clients.learner.seat, request))
            update = await clients.own_answer(node, training)
            await collector.take(None, update, request.round)
            clients.note(clients.learner.seat, update, clock() - began)
            await collector.settle()
        except (ComputeError, PrivacySpent, RemoteProtocolError, ValueError) as error:
            clients.missed_own(node, request.round, error)
