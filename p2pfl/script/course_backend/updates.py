"""Turns a script's trained model into the update that the course has asked for, and finds the record of its mean."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from p2pfl.errors import JournalError
from p2pfl.rounds.durable import NotDurable
from p2pfl.script.backend.interface import require_same_layout
from p2pfl.script.backend.tree_calls import copy_tree
from p2pfl.script.course_backend.means import MeanRecord
from p2pfl.script.course_backend.optimizer_hooks import OptimizerHooks
from p2pfl.script.course_backend.program import CourseProgram
from p2pfl.script.course_backend.repeats import UnendedRound
from p2pfl.script.course_backend.trainings import AskedTraining, SiteUpdate
from p2pfl.script.course_backend.vector import CourseVector
from p2pfl.script.stop_checks.training import TrainingChecks
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.system.offload import offload

__all__ = ["SentUpdate", "TrainedRound", "UpdateSender"]

_SEED_BYTES = 32  # The noise protects a secret, so its seed is as long as a key.


class TrainedRound(NamedTuple):
    """The round whose training the script has just ended."""

    number: int
    start: TreeBytes
    """The global model with which it has begun."""
    asked: AskedTraining | None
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
    """Whether the course has still waited for the update."""
    is_withdrawn: bool = False
    """Whether it has left its sum again; see `OwnDeferral.withdraw`."""
    read: Callable[[], FlatTree[Any]] | None = None
    """Reads the script's model, if the update has a weight."""

    def copy_trained(self) -> TreeBytes:
        """Copy the script's weights. Only a lost round pays for that."""
        assert self.read is not None, "the update has a weight"
        own = self.read()
        return own.layout.joined(own.lent or own.content)


class UpdateSender:
    """Answers the trainings that wait in `Trainings.fit`."""

    def __init__(
        self,
        program: CourseProgram,
        layout: TreeLayout,
        vector: CourseVector,
        hooks: OptimizerHooks,
        checks: TrainingChecks,
        unended: UnendedRound,
    ) -> None:
        self._program = program
        self._seat = program.seat
        self._course = program.seat.course
        self._layout = layout
        self._vector = vector
        self._hooks = hooks
        self._checks = checks
        self._unended = unended

    # -- the update --------------------------------------------------------------------------------------------------

    async def send(self, round: TrainedRound, read: Callable[[], FlatTree[Any]], weight: float) -> SentUpdate:
        """Check the trained model, and give the course its update. Raises InvalidTree, PolicyError and ConfigError."""
        self._program.admit_weight(weight)
        form, trained = await copy_tree(read, weight)
        require_same_layout(form.layout, self._layout)
        is_unchanged = partial(self._checks.is_unchanged, trained.content, round.start)
        steps = self._hooks.end(is_unchanged, is_counted=bool(weight))
        if weight:
            await self._check(round, trained.content)
        # A repeated round sends nothing, but it needs the weights too, for the record of its mean.
        sent = await self._pool_weights(round.number, weight)
        asked = round.asked
        if asked is None or self._seat.meeting.is_cut(round.number):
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

    def hand_over(self, asked: AskedTraining | None, update: SiteUpdate, sent: SentUpdate) -> None:
        """Answer a training, if the course still waits for it."""
        if asked is not None and asked.is_open:
            asked.answer(update)
            self._seat.node.notify_change()
            sent.is_taken = True

    async def _keep_unended(self, round: TrainedRound, asked: AskedTraining) -> None:
        try:
            await self._unended.keep(round.number, round.start, asked.asks)
        except JournalError as error:  # The round goes on. After a crash, the local state says that it lacks it.
            self._seat.node.emit(NotDurable(f"the start of round {round.number + 1}", str(error), disk=error.disk))

    async def _check(self, round: TrainedRound, trained: TreeBytes) -> None:
        await offload(self._layout.numel, self._vector.check_update, trained)
        await self._checks.check_update(trained, round.start, round.number)

    async def _pool_weights(self, round: int, weight: float) -> SentUpdate:
        """The facts of an update that has not left yet. Only a course that `scales_changes` needs others' weights."""
        if not self._course.scales_changes or self._seat.meeting.is_cut(round):
            return SentUpdate(weight, set())
        mean_weight, idle = await self._program.pool_weights(weight)
        return SentUpdate(mean_weight, idle)

    async def _make_update(self, asked: AskedTraining, trained: TreeAddend, scale: float, steps: float) -> SiteUpdate:
        asked.check_scale(scale)
        make = partial(self._vector.update, trained.content, asked.received, scale, self._rounding_noise())
        return SiteUpdate(await offload(self._layout.numel, make), trained.weight, steps)

    def _rounding_noise(self) -> np.random.Generator | None:
        """The noise for `CourseVector.update`. Its seed is secret, so it is drawn like the secrets of the masks."""
        if not self._course.is_masked:
            return None
        seed = signer_of(self._seat.node).draw(_SEED_BYTES)
        return np.random.default_rng(int.from_bytes(seed))

    # -- the record of its mean --------------------------------------------------------------------------------------

    async def fetch_record(self, round: int, sent: SentUpdate) -> MeanRecord:
        """The record of a round's mean, which is also put into the history. It is empty if the course keeps none."""
        seat = self._seat
        if self._course.is_asynchronous:  # An update counts in some later mean, which has not been made yet.
            return MeanRecord()
        # A server that has finished the run is no longer in it, and answers from its folder.
        record = await seat.result_of(seat.means.fetch(round), unless=lambda: seat.missed.has_server_finished)
        if record is None:
            record = await seat.result_of(seat.missed.fetch_record(round))
        assert record is not None, "only an error ends that wait"
        if self._course.scales_changes:
            record = self._with_pooled_weights(record, sent)
        if not record.seats:
            return record
        if not seat.results.had_mean(round):  # A round that a restart repeats may be in the history already.
            misses = dict(record.tally.misses).get(seat.meeting.seat, 0) if record.tally else 0
            seat.results.note_mean(round, record.seats, seat.means.absent_from(round, record.seats), misses)
            seat.results.curves.missing["lost"] += max(0, record.lost)
        return record

    def _with_pooled_weights(self, record: MeanRecord, sent: SentUpdate) -> MeanRecord:
        """Correct the record of a course that has mixed all sites equally, and so knows nothing of their weights."""
        if not self._course.is_masked:  # Masked neighbours say themselves whether they have added a training.
            record = record.without(sent.idle)
        return replace(record, weight=sent.mean_weight * record.members)
