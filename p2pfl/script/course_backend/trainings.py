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
from p2pfl.script.course_backend.program import CourseProgram
from p2pfl.script.course_backend.vector import CourseVector
from p2pfl.sums.trees.layout import TreeBytes
from p2pfl.system.offload import offload

__all__ = ["AskedTraining", "OptimizerAsks", "SiteModel", "SiteUpdate", "Trainings"]


class SiteModel(NamedTuple):
    """A `GlobalModel` of a course."""

    content: TreeBytes
    rounds: int
    given: str = ""
    """See `Steering.given_model`. Only a course with personal layers needs it."""


class SiteUpdate(NamedTuple):
    """The outcome of a training, as the course gets it."""

    vector: Floats | None
    """New memory, which the course then owns. None with the weight 0."""
    weight: float = 0.0
    steps: float = 0.0


class OptimizerAsks(NamedTuple):
    """What an algorithm asks of the script's optimizer in one training."""

    correction: Correction | None
    momentum: float
    """The one that the algorithm gives to SGD; 0 if it leaves that to the script."""


@dataclass(eq=False)
class AskedTraining:
    """One call of the course's training function."""

    start: SiteModel
    received: Floats
    """The course's own vector, of which `start` is a view. Nobody writes to it."""
    asks: OptimizerAsks
    is_open: bool = True
    """Whether the course still waits for an answer. It stops when it has one, and when it gives the round up."""
    update: SiteUpdate | None = None
    """The answer, until the course has taken it."""

    def answer(self, update: SiteUpdate) -> None:
        """Give the course its update. The caller must then call `notify_change`, which wakes `Trainings.fit`."""
        self.update = update
        self.is_open = False

    def check_scale(self, scale: float) -> None:
        """Raise ConfigError if the site may not scale its change so; see `ScriptCourse.scales_changes`."""
        correction = self.asks.correction
        is_corrected = correction is not None and bool(correction.drift or correction.proximal)
        require(
            scale == 1 or not is_corrected,
            "the algorithm of course.name corrects the gradients, and would misread changes that the sites scale by "
            "their weights; set course.weights to 'equal'",
        )


class Trainings:
    """The queue between the course and the loop."""

    def __init__(self, program: CourseProgram, vector: CourseVector) -> None:
        self._seat = program.seat
        self._report = program.report
        self._vector = vector
        self._asked: list[AskedTraining] = []

    @property
    def due(self) -> AskedTraining | None:
        """The next training for the script. One in a round that an early end leaves out is never due."""
        for asked in self._asked:
            if asked.is_open and not self._seat.meeting.is_cut(asked.start.rounds):
                return asked
        return None

    async def site_model(self, weights: Mapping[str, Floats], rounds: int) -> SiteModel:
        """A model of the course in the layout of the script's tree. It shares the memory of `weights`."""
        given = self._seat.steering.given_model
        content = await offload(self._vector.layout.numel, self._vector.content, weights)
        return SiteModel(content, rounds, given)

    async def fit(
        self, params: Floats, spec: TrainSpec, round: int, correction: Correction | None = None
    ) -> tuple[Floats, float, dict[str, float], float]:
        """The course's training function. A training that no script makes has the weight 0."""
        await self._seat.desk.note_received(round, params)
        start = await self.site_model(self._vector.layout.views(params), round)
        asked = AskedTraining(start, params, OptimizerAsks(correction, spec.momentum))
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
            await self._seat.await_company()
        except LinkClosed:  # See `_await_script`.
            await asyncio.Future()

    async def _await_script(self, asked: AskedTraining) -> None:
        """Offer a training to the loop, until the script has answered it or is known to skip it."""
        node = self._seat.node
        self._asked.append(asked)
        self._seat.steering.wants_training = False
        self._seat.steering.is_withdrawn = False
        node.notify_change()  # This wakes `CourseLoop._await_news`.
        try:
            # `UpdateSender.send` ends this wait with the answer. Two other writes let the training be skipped:
            # `ScriptMeeting.end_after` stores an early end, or `OwnReport.tell` changes the script's exit.
            await wait_while(node, lambda: asked.is_open and not self._is_skipped(asked.start.rounds), None)
        except LinkClosed:
            # The node has stopped, and `ScriptSeat._stop` will cancel this task. The error must not reach the course:
            # after a failed training, gossip would commit its other rounds without any.
            await asyncio.Future()
        finally:
            asked.is_open = False
            self._asked.remove(asked)

    def _is_skipped(self, round: int) -> bool:
        """Whether the script will not make this training, although the course needs an answer to go on."""
        seat = self._seat
        # A request may still come at the very end. It must get no answer, since the course has closed its files.
        if seat.is_stopping or seat.meeting.is_over:
            return False
        end = seat.home.facts.end
        if end is None:
            # An exit may yet end the run, so the course goes on only once the adder has said that it does not.
            return self._report.has_left_alone
        if self._is_cancelled(round, end):  # The cancellation ends the wait then, so no answer is needed.
            return False
        return round >= end or self._report.told.exit is not None

    def _is_cancelled(self, round: int, end: int) -> bool:
        """Whether an early end cancels the course's round with this training; see `ScriptSeat._steer`.

        It cancels only whole rounds of the course. In a hierarchy, one of them may have several trainings.
        """
        course = self._seat.course
        can_stop = course.has_server or self._seat.steering.is_used
        return can_stop and round // course.trainings >= math.ceil(end / course.trainings)
