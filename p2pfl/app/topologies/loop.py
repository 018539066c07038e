"""The `LoopBackend` of a course. The course asks for trainings, and the script's loop takes them as its rounds."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from safetensors.numpy import load_file

from p2pfl.app.client.weight_checks import WeightChecks
from p2pfl.app.course.own_code import refuse_own_code
from p2pfl.app.host.joining.driver import OwnCode
from p2pfl.app.runs.script_folders import COURSE_RUN
from p2pfl.app.topologies.messages import MeanReturned, ScriptPlace, ScriptStage
from p2pfl.app.topologies.program import CourseProgram
from p2pfl.app.topologies.vector import CourseVector
from p2pfl.compute.array_functions import Correction
from p2pfl.errors import LinkClosed, require
from p2pfl.group.calls.results import LoopTerms
from p2pfl.group.local.state import LoopPlace
from p2pfl.group.loop.backend import GlobalModel, RoundMean, require_same_layout
from p2pfl.group.loop.models import SharedModel
from p2pfl.group.loop.program import LastResult, copy_tree
from p2pfl.group.loop.settings import LoopSettings
from p2pfl.learn.arrays import Floats
from p2pfl.learn.training.corrected import MeasuredSteps
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.offload import offload
from p2pfl.rounds.messages import MODEL
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import TensorSpec

__all__ = ["CourseLoop"]

_UNENDED = "unended-round"
_ROUND_BYTES = 8
_BEYOND_CALLS = 1 << 32


class _SiteModel(NamedTuple):
    content: Vector
    rounds: int


class _AskedTraining(NamedTuple):
    start: _SiteModel
    weights: dict[str, Floats]  # the course reads the update from these arrays
    correction: Correction | None
    answer: asyncio.Future[tuple[int, float]]  # the examples and the steps; cancelled if the course goes on


class CourseLoop:
    """The only loop of a script in a course."""

    def __init__(self, program: CourseProgram, settings: LoopSettings) -> None:
        self.node = program.seat.node
        self.noise = program.noise
        self.form: FlatTree[Any]
        self.common: _SiteModel  # once it is open, like the next three
        self._model: SharedModel
        self._vector: CourseVector
        self._checks: WeightChecks
        self._program = program
        self._seat = program.seat
        self._course = program.seat.course
        self._home = program.seat.home
        self._settings = settings
        self._has_only_masks = self._course.is_masked and self._course.shape.noise.plain
        self._asked: list[_AskedTraining] = []
        self._training: _AskedTraining | None = None  # the one that the script has got
        self._steps: MeasuredSteps | None = None
        self._reached = 0  # the rounds that the script has begun, if it gets each; a course may end by itself
        self._final: _SiteModel | None = None
        self._has_averaged = False  # in the script's present round
        self._has_finished = False  # by a call of this script

    @property
    def place(self) -> LoopPlace:
        return LoopPlace(str(self._home.path), int(ScriptStage.LOOP), self._home.facts.run, not self._course.is_in_step)

    @property
    def _end(self) -> int:
        end = self._home.facts.end
        return self._settings.count if end is None else min(end, self._settings.count)

    # -- the start ---------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def opening(self, model: SharedModel) -> AsyncIterator[None]:
        refuse_own_code(self._course.config(), hooks=model.module is not None)
        self._model = model
        with self._program.turn():
            yield

    async def open(self, form: FlatTree[Any], addend: TreeAddend, terms: LoopTerms) -> None:
        own = self._course.rounds_for(self._settings.count)
        self.form = form
        self.common = first = _SiteModel(form.layout.joined(addend.content), 0)
        self._vector = vector = await offload(form.layout.numel, CourseVector, form.layout, first.content, terms)
        self._checks = WeightChecks(vector)
        self._program.tell(place=ScriptPlace(ScriptStage.LOOP), rounds=own)
        rounds = await self._seat.planned()
        cure = "keep that, or give all sites another name in run="
        require(rounds == own, f"this script's loop has {own} rounds, but its run has begun with {rounds}; {cure}")
        self.node.agree((TensorSpec(MODEL, "f32", (vector.layout.numel,)),))
        code = OwnCode(
            fit=self._fit,
            score=None,
            check=vector.check,
            entered=lambda *_: None,
            first=partial(vector.first, first.content),
            hooks=self._model.module is not None,
        )
        self._seat.start(partial(self._seat.run_course, code))
        if self._course.ignores_weights and not self._course.scales_changes:
            self._program.warn(
                "this course cannot weight its sites, so it ignores the weight in round.average. To accept that, set "
                "course.weights to 'equal'"
            )

    async def _fit(
        self, weights: dict[str, Floats], round: int, correction: Correction | None = None
    ) -> tuple[dict[str, Floats], int, dict[str, float], float]:
        """The course's training function."""
        start = await self._site_model(weights, round)
        self._checks.check_given(weights, round)
        asked = _AskedTraining(start, weights, correction, asyncio.get_running_loop().create_future())
        self._asked.append(asked)
        self.node.notify_change()
        try:
            await wait_while(self.node, lambda: not (asked.answer.done() or self._is_skipped(asked)), None)
            examples, steps = asked.answer.result() if asked.answer.done() else (1, 0)
        except LinkClosed:  # after a failed training, gossip would commit its other rounds without any
            await asyncio.Future()
        finally:
            asked.answer.cancel()
            self._asked = [each for each in self._asked if each is not asked]
        return weights, examples, {}, steps

    def _is_skipped(self, asked: _AskedTraining) -> bool:
        """Whether no script makes this training, although the course needs it to reach its end."""
        if self._home.facts.end is None:
            return False
        round = asked.start.rounds
        can_stop = self._course.has_server or self._seat.steering.is_used
        if can_stop and round // self._course.trainings >= math.ceil(self._end / self._course.trainings):
            return False
        return round >= self._end or self._program.left_after is not None

    async def _site_model(self, weights: Mapping[str, Floats], rounds: int) -> _SiteModel:
        return _SiteModel(await offload(self.form.layout.numel, self._vector.content, weights), rounds)

    # -- rounds ------------------------------------------------------------------------------------------------------

    @property
    def _due(self) -> _AskedTraining | None:
        return next((each for each in self._asked if not (each.answer.done() or self._is_cut(each.start))), None)

    def _is_cut(self, start: _SiteModel) -> bool:
        """Whether an early end leaves out the round that starts from this model."""
        return self._home.facts.end is not None and start.rounds >= self._end

    async def _next_model(self) -> _SiteModel:
        """That of the next training, or the final one."""
        self._program.tell(awaits_model=True)
        try:
            with self.node.waiting("the server's next model") if self._course.has_server else nullcontext():
                await self._seat.until(lambda: self._due or self._seat.meeting.is_over)
        finally:
            self._program.tell(awaits_model=False)
        return await self._final_model() if (due := self._due) is None else due.start

    async def _final_model(self) -> _SiteModel:
        if self._final is None:
            weights = await asyncio.to_thread(load_file, self._home.path / COURSE_RUN / "model.safetensors")
            self._final = await self._site_model(weights, min(self._end, self._reached or self._end))
            self._checks.check_variances(weights)
            shape = self._course.shape
            if not (self._course.has_server or shape.settings.finish == "agree" or shape.ends_with_own_models):
                is_masked = self._course.is_masked
                cause = "agreeing on one would show what the masks hide" if is_masked else "course.finish is 'own'"
                self._program.warn(f"each site ends with a model of its own, close to the others, since {cause}")
        return self._final

    async def round_after(self, last: int | None) -> int | None:
        if last is not None:
            self._end_round()
            self._leave_round(max(last, self._program.place.round) if self._has_averaged else last)
        self.common = await self._next_model()
        self._training = self._due
        self._has_averaged = False
        if last is None and (unended := self._unended()) is not None:
            self.common = unended
            self._training = None
        elif self._training is None:
            return None
        self._program.move_to(ScriptPlace(ScriptStage.LOOP, self.common.rounds))
        self._program.names.begin_round()
        if self._course.is_in_step and self._training is not None:
            self._reached = max(self._reached, self.common.rounds + 1)
        return self.common.rounds

    def _unended(self) -> _SiteModel | None:
        """The start of a round that the course has from this site, but the saved local state has not.

        The script then makes it again, for the sake of that state, and nothing is sent.
        """
        kept = self._home.disk.read(_UNENDED) or b""
        rounds = int.from_bytes(kept[:_ROUND_BYTES])
        if len(kept) != _ROUND_BYTES + self.form.layout.nbytes or rounds >= self.common.rounds:
            return None
        return _SiteModel(np.frombuffer(kept, np.uint8, offset=_ROUND_BYTES).copy(), rounds)

    def _end_round(self) -> None:
        if self._has_averaged:
            (self._home.path / _UNENDED).unlink(missing_ok=True)

    def _leave_round(self, round: int) -> None:
        """Let no call of this round wait for this site, whose next round may be far off."""
        if not self._course.is_in_step:
            self._program.move_to(ScriptPlace(ScriptStage.LOOP, round, True, _BEYOND_CALLS))

    def note_loaded(self, model: GlobalModel) -> None:
        """A course keeps no record of it."""

    def note_training(self, *, is_first: bool) -> None:
        self._unhook()
        if self._training is not None and self._training.correction is not None:
            self._steps = MeasuredSteps(self._model.tree, *self._training.correction)

    def _unhook(self) -> None:
        if self._steps is not None:
            self._steps.remove()
        self._steps = None

    def averaging(self) -> AbstractContextManager[None]:
        return self._program.turn()

    async def round_mean(self, read: Callable[[], FlatTree[Any]], weight: float) -> RoundMean:
        seat, round = self._seat, self.common.rounds
        is_sent = await self._send(read, weight)
        self.common = await self._model_after(round, is_sent=is_sent)
        self._has_averaged = True
        self._program.move_to(ScriptPlace(ScriptStage.LOOP, self.common.rounds - 1, True))
        seats: tuple[int, ...] = ()
        ids: tuple[str, ...] = ()
        if seat.mean is not None and seat.mean.round == round:
            seats, ids = seat.mean.seats, seat.mean.ids
            if self._has_only_masks:
                self._program.disclosures.note_sites(self.node, MODEL, ids)
        elif is_sent and (self.common.rounds > round or self._course.is_asynchronous):
            seats, ids = (seat.meeting.seat,), (self.node.id,)  # nobody tells it more
        if seats:
            seat.results.note_mean(round, seats)
        elif self._training is None:  # a restart repeats this round, and sends nothing
            ids = seat.ids_at(seat.results.seats_in_mean(round))
        is_counted = bool(weight) and seat.meeting.seat in seats
        self._program.last = LastResult(self.form, self.common.content, ids, is_counted)
        return RoundMean(self.common, is_counted)

    async def _send(self, read: Callable[[], FlatTree[Any]], weight: float) -> bool:
        """Returns whether the course has still waited for this update."""
        self._seat.floors.admit_weight(weight)
        form, addend = await copy_tree(read, weight)
        require_same_layout(form.layout, self.form.layout)
        numel, start, asked = form.layout.numel, self.common, self._training
        steps = self._steps.plain_steps() if self._steps is not None and weight else 0
        self._unhook()
        if weight:
            await offload(numel, self._vector.check_update, addend.content)
            if self._has_only_masks:
                await self._program.disclosures.check_rows(self.node, form.layout, addend.content, start.content)
        mean = await self._program.mean_weight(weight) if self._course.scales_changes else weight
        if asked is None or self._is_cut(start):
            return False
        if self._settings.local:
            await self._home.disk.write(_UNENDED, start.rounds.to_bytes(_ROUND_BYTES), start.content.data)
        if weight:
            write = partial(self._vector.write, is_masked=self._course.is_masked)
            await offload(numel, write, addend.content, asked.weights, weight / (mean or weight))
            self._checks.note_update(asked.weights)
        if asked.answer.done():
            return False
        asked.answer.set_result((weight, steps))
        self.node.notify_change()
        return True

    async def _model_after(self, round: int, *, is_sent: bool) -> _SiteModel:
        """Even after an early end, the script's last round ends with the final model."""
        seat = self._seat
        if is_sent and self._course.returns_means:
            self._program.move_to(ScriptPlace(ScriptStage.LOOP, round, True))
            await seat.until(lambda: (seat.mean and seat.mean.round >= round) or self._due or seat.meeting.is_over)
            if isinstance(mean := seat.mean, MeanReturned) and mean.round == round:
                params = np.frombuffer(mean.params[MODEL], "<f4")
                return await self._site_model(self._vector.layout.views(params), round + 1)
            if not (self._due or seat.meeting.is_over):
                self._leave_round(round)
        return await self._next_model()

    # -- the end -----------------------------------------------------------------------------------------------------

    async def finish(self, rounds: int | None) -> None:
        self._has_finished = True
        self._seat.meeting.end_after(max(rounds or 0, self.common.rounds))

    def close(self, *, was_entered: bool) -> None:
        self._unhook()
        if not was_entered:
            return
        self._end_round()
        self._program.move_to(ScriptPlace(ScriptStage.AFTER))
        if self.common is not self._final:
            self._program.left_after = self.common.rounds
        elif self.common.rounds < self._settings.count and not self._has_finished:
            cause = "the course has ended" if self._home.facts.end is None else "a site has ended the loop"
            self._program.warn(
                f"this site stops after {self.common.rounds} of {self._settings.count} rounds, as {cause}"
            )

    async def tell_if_behind(self) -> None:
        """Call it when the course is over. `break` could not wait for its final model."""
        if not np.array_equal((await self._final_model()).content, self.common.content):
            self._program.warn(
                "the script has left its loop without the run's final model; call group.finish() in place of break, "
                "or load that model with p2pfl.load_run"
            )

    def tell_if_finished(self, *, is_in_place: bool) -> None:
        model = "its model is loaded" if is_in_place else "its model is in `rounds.state`, not in your pytree"
        cure = "; pass another name in run= to begin a new run" * self._home.facts.has_left
        self._program.warn(f"the run has finished after {self._end} rounds, so the loop is skipped and {model}{cure}")
