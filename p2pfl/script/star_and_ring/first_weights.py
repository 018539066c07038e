"""The weights with which a script enters its loop. The hub takes one site's, which compares them first."""

from __future__ import annotations

import asyncio
import itertools

import numpy as np

from p2pfl.course.hosting.joining.first_model import stored_layout
from p2pfl.course.runs.run_folder import read_mark
from p2pfl.course.runs.script_folders import COURSE_RUN
from p2pfl.errors import ConfigError
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.learn.first_model import FirstModel
from p2pfl.modules.paths import normalisation_layers
from p2pfl.node.peer import Peer
from p2pfl.script.backend.first_comparison import Findings
from p2pfl.script.backend.first_weights import FirstTensors
from p2pfl.script.backend.models import SharedModel
from p2pfl.script.star_and_ring.seat import ScriptSeat
from p2pfl.script.star_and_ring.trainings import SiteModel
from p2pfl.script.star_and_ring.vector import CourseVector
from p2pfl.system.offload import offload

__all__ = ["OwnFirstWeights", "begun_names"]

_POLLS = 30  # of a second each, after which any one other site will do for a comparison


def begun_names(seat: ScriptSeat) -> list[str] | None:
    """The names of the tensors in the course's model, if this site has stored that."""
    folder = seat.home.path / COURSE_RUN
    mark = read_mark(folder)
    stored = None if mark is None else stored_layout(Journal(Folder(folder), mark.run))
    return None if stored is None else [name for name, _, _ in stored.layout]


class OwnFirstWeights:
    """Holds this script's first weights until the course has given it a model."""

    def __init__(self, seat: ScriptSeat, model: SharedModel, vector: CourseVector, own: FirstTensors) -> None:
        self._seat = seat
        self._course = seat.course
        self._model = model
        self._vector = vector
        self._own: FirstTensors | None = own
        self._withheld: set[int] = set()  # the buffers that are offered as in a new layer
        self._is_new = begun_names(seat) is None
        self._was_planned = seat.home.facts.rounds is not None
        seat.comparison.has_begun = not self._is_new
        seat.comparison.own = own

    async def compare(self) -> None:
        """Check the weights if the course will begin with them. Call it once the other sites have theirs.

        Raises PolicyError.
        """
        own = self._own
        seat = self._seat
        first, *others = self._course.sites
        if own is None or seat.meeting.seat != first or not others or not self._is_new:
            return
        filled = own.filled(own.buffers)
        if not (filled or own.marks):
            return
        found = await self._ask(filled)
        if found.has_begun:  # No hub will ask for them then. If that is a lie, it gets none of this site's buffers.
            self._withheld = found.unequal
            return
        own.check_parameters(found.marks)
        own.check_buffers(found.unequal)
        if seat.policy.options.hiding_rules:
            own.refuse_unmasked(found.unequal - own.running, seat.policy.options.hiding_rules[0])
        # They show any batch before the loop, and the training estimates them again. With the word, they may leave.
        if not own.gate.accepts("data_buffers"):
            self._withheld = found.unequal & own.running

    async def _ask(self, buffers: list[int]) -> Findings:
        """Ask again if the hub was lost meanwhile, since a buffer without an answer counts as unequal."""
        seat = self._seat
        hub = seat.meeting.hub if seat.meeting.seat else None
        if self._was_planned:
            await self._await_others(hub)
        while hub is not None:
            await seat.until(lambda: seat.meeting.is_here(hub))  # `ScriptMeeting.news` ends this wait.
            link = hub.active
            found = await seat.comparison.compare(buffers, hub)
            if hub.active is link:
                return found
        return await seat.comparison.compare(buffers)

    async def _await_others(self, hub: Peer | None) -> None:
        """A script that restarts, as after a stop, has not waited for them yet. Only the hub gets their reports."""
        needed = self._seat.attendance.first_sites - 1
        with self._seat.node.waiting("other sites to reach group.rounds"):
            for poll in itertools.count():
                if await self._seat.comparison.count_ready(hub) >= (needed if poll < _POLLS else min(needed, 1)):
                    return
                await self._seat.result_of(asyncio.sleep(1))

    def offer(self) -> FirstModel:
        """The weights as the first model of a course. The course calls this, also from other threads.

        Raises ConfigError after `replace_by`. The script has only trained weights then, which must not leave this way.
        """
        own = self._own
        if own is None:
            raise ConfigError("the hub asks for the first weights of your model, but it has trained; start it again")
        normalising: tuple[str, ...] = ()
        if self._course.shape.entry.finds_layers:
            normalising = normalisation_layers(self._model.module)
        first = self._vector.first(own.content, normalising)
        arrays = self._vector.layout.views(first.params)
        for name in arrays.keys() & {own.layout.leaves[number].name for number in self._withheld}:
            np.copyto(arrays[name], "var" in name.rpartition(".")[2])
        return first

    async def replace_by(self, received: SiteModel) -> None:
        """Free the weights, and judge those that replace them."""
        own = self._own
        self._own = self._seat.comparison.own = None  # The course has begun, so nobody asks for them any more.
        self._seat.comparison.has_begun = True
        # A compressed model differs anyway, and a restarted site has been told.
        if own is None or not self._course.config().compress.plain or (received.rounds and not self._is_new):
            return
        note = await offload(own.layout.numel, own.check_replaced, received.content, received.rounds)
        if note is not None:
            self._seat.node.emit(note)
