"""Measures the common model of a course among peers on this site's own data. The results stay on this host.

Only hosts do this. It runs beside the roles, so no round waits for it, and no state or message has its result.
"""

import asyncio
import logging
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, NamedTuple

from torch import Tensor

from p2pfl.compute.job import EvaluateJob, FitJob, Job
from p2pfl.consensus.events import LeaderElected
from p2pfl.data.dataset import Shard
from p2pfl.errors import P2pflError
from p2pfl.learn.evaluation.evaluate import Evaluation
from p2pfl.node.events import Event, Observer, RoundEnded
from p2pfl.node.node import Node
from p2pfl.rounds.election.peer_events import MeasuredLocally
from p2pfl.rounds.election.training_peer import TrainingPeer
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.settings import FedAvgSettings

__all__ = ["LocalMeter"]

log = logging.getLogger("p2pfl.rounds")

_MAX_ROWS = 2048  # enough for a curve; the verdict at the end uses all
_QUICK_SECONDS = 1.0  # a measurement that takes longer is followed by a rest
_REST = 9.0  # times its length, so that it takes a tenth of the time
_LAST_SECONDS = 30.0  # for the measurement after the last round


class _DueModel(NamedTuple):
    round: int  # from 1
    params: Tensor


class LocalMeter(Observer):
    """Measures after each due round. While a measurement runs, a newer model replaces one that waits.

    If the course has let this peer evaluate the round already, that result is taken instead.
    """

    def __init__(self, node: Node, peer: TrainingPeer, learner: Learner | None, settings: FedAvgSettings) -> None:
        """`learner`: None if the peers have personal models, which only the course can have evaluated."""
        self._node = node
        self._peer = peer
        self._learner = learner
        self._settings = settings
        self._due: _DueModel | None = None
        self._running: asyncio.Task[None] | None = None
        self._rests_until = -math.inf  # on the loop's clock
        self._trained_at = -math.inf  # the end of the last training
        self._of_course: dict[str, float] | None = None  # the result of the roles' last job, if it was an evaluation
        self._has_warned = False

    def note_job(self, job: Job[Any], result: object) -> None:
        """Hear of a job of the roles that has ended, with its result or its error."""
        self._of_course = None
        if isinstance(job, FitJob):
            self._trained_at = asyncio.get_running_loop().time()
        elif isinstance(job, EvaluateJob):
            self._of_course = result.figures if isinstance(result, Evaluation) else {}

    @asynccontextmanager
    async def measuring(self) -> AsyncIterator[None]:
        """Measure during the block. If it ends without an error, wait briefly for the last result."""
        self._node.observe(self)
        try:
            yield
            if self._running is not None:
                await asyncio.wait([self._running], timeout=_LAST_SECONDS)
        finally:
            if self._running is not None:
                self._running.cancel()

    def push(self, event: Event) -> None:
        """Called by the node."""
        if isinstance(event, RoundEnded) and (self._is_last(event.round) or not event.round % self._every):
            self._measure(event.round)
        if isinstance(event, (RoundEnded, LeaderElected)):
            self._of_course = None

    @property
    def _every(self) -> int:
        return self._settings.evaluate_every

    @property
    def _asks_all(self) -> bool:
        """Whether the course lets every peer evaluate, and not only the leader."""
        return self._settings.evaluate in ("clients", "both")

    def _is_last(self, round: int) -> bool:
        return round == self._settings.rounds

    def _measure(self, round: int) -> None:
        as_leader = self._settings.evaluate == "server" and self._peer.consensus.leads and self._learner is not None
        if self._of_course is not None and (as_leader or self._asks_all):
            self._tell(round, self._of_course)
            return
        is_resting = asyncio.get_running_loop().time() < self._rests_until and not self._is_last(round)
        if self._learner is None or is_resting:
            return
        self._due = _DueModel(round, self._peer.common)
        if self._running is None or self._running.done():
            self._running = asyncio.create_task(self._measure_due(self._learner))

    async def _measure_due(self, learner: Learner) -> None:
        clock = asyncio.get_running_loop().time
        while (due := self._due) is not None:
            self._due = None
            began = clock()
            self._tell(due.round, await self._figures(learner.at(due.round - 1), due))
            seconds = clock() - max(began, self._trained_at)  # it may have queued behind a training
            if seconds > _QUICK_SECONDS:
                self._rest(_REST * seconds)

    def _rest(self, seconds: float) -> None:
        self._rests_until = asyncio.get_running_loop().time() + seconds
        if self._due is not None and not self._is_last(self._due.round):
            self._due = None

    def _rows(self, learner: Learner) -> Shard | None:
        """The rows on which the course would let this peer evaluate, or else any that it has."""
        if learner.model.is_external:
            return learner.shard  # it only stands for the site's own
        own = learner.own_test or learner.validation or learner.shard
        rows = (own or learner.test) if self._asks_all else (learner.test or own)
        if not rows:
            return None
        return replace(rows, indices=rows.indices[:: math.ceil(len(rows) / _MAX_ROWS)])

    async def _figures(self, learner: Learner, due: _DueModel) -> dict[str, float]:
        if (rows := self._rows(learner)) is None:
            return {}
        try:
            return (await learner.evaluate(due.params, rows, own=False)).figures
        except P2pflError as error:
            level = logging.DEBUG if self._has_warned else logging.WARNING
            log.log(level, "the model of round %d was not measured here, and training goes on: %s", due.round, error)
            self._has_warned = True
            return {}

    def _tell(self, round: int, figures: dict[str, float]) -> None:
        if figures:
            self._node.emit(MeasuredLocally(round, figures))
