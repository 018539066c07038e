"""The trainings that a course asks of a site. Each waits here until the script's loop takes it as a round."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.app.topologies.program import CourseProgram
from p2pfl.app.topologies.vector import CourseVector
from p2pfl.compute.array_functions import Correction
from p2pfl.errors import LinkClosed, require
from p2pfl.learn.arrays import Floats
from p2pfl.learn.specs import TrainSpec
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.offload import offload
from p2pfl.sums.trees.layout import TreeBytes

__all__ = ["AskedTraining", "SiteModel", "SiteUpdate", "Trainings"]


class SiteModel(NamedTuple):
    """A `GlobalModel` of a course."""

    content: TreeBytes
    rounds: int


class SiteUpdate(NamedTuple):
    """The outcome of a training, as the course gets it."""

    vector: Floats | None
    """New memory, which the course then owns. None with the weight 0."""
    weight: float = 0.0
    steps: float = 0.0


@dataclass(eq=False)
class AskedTraining:
    """One call of the course's training function."""

    start: SiteModel
    received: Floats
    """The course's own vector, of which `start` is a view. Nobody writes to it."""
    correction: Correction | None
    momentum: float
    """The one that the algorithm gives to SGD; 0 if it leaves that to the script."""
    is_open: bool = True
    """Whether the course still waits for an answer."""
    update: SiteUpdate | None = None
    """The answer, until the course has taken it."""

    def answer(self, update: SiteUpdate) -> None:
        """The caller then calls `notify_change`."""
        self.update = update
        self.is_open = False

    def check_scale(self, scale: float) -> None:
        """Raise ConfigError if the site may not scale its change so; see `ScriptCourse.scales_changes`."""
        is_corrected = self.correction is not None and bool(self.correction.drift or self.correction.proximal)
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
        """The next one for the script."""
        unanswered = (each for each in self._asked if each.is_open)
        return next((each for each in unanswered if not self._seat.meeting.is_cut(each.start.rounds)), None)

    async def site_model(self, weights: Mapping[str, Floats], rounds: int) -> SiteModel:
        return SiteModel(await offload(self._vector.layout.numel, self._vector.content, weights), rounds)

    async def fit(
        self, params: Floats, spec: TrainSpec, round: int, correction: Correction | None = None
    ) -> tuple[Floats, float, dict[str, float], float]:
        """The course's training function. A training that no script makes has the weight 0."""
        node = self._seat.node
        start = await self.site_model(self._vector.layout.views(params), round)
        asked = AskedTraining(start, params, correction, spec.momentum)
        self._asked.append(asked)
        node.notify_change()
        try:
            # `CourseLoop` answers. The news of an end, or the verdict on an exit, lets the training be skipped.
            await wait_while(node, lambda: asked.is_open and not self._is_skipped(round), None)
        except LinkClosed:  # after a failed training, gossip would commit its other rounds without any
            await asyncio.Future()
        finally:
            asked.is_open = False
            self._asked.remove(asked)
        update = asked.update or SiteUpdate(None)
        asked.update = None  # the loop keeps `asked` for the whole round, and the course frees a saved update
        vector = update.vector
        if vector is None:
            vector = await offload(len(params), params.copy)
        return vector, update.weight, {}, update.steps

    def _is_skipped(self, round: int) -> bool:
        """Whether the script will not make this training, although the course waits for it."""
        seat = self._seat
        if seat.is_stopping or seat.meeting.is_over:  # a request may still come, but the course has closed its files
            return False
        if (end := seat.home.facts.end) is None:
            return self._report.has_left_alone
        can_stop = seat.course.has_server or seat.steering.is_used
        if can_stop and round // seat.course.trainings >= math.ceil(end / seat.course.trainings):
            return False  # the course cancels that round
        return round >= end or self._report.told.exit is not None
