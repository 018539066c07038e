"""The trainings that a course asks of a site. Each waits here until the script's loop takes it as a round."""

import asyncio
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.compute.array_functions import Correction
from p2pfl.errors import LinkClosed, require
from p2pfl.learn.arrays import Floats
from p2pfl.learn.specs import TrainSpec
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.script.course_backend.pooling.reporter import ProgressReporter
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.missed_end import EndWatch
from p2pfl.script.course_backend.run.model_store import ModelStore
from p2pfl.script.course_backend.run.round_runner import RoundRunner
from p2pfl.script.course_backend.run.tasks import NodeTasks
from p2pfl.script.course_backend.site.vector import CourseVector
from p2pfl.sums.trees.layout import TreeBytes
from p2pfl.system.offload import offload

__all__ = ["OptimizerRequest", "SiteModel", "SiteUpdate", "TrainingQueue", "TrainingRequest"]


class SiteModel(NamedTuple):
    """A `GlobalModel` of a course."""

    content: TreeBytes
    rounds: int
    given: str = ""
    """See `ScriptHooks.note_given`. Only a course with personal layers needs it."""


class SiteUpdate(NamedTuple):
    """The outcome of a training, as the course gets it."""

    vector: Floats | None
    """New memory, which the course then owns. None with the weight 0."""
    weight: float = 0.0
    steps: float = 0.0


class OptimizerRequest(NamedTuple):
    """What an algorithm asks of the script's optimizer in one training."""

    correction: Correction | None
    momentum: float
    """The one that the algorithm gives to SGD; 0 if it leaves that to the script."""


@dataclass(eq=False)
class TrainingRequest:
    """One call of the course's training function."""

    start: SiteModel
    received: Floats
    """The course's own vector, of which `start` is a view. Nobody writes to it."""
    asks: OptimizerRequest
    is_open: bool = True
    """Whether the course still waits for an answer. It stops when it has one, and when it gives the round up."""
    update: SiteUpdate | None = None
    """The answer, until the course has taken it."""

    def check_scale(self, scale: float) -> None:
        """Raise ConfigError if the site may not scale its change so; see `ScriptCourse.scales_changes`."""
        correction = self.asks.correction
        is_corrected = correction is not None and bool(correction.drift or correction.proximal)
        require(
            scale == 1 or not is_corrected,
            "the algorithm of course.name corrects the gradients, and would misread changes that the sites scale by "
            "their weights; set course.weights to 'equal'",
        )


class TrainingQueue:
    """The queue between the course and the loop."""

    def __init__(
        self,
        meeting: ScriptMeeting,
        store: ModelStore,
        missed: EndWatch,
        tasks: NodeTasks,
        runner: RoundRunner,
        report: ProgressReporter,
        vector: CourseVector,
    ) -> None:
        self.wants_training = False
        self.is_withdrawn = False
        """For these two, see `ScriptHooks`. The course's next request clears both."""
        self._meeting = meeting
        self._store = store
        self._missed = missed
        self._tasks = tasks
        self._runner = runner
        self._report = report
        self._vector = vector
        self._given = ""
        self._asked: list[TrainingRequest] = []

    @property
    def due(self) -> TrainingRequest | None:
        """The next training for the script. One in a round that an early end leaves out is never due."""
        for asked in self._asked:
            if asked.is_open and not self._meeting.is_cut(asked.start.rounds):
                return asked
        return None

    def answer(self, asked: TrainingRequest, update: SiteUpdate) -> None:
        """Give the course its update, which ends the wait in `fit`. The course then masks and sends it."""
        asked.update = update
        asked.is_open = False
        self._meeting.node.notify_change()

    def reopen(self) -> None:
        """Have the course ask again for a round that has got the weight 0, unless it has done so already."""
        self.wants_training = self.due is None

    def withdraw(self, *, must_train: bool) -> None:
        """Keep the last update out of all sums. `must_train`: whether the script has yet to train its round."""
        self.is_withdrawn = True
        self.wants_training |= must_train

    def note_given(self, digest: str) -> None:
        self._given = digest

    async def site_model(self, weights: Mapping[str, Floats], rounds: int) -> SiteModel:
        """A model of the course in the layout of the script's tree. It shares the memory of `weights`."""
        given = self._given
        content = await offload(self._vector.layout.numel, self._vector.content, weights)
        return SiteModel(content, rounds, given)

    async def fit(
        self, params: Floats, spec: TrainSpec, round: int, correction: Correction | None = None
    ) -> tuple[Floats, float, dict[str, float], float]:
        """The course's training function. A training that no script makes has the weight 0."""
        await self._store.note_received(round, params)
        start = await self.site_model(self._vector.layout.views(params), round)
        asked = TrainingRequest(start, params, OptimizerRequest(correction, spec.momentum))
        # Before the training and after it, since its mean would follow at once, and be that of this site alone.
        await self._await_company()
        await self._await_script(asked)
        await self._await_company()
        update = asked.update or SiteUpdate(None)
        # The loop keeps `asked` for the whole round. It must not keep the update, which the course frees once saved.
        asked.update = None
        vector = update.vector
        if vector is None:  # The course owns the result, and the script's model shares the memory of `params`.
            vector = await offload(len(params), params.copy)
        return vector, update.weight, {}, update.steps

    async def _await_company(self) -> None:
        try:
            await self._missed.await_company()
        except LinkClosed:  # See `_await_script`.
            await asyncio.Future()

    async def _await_script(self, asked: TrainingRequest) -> None:
        """Offer a training to the loop, until the script has answered it or is known to skip it."""
        node = self._meeting.node
        self._asked.append(asked)
        self.wants_training = False
        self.is_withdrawn = False
        node.notify_change()  # This wakes `CourseLoop._model_after`, or before a round `_await_news`.
        try:
            # `answer` ends this wait. Two other writes let the training be skipped:
            # `ScriptMeeting.end_after` stores an early end, or `ProgressReporter.tell` changes the script's exit.
            await wait_while(node, lambda: asked.is_open and not self._is_skipped(asked.start.rounds), None)
        except LinkClosed:
            # The node has stopped, and `NodeTasks.stop` will cancel this task. The error must not reach the course:
            # after a failed training, gossip would commit its other rounds without any.
            await asyncio.Future()
        finally:
            asked.is_open = False
            self._asked.remove(asked)

    def _is_skipped(self, round: int) -> bool:
        """Whether the script will not make this training, although the course needs an answer to go on."""
        # A request may still come at the very end. It must get no answer, since the course has closed its files.
        if self._tasks.is_stopping or self._meeting.is_over:
            return False
        end = self._meeting.home.facts.end
        if end is None:
            # An exit may yet end the run, so the course goes on only once the adder has said that it does not.
            return self._report.has_left_alone
        if self._is_cancelled(round, end):  # The cancellation ends the wait then, so no answer is needed.
            return False
        return round >= end or self._report.told.exit is not None

    def _is_cancelled(self, round: int, end: int) -> bool:
        """Whether an early end cancels the course's round with this training; see `RoundRunner.end_after`.

        It cancels only whole rounds of the course. In a hierarchy, one of them may have several trainings.
        """
        course = self._meeting.course
        can_stop = course.has_server or self._runner.is_used
        return can_stop and round // course.trainings >= math.ceil(end / course.trainings)
