"""Turns a script's trained model into the update that the course has asked for."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from p2pfl.errors import JournalError
from p2pfl.rounds.durable import NotDurable
from p2pfl.script.backend.interface import require_same_layout
from p2pfl.script.backend.tree_calls import copy_tree
from p2pfl.script.course_backend.pooling.program import CourseProgram
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.site.optimizer_hooks import OptimizerHooks
from p2pfl.script.course_backend.site.repeats import SavedRoundStart
from p2pfl.script.course_backend.site.trainings import SiteUpdate, TrainingQueue, TrainingRequest
from p2pfl.script.course_backend.site.vector import CourseVector
from p2pfl.script.stop_checks.training import TrainingChecks
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeBytes
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.system.offload import offload

__all__ = ["SentUpdate", "TrainedRound", "UpdateSender"]

_SEED_BYTES = 32  # The noise protects a secret, so its seed is as long as a key.


class TrainedRound(NamedTuple):
    """The round whose training the script has just ended."""

    number: int
    start: TreeBytes
    """The global model with which it has begun."""
    asked: TrainingRequest | None
    """None if a restart only repeats the round; see repeats.py."""


@dataclass(slots=True)
class SentUpdate:
    """The facts that a round keeps of its update until the mean has come. None of them is as large as the model."""

    mean_weight: float
    idle: set[int]
    """For these two, see `CourseProgram.pool_weights`. Without that sum, they are this site's weight and no seat."""
    weight: float = 0
    """0 if the update adds nothing."""
    is_taken: bool = False
    """Whether the course was still waiting for the update."""
    is_withdrawn: bool = False
    """Whether it has left its sum again; see `RoundDeferral.withdraw`."""
    read: Callable[[], FlatTree[Any]] | None = None
    """Reads the script's model, if the update has a weight."""

    def copy_trained(self) -> TreeBytes:
        """Copy the script's weights. Only a lost round pays for that."""
        assert self.read is not None, "the update has a weight"
        own = self.read()
        return own.layout.joined(own.lent or own.content)


class UpdateSender:
    """Answers the trainings that wait in `TrainingQueue.fit`."""

    def __init__(
        self,
        meeting: ScriptMeeting,
        program: CourseProgram,
        trainings: TrainingQueue,
        vector: CourseVector,
        optimizer: OptimizerHooks,
        checks: TrainingChecks,
        unended: SavedRoundStart,
    ) -> None:
        self._meeting = meeting
        self._program = program
        self._trainings = trainings
        self._node = meeting.node
        self._course = meeting.course
        self._layout = vector.tree
        self._vector = vector
        self._optimizer = optimizer
        self._checks = checks
        self._unended = unended

    async def send(self, round: TrainedRound, read: Callable[[], FlatTree[Any]], weight: float) -> SentUpdate:
        """Check the trained model, and give the course its update. Raises InvalidTree, PolicyError and ConfigError."""
        self._program.admit_weight(weight)
        form, trained = await copy_tree(read, weight)
        require_same_layout(form.layout, self._layout)
        is_unchanged = partial(self._checks.is_unchanged, trained.content, round.start)
        steps = self._optimizer.end(is_unchanged, is_counted=bool(weight))
        if weight:
            await self._check(round, trained.content)
        # A repeated round sends nothing, but it needs the weights too, for the record of its mean.
        sent = await self._pool_weights(round.number, weight)
        asked = round.asked
        if asked is None or self._meeting.is_cut(round.number):
            return sent
        await self._keep_unended(round, asked)
        update = SiteUpdate(None)
        if weight and sent.mean_weight:
            update = await self._make_update(asked, trained, weight / sent.mean_weight, steps)
            sent.weight = weight
            sent.read = read
        # This comes last, since the course may give the training up during any of the waits above.
        self.hand_over(asked, update, sent)
        return sent

    def hand_over(self, asked: TrainingRequest | None, update: SiteUpdate, sent: SentUpdate) -> None:
        """Answer a training, if the course still waits for it."""
        if asked is not None and asked.is_open:
            self._trainings.answer(asked, update)
            sent.is_taken = True

    async def _keep_unended(self, round: TrainedRound, asked: TrainingRequest) -> None:
        try:
            await self._unended.keep(round.number, round.start, asked.asks)
        except JournalError as error:  # The round goes on. After a crash, the local state says that it lacks it.
            self._node.emit(NotDurable(f"the start of round {round.number + 1}", str(error), disk=error.disk))

    async def _check(self, round: TrainedRound, trained: TreeBytes) -> None:
        await offload(self._layout.numel, self._vector.check_update, trained)
        await self._checks.check_update(trained, round.start, round.number)

    async def _pool_weights(self, round: int, weight: float) -> SentUpdate:
        """The facts of an update that has not left yet. Only a course that `scales_changes` needs others' weights."""
        if not self._course.scales_changes or self._meeting.is_cut(round):
            return SentUpdate(weight, set())
        mean_weight, idle = await self._program.pool_weights(weight)
        return SentUpdate(mean_weight, idle)

    async def _make_update(self, asked: TrainingRequest, trained: TreeAddend, scale: float, steps: float) -> SiteUpdate:
        asked.check_scale(scale)
        make = partial(self._vector.update, trained.content, asked.received, scale, self._rounding_noise())
        return SiteUpdate(await offload(self._layout.numel, make), trained.weight, steps)

    def _rounding_noise(self) -> np.random.Generator | None:
        """The noise for `CourseVector.update`. Its seed is secret, so it is drawn like the secrets of the masks."""
        if not self._course.is_masked:
            return None
        seed = signer_of(self._node).draw(_SEED_BYTES)
        return np.random.default_rng(int.from_bytes(seed))
