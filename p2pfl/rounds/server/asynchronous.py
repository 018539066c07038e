"""An asynchronous server: it makes new models while clients still train from older ones."""

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from torch import Tensor

from p2pfl.aggregators.ranked import Ranked
from p2pfl.bounds import bounded
from p2pfl.errors import P2pflError
from p2pfl.node.events import RoundStarted
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.seats import seat_of
from p2pfl.rounds.messages import MODEL, Train, Update
from p2pfl.rounds.requirement import Requirement, only
from p2pfl.rounds.running_statistics import SentStatistics
from p2pfl.rounds.server.client_stages import LATE
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.cohorts import Cohort
from p2pfl.rounds.server.collector import Collected, UpdateCollector, reducer_of
from p2pfl.rounds.server.server import Server
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.staleness import Discount, Staleness
from p2pfl.system.offload import offload

__all__ = ["OF_ROUNDS", "AsyncRoundEnd", "AsyncServer", "AsyncSettings"]


@dataclass(frozen=True, slots=True)
class AsyncRoundEnd:
    """When a round ends, if not when all clients have answered."""

    goal: int = 1  # the number of updates that end a round
    seconds: float = math.inf
    eager: bool = False  # whether a new client is asked as soon as one has answered


@dataclass(frozen=True, slots=True)
class AsyncSettings(FedAvgSettings):
    """The settings that all asynchronous algorithms with a server share (table [course])."""

    _lags = True

    concurrency: int = bounded(0, least=0)
    """The number of clients that train at the same time; 0: all."""
    discount: Discount = "polynomial"
    """The rule by which an update loses weight, if it began t versions of the model ago. `polynomial`: (1 +
    t)^-a. `hinge`: the full weight until t = b, then 1 / (a (t - b) + 1). `exponential`: e^(-a t). `constant`: always
    the full weight.
    """
    discount_a: float = bounded(0.5, least=0)
    """a in the formulas of `discount`."""
    discount_b: float = bounded(4.0, least=0)
    """b in the formulas of `discount`."""
    staleness_tolerance: int = bounded(20, least=0)
    """An update is dropped if it began more versions of the model ago."""

    @property
    def pace(self) -> AsyncRoundEnd:
        return AsyncRoundEnd()

    def enough(self, clients: int) -> int:
        return self.pace.goal

    @property
    def staleness(self) -> Staleness:
        return Staleness(self.discount, self.discount_a, self.discount_b)


OF_ROUNDS = (
    Requirement(
        {},
        {
            "course.fraction": only(1),
            "course.over_selection": only(0),
            "course.quorum": only(1),
            "course.grace_seconds": only(0),
        },
        "it does not wait for the clients of a round",
    ),
)
"""The requirements of all asynchronous algorithms with a server."""
_Heard = dict[int, int | None]  # by seat: the age of each answer of a round, or None if it was unusable


class ClientAnswer(NamedTuple):
    """The outcome of one request to a client."""

    peer: Peer
    seat: int
    version: int
    seconds: float  # how long it took
    outcome: Update | P2pflError | TimeoutError


