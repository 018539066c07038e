"""The `LoopBackend` of a course. The course asks for trainings, and the script's loop takes them as its rounds."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from p2pfl.app.course.own_code import refuse_own_code
from p2pfl.app.host.joining.driver import OwnCode
from p2pfl.app.topologies.mean_watch import MeanWatch
from p2pfl.app.topologies.means import MeanRecord
from p2pfl.app.topologies.messages import LoopExit, ScriptPlace, ScriptStage
from p2pfl.app.topologies.optimizer_hooks import OptimizerHooks
from p2pfl.app.topologies.program import CourseProgram
from p2pfl.app.topologies.trainings import AskedTraining, SiteModel, SiteUpdate, Trainings
from p2pfl.app.topologies.vector import CourseVector
from p2pfl.errors import ConfigError, require
from p2pfl.group.calls.departures import GRACE_SECONDS
from p2pfl.group.calls.history import SHORTAGE_WORDS
from p2pfl.group.calls.identity import CallId, Position
from p2pfl.group.calls.results import LoopTerms
from p2pfl.group.local.state import LoopPlace
from p2pfl.group.loop.accidents import OwnSample
from p2pfl.group.loop.backend import GlobalModel, RoundMean, require_same_layout
from p2pfl.group.loop.first_buffers import FirstBuffers
from p2pfl.group.loop.models import SharedModel
from p2pfl.group.loop.outlier_scale import OutlierScale
from p2pfl.group.loop.program import LastResult, copy_tree
from p2pfl.group.loop.settings import LoopSettings
from p2pfl.group.loop.training_checks import TrainingChecks
from p2pfl.group.loop.update_checks import VarianceCheck
from p2pfl.group.status.notices import MeanLost, RoundsAbandoned
from p2pfl.journal.journal import Journal
from p2pfl.learn.arrays import Floats
from p2pfl.learn.first_model import FirstModel
from p2pfl.modules.paths import normalisation_layers
from p2pfl.offload import offload
from p2pfl.rounds.messages import MODEL
from p2pfl.rounds.steering import MadeMean
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.narrow import WIDE_BITS
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeBytes
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.wire.memory import release_idle
from p2pfl.wire.tensor import TensorSpec

__all__ = ["CourseLoop"]

_UNENDED = "unended-round"
_ROUND_BYTES = 8
_SEED_BYTES = 32


class _SentUpdate(NamedTuple):
    """The facts that a round keeps of its update until the mean has come."""

    is_taken: bool
    """Whether the course has still waited for it."""
    sample: OwnSample | None
    """None if it adds nothing."""
    mean_weight: float
    idle: set[int]
    """For these two, see `CourseProgram.pool_weights`."""


class CourseLoop:
    """The only loop of a script in a course."""

    def __init__(self, program: CourseProgram, settings: LoopSettings) -> None:
        self.node = program.seat.node
        self.noise = program.noise
        self.form: FlatTree[Any]
        self.common: SiteModel  # once it is open, like the next seven
        self._model: SharedModel
        self._hooks: OptimizerHooks
        self._vector: CourseVector
        self._trainings: Trainings
        self._checks: TrainingChecks
        self._watch: MeanWatch
        self._statistics: tuple[int, ...]
        self._program = program
        self._report = program.report
        self._seat = program.seat
        self._course = program.seat.course
        self._home = program.seat.home
        self._settings = settings
        self._has_only_masks = self._course.is_masked and self._course.shape.noise.plain
        self._own_first: TreeBytes | None = None  # the script's weights, until the course has given it others
        self._round = -1  # the script's present one
        self._training: AskedTraining | None = None  # of that round; None if a restart only repeats it
        self._record = MeanRecord()  # of the script's last round
        self._lost_round: int | None = None  # until it is trained again
        self._trained: SiteModel | None = None  # this site's weights in that mean
        self._mixed: MadeMean | None = None  # the last mean of a site in gossip
        self._concluded: Floats | None = None  # the course's final vector, unless it has ended before this start
        self._final: SiteModel | None = None
        self._has_averaged = False  # in the script's present round
        self._has_finished = False  # by a call of this script

    @property
    def place(self) -> LoopPlace:
        return LoopPlace(str(self._home.path), int(ScriptStage.LOOP), self._home.facts.run, not self._course.is_in_step)

    @property
    def _end(self) -> int:
        end = self._home.facts.end
        return self._settings.count if end is None else min(end, self._settings.count)

    @property
    def _start(self) -> SiteModel:
        """The global model of the present round. After a lost mean, the script has trained on from its own."""
        if self._training is not None and self.common is self._trained:
            return self._training.start
        return self.common

    # -- the start ---------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def opening(self, model: SharedModel) -> AsyncIterator[None]:
        refuse_own_code(self._course.config(), hooks=model.module is not None)
        self._model = model
        self._hooks = OptimizerHooks(model, self._course, self._seat.steering)
        with self._program.turn():
            yield

    async def open(self, form: FlatTree[Any], addend: TreeAddend, terms: LoopTerms, checks: TrainingChecks) -> None:
        own = self._course.rounds_for(self._settings.count)
        self.form = form
        self._own_first = form.layout.joined(addend.content)
        self.common = SiteModel(self._own_first, 0)
        self._vector = await offload(form.layout.numel, CourseVector, form.layout, self.common.content, terms)
        self._trainings = Trainings(self._program, self._vector)
        await self._begin_checks(checks, terms.statistics)
        self._report.tell(place=ScriptPlace(ScriptStage.LOOP), rounds=own)
        rounds = await self._seat.planned()
        cure = "keep that, or give all sites another name in run="
        require(rounds == own, f"this script's loop has {own} rounds, but its run has begun with {rounds}; {cure}")
        self.node.agree((TensorSpec(MODEL, "f32", (self._vector.layout.numel,)),))
        code = OwnCode(
            fit=self._trainings.fit,
            score=None,
            check=self._vector.check,
            entered=lambda *_: None,
            first=self._first_model,
            concluded=self._note_concluded,
            hooks=self._model.module is not None,
        )
        self._seat.steering.on_lost = self._note_lost
        if not self._course.has_server:
            self._seat.steering.on_mean = self._note_mixed
        self._seat.start(partial(self._seat.run_course, code, self._vector.layout))
        if self._course.ignores_weights and not self._course.scales_changes:
            self._program.warn(
                "this course cannot weight its sites, so it ignores the weight in round.average. To accept that, set "
                "course.weights to 'equal'"
            )

    def _first_model(self) -> FirstModel:
        """Raises ConfigError once the script's own weights are replaced, since later ones must not leave so."""
        if self._own_first is None:
            raise ConfigError("the hub asks for the first weights of your model, but it has trained; start it again")
        finds_layers = self._course.shape.entry.finds_layers
        return self._vector.first(self._own_first, normalisation_layers(self._model.module) if finds_layers else ())

    async def _begin_checks(self, checks: TrainingChecks, statistics: tuple[int, ...]) -> None:
        layout = self.form.layout
        run = self._home.facts.run
        checking = partial(VarianceCheck, layout, self.common.content, (), WIDE_BITS, overshoots=True)
        scale = OutlierScale(Journal(self._home.disk, run), run)
        checks.begin(statistics, await offload(layout.numel, checking), scale)
        self._checks = checks
        self._statistics = statistics
        self._watch = MeanWatch(self._seat, checks)

    def _note_concluded(self, params: Floats) -> None:
        self._concluded = params

    def _note_lost(self, round: int) -> None:
        self._lost_round = round
        self.node.emit(MeanLost(round))

    async def _note_mixed(self, mean: MadeMean) -> None:
        self._mixed = mean
        await self._seat.means.note(mean)

    # -- the start of a round ----------------------------------------------------------------------------------------

    async def round_after(self, last: int | None) -> int | None:
        if last is not None:
            self._end_round()
            self._report.end_half()
        with self._awaiting_model():
            await self._seat.until(self._has_news)
        self._training = None if self._program.shortage else self._trainings.due
        self.common = await self._newest_model()
        self._has_averaged = False
        number = None if self._training is None else self.common.rounds
        if self._trained is not None and self._trained.rounds == number:
            self.common = self._trained  # as among peers, it trains further, so that no update enters two sums
        if last is None:
            await self._check_first()
            if (repeated := await self._round_to_repeat()) is not None:
                self._training = None
                number = repeated
            self._report.tell(place=ScriptPlace(ScriptStage.LOOP), first_round=number, joins=False)
        if number is not None:
            self._round = number
            self._lost_round = None
            self._report.move_to(ScriptPlace(ScriptStage.LOOP, number))
            self._program.names.begin_round()
        return number

    @contextmanager
    def _awaiting_model(self) -> Iterator[None]:
        self._report.tell(awaits_model=True)
        model = "the server's next model" if self._course.has_server else "the model of the run"
        is_mixing = not self._course.has_server and self._round >= 0  # gossip itself names the awaited neighbours
        try:
            with nullcontext() if is_mixing else self.node.waiting(lambda: model + self._seat.advice()):
                yield
        finally:
            self._report.tell(awaits_model=False)

    def _has_news(self) -> bool:
        """Whether the course has asked for a training or has ended, or the adder has given the loop up."""
        verdict = self._report.verdict
        if verdict is not None and verdict in SHORTAGE_WORDS:
            self._program.shortage = verdict
        return bool(self._trainings.due or self._seat.meeting.is_over or self._program.shortage)

    async def _newest_model(self) -> SiteModel:
        """That of the next training, or the final one. Call it while `_has_news` holds."""
        if self._program.shortage is not None:
            return self.common
        due = self._trainings.due
        return await self._final_model() if due is None else due.start

    async def _final_model(self) -> SiteModel:
        if self._final is None:
            if self._concluded is None:
                weights = await self._seat.desk.final_model()
            else:
                weights = self._vector.layout.views(self._concluded)
            self._final = await self._trainings.site_model(weights, self._end)
            shape = self._course.shape
            if not (self._course.has_server or shape.settings.finish == "agree" or shape.ends_with_own_models):
                self._tell_of_own_model()
        return self._final

    def _tell_of_own_model(self) -> None:
        rounds = self._seat.means.rounds  # 0 if the algorithm keeps no record
        if 0 < rounds < self._end and not self._course.is_asynchronous:
            self._program.warn(
                f"this site lacks a final model, since it has missed all rounds after round {rounds} and the sites "
                "agree on no model; get one with `p2pfl export` at another site"
            )
            return
        cause = "agreeing on one would show what the masks hide" if self._course.is_masked else "course.finish is 'own'"
        self._program.note(f"each site ends with a model of its own, close to the others, since {cause}")

    async def _check_first(self) -> None:
        """Only a site that gets the first round as it is can compare. A compressed model differs anyway."""
        own = self._own_first
        self._own_first = None  # the course has begun, so nobody asks for them any more
        if own is None or self.common.rounds or not self._course.config().compress.plain:
            return
        if not await offload(self.form.layout.numel, self._vector.is_same_model, own, self.common.content):
            buffers = FirstBuffers(self.form.layout, own, self._statistics)
            self._checks.note_replaced(buffers, self.common.content, is_resuming=False)

    async def _round_to_repeat(self) -> int | None:
        """A round that has its mean, but which a restarted script runs again. That training is not sent.

        Either the saved local state lacks the round, or the others need this site in a call after its mean.
        """
        unended = self._unended()
        if unended is not None and unended.rounds < self.common.rounds:
            self.common = unended
            return unended.rounds
        if not self.common.rounds or not self._course.is_in_step or self._home.facts.has_left:
            return None
        last = self.common.rounds - 1
        self._report.tell(place=ScriptPlace(ScriptStage.LOOP, last, is_after_mean=True), joins=True)
        with self.node.waiting(f"the other sites to end round {last + 1}"):
            while self._report.verdict is None:
                await self._seat.until(lambda: self._report.verdict, GRACE_SECONDS)
                if not self.node.peers:  # then nobody waits for this site
                    break
        return last if self._report.verdict == "repeat" else None

    def _unended(self) -> SiteModel | None:
        """The start of a round whose update has left, but which the saved local state lacks."""
        kept = self._home.disk.read(_UNENDED) or b""
        if len(kept) != _ROUND_BYTES + self.form.layout.nbytes:
            return None
        return SiteModel(np.frombuffer(kept, np.uint8, offset=_ROUND_BYTES).copy(), int.from_bytes(kept[:_ROUND_BYTES]))

    def _end_round(self) -> None:
        if self._has_averaged:
            (self._home.path / _UNENDED).unlink(missing_ok=True)

    def note_loaded(self, model: GlobalModel) -> None:
        """A course keeps no record of it."""

    def note_training(self, *, is_first: bool) -> None:
        if is_first:  # the wait for the others is no part of this script's pace
            self._report.timer.begin_work()
        release_idle(but=1)  # they would lie beside the gradients and activations; the update needs one at once
        self._hooks.remove()
        if self._training is not None:
            self._hooks.begin(self._training, continues=self.common is self._trained)

    # -- the mean ----------------------------------------------------------------------------------------------------

    def averaging(self) -> AbstractContextManager[None]:
        return self._program.turn()

    async def round_mean(self, read: Callable[[], FlatTree[Any]], weight: float) -> RoundMean:
        before = self._start
        self._report.end_work(CallId("round.average", position=Position(ScriptStage.LOOP, self._round)))
        sent = await self._send(read, weight)
        self._report.end_half()
        self._report.tell(abstains=not weight)
        with self._awaiting_model():
            after = await self._model_after(sent)
            is_lost = self._lost_round == self._round == after.rounds and after is not self._final
            is_void = is_lost or self._seat.meeting.is_cut(self._round)
            record = MeanRecord() if is_void or self._program.shortage else await self._fetch_record(sent)
        if after is self._final and self._course.has_server and 0 < record.rounds < after.rounds:
            after = self._final = after._replace(rounds=record.rounds)  # the course has ended by itself
        self.common = before if self._program.shortage else after
        self._trained = None
        if is_lost and sent.sample is not None and self._trains_further:
            own = read()
            self._trained = SiteModel(own.layout.joined(own.lent or own.content), self._round)
        self._has_averaged = True
        self._record = record
        self._move_past_mean(is_void=is_void)
        is_counted = sent.is_taken and sent.sample is not None and self._seat.meeting.seat in record.seats
        self._program.last = LastResult(self.form, self.common.content, record.ids, is_counted)
        await self._judge(before, record, sent.sample if is_counted else None)
        return RoundMean(self.common, is_counted)

    @property
    def _trains_further(self) -> bool:
        """Whether this site repeats a lost round from its own weights, so that no update enters two sums."""
        if self._seat.floors.needs_all_sites:
            # Both sums then have all sites. A server that called a sum lost to one site would read its second training.
            return False
        # An algorithm that measures the steps of a training needs them to begin at the server's model.
        return self._training is None or self._training.correction is None

    def _move_past_mean(self, *, is_void: bool) -> None:
        """The calls that follow describe the loaded model. After a void round, that is the one of the round before."""
        round = self.common.rounds - 1
        if self._course.is_in_step:  # a straggler gets its own round's results, and adds nothing to a later one's
            round = min(round, self._round)
        place = ScriptPlace(ScriptStage.LOOP, round, is_after_mean=True)
        if is_void:
            self._report.tell(place=place)
        else:
            self._report.move_to(place)

    async def _send(self, read: Callable[[], FlatTree[Any]], weight: float) -> _SentUpdate:
        self._seat.floors.admit_weight(weight)
        form, addend = await copy_tree(read, weight)
        require_same_layout(form.layout, self.form.layout)
        start = self._start.content
        steps = self._hooks.end(is_counted=bool(weight))
        if weight:
            await offload(form.layout.numel, self._vector.check_update, addend.content)
            await self._checks.check_update(addend.content, start, self._round, relies_on_masks=self._has_only_masks)
        sent = _SentUpdate(False, None, weight, set())
        if self._course.scales_changes and not self._seat.meeting.is_cut(self._round):
            sent = _SentUpdate(False, None, *await self._program.pool_weights(weight))
        asked = self._training
        if asked is None or self._seat.meeting.is_cut(self._round):
            return sent
        if self._settings.local:
            pieces = (each.data for each in form.layout.pieces(start))
            await self._home.disk.write(_UNENDED, self._round.to_bytes(_ROUND_BYTES), *pieces)
        update = SiteUpdate(None)
        if weight and sent.mean_weight:
            scale = weight / sent.mean_weight
            asked.check_scale(scale)
            make = partial(self._vector.update, addend.content, asked.received, scale, self._rounding_noise())
            update = SiteUpdate(await offload(form.layout.numel, make), weight, steps)
            sent = sent._replace(sample=await self._checks.sample(addend, start))
        if not asked.is_open:
            return sent
        asked.answer(update)
        self.node.notify_change()
        return sent._replace(is_taken=True)

    def _rounding_noise(self) -> np.random.Generator | None:
        """See `CourseVector.update`. The node's signer draws the secrets of the masks too."""
        if not self._course.is_masked:
            return None
        return np.random.default_rng(int.from_bytes(signer_of(self.node).draw(_SEED_BYTES)))

    async def _model_after(self, sent: _SentUpdate) -> SiteModel:
        """Even after an early end, the script's last round ends with the final model."""
        if sent.is_taken and self._course.returns_means:
            self._report.move_to(ScriptPlace(ScriptStage.LOOP, self._round, is_after_mean=True))
            fetching = self._seat.desk.fetch_mean(self._round + 1, self._vector.layout)
            if (weights := await self._seat.result_of(fetching, unless=self._has_news)) is not None:
                return await self._trainings.site_model(weights, self._round + 1)
            if not (self._has_news() or self._seat.meeting.is_over_at_hub):  # its next round may be far off
                self._report.move_to(self._report.place.beyond)
        await self._seat.until(self._has_news)
        return await self._newest_model()

    async def _fetch_record(self, sent: _SentUpdate) -> MeanRecord:
        """The record of this round's mean. It is empty if the course keeps none."""
        seat = self._seat
        if self._course.is_asynchronous:  # an update counts in some later mean, which has not been made yet
            return MeanRecord()
        record = await seat.result_of(seat.means.fetch(self._round))
        assert record is not None, "only an error ends that wait"
        if self._course.scales_changes:
            if not self._course.is_masked:  # masked neighbours say themselves whether they have added a training
                record = record.without(sent.idle)
            record = replace(record, weight=sent.mean_weight * record.members)
        if record.seats and not seat.results.seats_in_mean(self._round):
            seat.results.note_mean(self._round, record.seats)
        if record.seats and self._has_only_masks:
            self._program.disclosures.note_sites(self.node, MODEL, record.ids)
        return record

    async def _judge(self, before: SiteModel, record: MeanRecord, own: OwnSample | None) -> None:
        after = self.common
        mixed = self._mixed
        if after is self._final and mixed is not None:  # the step to the agreed model of gossip is no site's accident
            after = await self._trainings.site_model(self._vector.layout.views(mixed.params.numpy()), mixed.round + 1)
        await self._watch.judge(before, after, record, own)

    # -- the end -----------------------------------------------------------------------------------------------------

    async def finish(self, rounds: int | None) -> None:
        self._has_finished = True
        self._seat.meeting.end_after(max(rounds or 0, self.common.rounds))

    def close(self, *, was_entered: bool) -> None:
        self._hooks.remove()
        if not was_entered:
            return
        self._end_round()
        self.common = self._start
        rounds = self.common.rounds
        count = self._settings.count
        leaving = None
        if self.common is not self._final:
            leaving = LoopExit(self._report.place, rounds, self._company())
        elif rounds < count and not self._has_finished:
            cause = "the course has ended" if self._home.facts.end is None else "other sites have ended the run"
            self._program.warn(f"this site stops after {rounds} of {count} rounds, as {cause}")
        if leaving is not None and self._program.shortage is not None:
            leaving = replace(leaving, is_settled=True, is_forced=True)
            self.node.emit(RoundsAbandoned(rounds, count, *SHORTAGE_WORDS[self._program.shortage]))
        self._report.tell(place=ScriptPlace(ScriptStage.AFTER), exit=leaving, joins=False)

    def _company(self) -> tuple[int, ...]:
        """See LoopExit."""
        everybody = tuple(self._course.sites)
        outcome = self._program.last_outcome
        company = everybody
        if outcome is not None and outcome.place.round == self._report.place.round:
            company = outcome.callers
        elif self._course.returns_means and self._has_averaged:
            company = self._record.seats
        if self._seat.meeting.seat in company and self._is_whole_round(len(company)):
            return company
        return everybody

    def _is_whole_round(self, sites: int) -> bool:
        """Whether so many sites that have pooled a number stand for their round, and so can end the run."""
        is_majority = 2 * sites > len(self._course.sites)
        if self._course.is_asynchronous:  # the others train meanwhile
            return is_majority
        if not self._course.is_in_step:  # a cohort may have any size
            return True
        if self._course.has_server:  # the last site that is linked must not end the run by its Ctrl-C
            return sites > 1
        return is_majority  # the other side of a split trains on

    async def tell_if_behind(self) -> None:
        """Call it when the course is over. `break` could not wait for its final model."""
        if self._report.has_left_alone:  # it has been told
            return
        if not self.form.layout.are_equal((await self._final_model()).content, self.common.content):
            self._program.warn(
                "the script has left its loop without the run's final model; call group.finish() in place of break, "
                "or load that model with p2pfl.load_run"
            )

    def tell_if_finished(self, *, is_in_place: bool) -> None:
        if self._program.shortage is not None:
            return
        model = "its model is loaded" if is_in_place else "its model is in `rounds.state`, not in your pytree"
        cure = "; pass another name in run= to begin a new run" * self._home.facts.has_left
        tell = self._program.note if is_in_place else self._program.warn
        tell(f"the run has finished after {self._end} rounds, so the loop is skipped and {model}{cure}")
