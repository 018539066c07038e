"""The weights with which a script enters its loop. The hub takes one site's, which compares them first."""

import asyncio
import itertools
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace

import numpy as np

from p2pfl.course.hosting.joining.first_model import ModelLayout, stored_layout
from p2pfl.course.runs.run_folder import read_mark
from p2pfl.course.runs.script_folders import COURSE_RUN
from p2pfl.errors import ConfigError
from p2pfl.formats.loop_terms import statistics_as_begun
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.learn.first_model import FirstModel
from p2pfl.modules.paths import normalisation_layers
from p2pfl.peer_protocol.calls.results import LoopTerms
from p2pfl.privacy.policy import Policy
from p2pfl.script.backend.first_comparison import FirstComparison, ViaHub
from p2pfl.script.backend.first_weights import Findings, FirstTensors
from p2pfl.script.backend.models import SharedModel
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.record import RunHome
from p2pfl.script.course_backend.run.tasks import NodeTasks
from p2pfl.script.course_backend.site.trainings import SiteModel
from p2pfl.script.course_backend.site.vector import CourseVector
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.vectors import Vector
from p2pfl.system.offload import offload

__all__ = ["InitialWeights", "begun_names", "begun_terms"]

_POLLS = 30  # of a second each, after which any one other site will do for a comparison


def begun_names(home: RunHome) -> list[str] | None:
    """The names of the tensors in the course's model, if this site has stored that."""
    stored = _stored(home)
    return None if stored is None else [name for name, _, _ in stored.layout]


def begun_terms(home: RunHome, layout: TreeLayout, terms: LoopTerms) -> LoopTerms:
    """A script's terms, with the running statistics of the course's model if this site has stored that."""
    stored = _stored(home)
    if stored is None:
        return terms
    names = [leaf.name for leaf in layout.leaves]
    begun = {name for name, _, _ in stored.layout[stored.trainable :]}
    return replace(terms, statistics=statistics_as_begun(terms.statistics, names, begun))


def _stored(home: RunHome) -> ModelLayout | None:
    folder = home.path / COURSE_RUN
    mark = read_mark(folder)
    return None if mark is None else stored_layout(Journal(Folder(folder), mark.run))


class InitialWeights:
    """Holds this script's first weights until the course has given it a model."""

    def __init__(
        self,
        meeting: ScriptMeeting,
        comparison: FirstComparison,
        tasks: NodeTasks,
        policy: Policy,
        model: SharedModel,
        vector: CourseVector,
        own: FirstTensors,
    ) -> None:
        self.may_leave = not meeting.course.is_masked  # A hub may ask any site, and only one compares.
        """See `ScriptHooks.may_give_first`."""
        self._meeting = meeting
        self._comparison = comparison
        self._tasks = tasks
        self._policy = policy
        self._node = meeting.node
        self._course = meeting.course
        self._model = model
        self._vector = vector
        self._own: FirstTensors | None = own
        self._withheld: frozenset[int] = frozenset()  # the buffers that are offered as in a new layer
        self._fresh: dict[int, Vector] = {}  # the bytes of the parameters that are offered with a fresh draw
        self._is_new = begun_names(meeting.home) is None
        self._was_planned = meeting.home.facts.rounds is not None
        self._comparison.has_begun = not self._is_new
        self._comparison.own = own

    async def compare(self) -> None:
        """Check the weights if the course will begin with them. Call it once the other sites have theirs.

        Raises PolicyError.
        """
        own = self._own
        first = next((each for each in self._course.sites if each not in self._node.dismissed.values()), None)
        if own is None or self._meeting.seat != first or len(self._course.sites) == 1 or not self._is_new:
            return
        numbers = set(own.filled(own.buffers))
        if self._course.is_masked:
            numbers |= {*own.parameters, *own.buffers} - own.running
        if not (numbers or own.matrices):
            self.may_leave = True
            return
        found = await self._ask(numbers)
        if found.has_begun:  # No hub will ask for them then. If that is a lie, it gets none of this site's buffers.
            self._withheld = found.unequal.intersection(own.buffers)
            return
        self._fresh = await own.replacements(found, self._node)
        buffers = found.unequal.intersection(own.buffers) - own.running
        own.check_buffers(buffers)
        if self._policy.hiding_rules:
            own.refuse_unmasked(buffers, self._policy.hiding_rules[0])
        # They show any batch before the loop, and the training estimates them again. With the word, they may leave.
        if not own.gate.accepts("data_buffers"):
            self._withheld = found.unequal & own.running
        self.may_leave = True

    async def _ask(self, numbers: Collection[int]) -> Findings:
        """Ask again if the hub was lost or silent, since a tensor without an answer counts as unequal."""
        hub = self._meeting.hub if self._meeting.seat else None
        relay = None if hub is None else ViaHub(hub, len(self._course.sites) - 1)
        if self._was_planned:
            await self._await_others(relay)
        while hub is not None:
            await self._tasks.until(lambda: self._meeting.is_here(hub))  # `ScriptMeeting.news` ends this wait.
            link = hub.active
            with suppress(TimeoutError):
                found = await self._comparison.compare(numbers, relay)
                if hub.active is link:
                    return found
        return await self._comparison.compare(numbers)

    async def _await_others(self, relay: ViaHub | None) -> None:
        """A script that restarts, as after a stop, has not waited for them yet. Only the hub gets their reports."""
        needed = self._course.min_sites - 1
        with self._node.waiting("other sites to reach group.rounds"):
            for poll in itertools.count():
                if await self._comparison.count_ready(relay) >= (needed if poll < _POLLS else min(needed, 1)):
                    return
                await self._tasks.result_of(asyncio.sleep(1))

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
        first = self._vector.first(own.with_leaves(self._fresh), normalising)
        arrays = self._vector.layout.views(first.params)
        for name in arrays.keys() & {own.layout.leaves[number].name for number in self._withheld}:
            np.copyto(arrays[name], "var" in name.removesuffix(".value").rpartition(".")[2])
        return first

    async def replace_by(self, received: SiteModel) -> None:
        """Free the weights, and judge those that replace them."""
        own = self._own
        self._own = None  # The course has begun, so nobody asks for them any more.
        self._comparison.own = None
        self._fresh = {}
        self._comparison.has_begun = True
        # A compressed model differs anyway, and a restarted site has been told.
        if own is None or not self._course.config().compress.plain or (received.rounds and not self._is_new):
            return
        note = await offload(own.layout.numel, own.check_replaced, received.content, received.rounds)
        if note is not None:
            self._node.emit(note)