class AtWork:
    """The clients that are training, each in its own task. Their answers queue up in the order of arrival."""

    def __init__(self, node: Node, clients: Clients, group: asyncio.TaskGroup) -> None:
        self._node = node
        self._clients = clients
        self._group = group
        self._tasks: dict[int, asyncio.Task[None]] = {}  # by seat, until the answer is taken
        self._peers: dict[int, Peer] = {}
        self._answers: asyncio.Queue[ClientAnswer] = asyncio.Queue()

    @property
    def seats(self) -> Iterable[int]:
        """The seats of the clients that are training."""
        return self._tasks.keys()

    def ask(self, cohort: Cohort, request: Train) -> None:
        """Ask all clients of a cohort to train."""
        for peer in cohort.peers:
            seat = seat_of(peer)
            self._peers[seat] = peer
            self._tasks[seat] = self._group.create_task(self._ask(seat, peer, request), name=f"ask seat {seat}")

    async def next(self, until: float) -> ClientAnswer | None:
        """The next answer. None if there is none before `until`, on the event loop's clock."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(None if until == math.inf else until):
                answer = await self._answers.get()
                del self._tasks[answer.seat], self._peers[answer.seat]
                return answer
        return None

    async def stop(self) -> None:
        """Cancel all requests."""
        for task in self._tasks.values():
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks.values())
        await self._clients.dismiss(self._node, self._peers.values())

    def __len__(self) -> int:
        return len(self._tasks)

    async def _ask(self, seat: int, peer: Peer, request: Train) -> None:
        clock = asyncio.get_running_loop().time
        began = clock()
        outcome = await self._outcome(peer, request)
        seconds = clock() - began
        await self._clients.dismiss(self._node, [peer])
        self._answers.put_nowait(ClientAnswer(peer, seat, request.round, seconds, outcome))

    async def _outcome(self, peer: Peer, request: Train) -> Update | P2pflError | TimeoutError:
        asking = self._node.ask_all((peer,), request, rejoin_seconds=self._clients.patience(self._node))
        try:
            async with asyncio.timeout(self._clients.rules.deadline_seconds or None), asking as replies:
                async for _, update in replies:
                    return update
        except TimeoutError:
            return TimeoutError(LATE)
        return asking.failed[peer]


class _StaleCollector(UpdateCollector):
    """Collects differences to older models. Those of running statistics become differences to the newest model."""

    def rebase(self, sent: SentStatistics, shifts: Mapping[int, Tensor]) -> None:
        """`shifts`: by version, its statistics minus those of the newest model."""
        self._sent = sent
        self._shifts = shifts

    async def _read(self, seat: int, update: Update) -> tuple[Tensor, str]:
        vector, digest = await super()._read(seat, update)
        change = vector[self._sent.place] + self._shifts[update.round]
        return await offload(len(vector), self._sent.into_vector, vector, change), digest


class AsyncServer(Server, ABC):
    """A server that makes the next version of the model while clients still train from earlier ones."""

    _settings: AsyncSettings
    _at_work: AtWork

    @cached_property
    def _statistics(self) -> SentStatistics | None:
        """The place of the running statistics in the updates, if these are differences and have any."""
        sent = SentStatistics(self._learner.model.layout, self._learner.parts)
        is_whole = self._strategy.up.sizes[MODEL] == self._learner.model.layout.numel
        return sent if sent and is_whole and self._strategy.relative else None

    async def lead(self, node: Node) -> str:
        self._versions: dict[int, Tensor] = {}  # the running statistics of the models from which clients train
        async with asyncio.TaskGroup() as group:
            self._at_work = AtWork(node, self._clients, group)
            reason = await super().lead(node)
            await self._at_work.stop()
        return reason

    @abstractmethod
    def _step(self, mean: Tensor, discount: float, share: float) -> Tensor:
        """Compute the next model from the mean of the updates.

        `discount`: the share of their weight that the updates have kept.
        `share`: their share of the weight of all clients, without the discount.
        """

    async def _collect(self, node: Node, round: int) -> Collected:
        """Collect updates until there are enough, and make the next model from them."""
        heard = _Heard()
        collected = await self._attempt(node, round, heard)
        while await self._tries_again(node, round, heard.keys(), collected):
            heard = _Heard()
            collected = await self._attempt(node, round, heard)
        if collected.mean is not None:
            share = await self._share(collected)
            step = await offload(len(self.params), self._step, collected.mean, collected.discount, share)
            if (sent := self._statistics) is not None:
                step = sent.into_model(step, self._versions[round] + collected.mean[sent.place])
            self.params = await offload(len(step), self._central.absorb, self.params, step, share, round)
        return collected

    async def _attempt(self, node: Node, round: int, heard: _Heard) -> Collected:
        self._clients.missing.clear()
        await self._clients.absences.outlast(node)
        self._clients.begin_attempt(round)
        pace, request = self._settings.pace, await self._ask(round)
        until = asyncio.get_running_loop().time() + pace.seconds
        reducer = reducer_of(self._clients, range(pace.goal), request)
        collector = self._collector(node, reducer, request)
        await self._ask_more(node, request, heard)
        node.emit(RoundStarted(round + 1, len(self._at_work)))
        while self._at_work and collector.reducer.count < pace.goal:
            answer = await self._at_work.next(until)
            if answer is not None:
                heard[answer.seat] = await self._take(node, collector, answer, round)
            elif collector.reducer.count:
                break
            else:
                until += pace.seconds
            has_abstained = answer is not None and answer.seat in self._clients.abstained
            if (pace.eager or has_abstained) and collector.reducer.count < pace.goal:
                await self._ask_more(node, request, heard)
        ages = [age for age in heard.values() if age is not None]
        return await collector.collected(**({"staleness": sum(ages) / len(ages)} if ages else {}))

    def _collector(self, node: Node, reducer: Ranked, request: Train) -> UpdateCollector:
        round, diagnosis = request.round, self._diagnosis(request)
        if self._statistics is None:
            return UpdateCollector(node, self._clients, reducer, round, diagnosis)
        newest = self._versions[round] = self._statistics.in_model.take(self.params)
        oldest = round - self._settings.staleness_tolerance
        self._versions = {version: each for version, each in self._versions.items() if version >= oldest}
        shifts = {version: each - newest for version, each in self._versions.items()}
        collector = _StaleCollector(node, self._clients, reducer, round, diagnosis)
        collector.rebase(self._statistics, shifts)
        return collector

    async def _ask_more(self, node: Node, request: Train, heard: _Heard) -> None:
        """Ask more clients, up to the allowed number, but none that has answered in this round.

        Waits while no client is linked.
        """
        self._clients.count(node)
        most = self._settings.concurrency or self._clients.total
        room = most - len(self._at_work)
        if not self._at_work and not heard:
            self._at_work.ask(await self._clients.cohort(node, request.round, many=room or None), request)
        elif room > 0:
            but = {*self._at_work.seats, *heard}
            self._at_work.ask(await self._clients.draw(node, request.round, room, len(heard), but=but), request)

    async def _take(self, node: Node, collector: UpdateCollector, answer: ClientAnswer, round: int) -> int | None:
        """Use an answer. Returns its age in versions of the model, or None if it adds nothing."""
        age, outcome = round - answer.version, answer.outcome
        try:
            if isinstance(outcome, Exception):
                raise outcome
            if age > (most := self._settings.staleness_tolerance):
                raise TimeoutError(f"it began {age} versions of the model ago; course.staleness_tolerance is {most}")
            kept = self._settings.staleness(age)
            await collector.take(answer.peer, outcome, answer.version, rank=collector.reducer.count, discount=kept)
        except (P2pflError, TimeoutError, ValueError) as error:
            self._clients.missed(node, round, answer.peer, error, answer.seconds)
            return None
        self._clients.came(node, answer.peer, outcome, answer.seconds)
        await collector.settle()
        return None if outcome.abstains else age
