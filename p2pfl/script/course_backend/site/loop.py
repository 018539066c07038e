"""The `LoopBackend` of a course. The course asks for trainings, and the script's loop takes them as its rounds.

Two tasks take turns. The course runs in the background, and waits in `TrainingQueue.fit` whenever it wants a training.
The script's task comes here through `OpenLoop`:

1. opening.py offers the script's first weights, and starts the course.
2. `round_after` waits for a training, whose model the script then loads and trains.
3. `round_mean` answers that training with the update, and waits for the next model. That is usually the start of the
   next training, so the following `round_after` need not wait.
4. `close` tells the adder how the script has left the loop.

If a mean has to wait for this site's weight, `round_mean` returns without it; see deferrals.py.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from p2pfl.peer_protocol.calls.history import SHORTAGE_WORDS, abandoned, abandoned_as_quiet
from p2pfl.peer_protocol.calls.identity import CallId, Position
from p2pfl.peer_protocol.status.counts import MeansCounted
from p2pfl.peer_protocol.status.run_notes import finished_note
from p2pfl.script.backend.empty_result import LastResult
from p2pfl.script.backend.interface import GlobalModel, RoundMean, StartJudge
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.course_backend.pooling.program import CourseProgram
from p2pfl.script.course_backend.pooling.received import GivenModel
from p2pfl.script.course_backend.run.contributors import MeanRecord
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import LoopExit, ScriptPlace, ScriptStage
from p2pfl.script.course_backend.run.missed_end import EndWatch
from p2pfl.script.course_backend.run.model_store import ModelStore
from p2pfl.script.course_backend.run.tasks import NodeTasks
from p2pfl.script.course_backend.site.deferrals import RoundDeferral
from p2pfl.script.course_backend.site.exits import company_of_exit
from p2pfl.script.course_backend.site.final_weights import FinalWeights
from p2pfl.script.course_backend.site.first_weights import InitialWeights
from p2pfl.script.course_backend.site.misses import MissTracker
from p2pfl.script.course_backend.site.optimizer_hooks import OptimizerHooks
from p2pfl.script.course_backend.site.records import RecordClient
from p2pfl.script.course_backend.site.repeats import SavedRoundStart, ask_if_needed
from p2pfl.script.course_backend.site.trainings import (
    OptimizerRequest,
    SiteModel,
    SiteUpdate,
    TrainingQueue,
    TrainingRequest,
)
from p2pfl.script.course_backend.site.updates import SentUpdate, TrainedRound, UpdateSender
from p2pfl.script.course_backend.site.vector import CourseVector
from p2pfl.script.local.state import LoopPlace
from p2pfl.script.stop_checks.large_update import MeanShare
from p2pfl.script.stop_checks.training import TrainingChecks
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeBytes
from p2pfl.sums.vectors import Vector
from p2pfl.system.offload import offload
from p2pfl.wire.memory import release_idle

__all__ = ["CourseLoop"]


class _RoundOutcome(NamedTuple):
    """The course's answer to the update of a round."""

    model: SiteModel
    record: MeanRecord
    is_lost: bool
    """Whether the masked sum was lost, so that the course asks for the same round again."""
    is_void: bool
    """Whether the round has no mean: it is lost, or an early end leaves it out."""


@dataclass(eq=False, kw_only=True)
class CourseLoop:
    """The only loop of a script in a course. `CourseOpener.open` builds it."""

    meeting: ScriptMeeting
    tasks: NodeTasks
    store: ModelStore
    missed: EndWatch
    program: CourseProgram
    settings: LoopSettings
    starts: StartJudge | None
    form: FlatTree[Any]
    common: SiteModel
    vector: CourseVector
    checks: TrainingChecks
    optimizer: OptimizerHooks
    trainings: TrainingQueue
    updates: UpdateSender
    deferral: RoundDeferral
    unended: SavedRoundStart
    first: InitialWeights
    final: FinalWeights
    records: RecordClient
    misses: MissTracker

    overlap = None  # A course asks for the next training only when it has the mean.

    def __post_init__(self) -> None:
        self.node = self.meeting.node
        self.noise = self.program.noise
        self.gate = self.noise.gate
        self.stop = self.program.stop
        self.best = self.program.best
        self.stage = int(ScriptStage.LOOP)
        self._report = self.program.report
        self._cancelled = self.program.cancelled_mean
        self._course = self.meeting.course
        self._home = self.meeting.home

        # The script's present round.
        self._round = -1
        self._training: TrainingRequest | None = None  # It is None if a restart only repeats the round.
        self._asks: OptimizerRequest | None = None  # A repeated round has them too, since its local state counts.
        self._seats_in_mean: tuple[int, ...] | None = None  # It is None until `round_mean` has the round's outcome.

        # A lost mean.
        self._trained: SiteModel | None = None  # The script trains that round further from these weights of its own.
        self._last_loss: int | None = None  # This is the latest round whose mean this process has seen lost.

        self._last_counted: int | None = None  # See `LoopPlace`. `_enter_loop` finds it, like the next.
        self._is_replay = False
        self._has_finished = False  # This script has called `group.finish`.

    @property
    def round_start(self) -> SiteModel:
        return self.common  # `_go_back` replaces that for a repeated round.

    @property
    def place(self) -> LoopPlace:
        home = self._home
        skips_rounds = not self._course.is_in_step
        place = LoopPlace(str(home.path), self.stage, home.facts.run, skips_rounds, self._is_replay)
        if self._last_counted is None:
            return place
        return place._replace(last_counted=self._last_counted, is_last_known=True)

    @property
    def patience(self) -> float:
        return self.meeting.patience

    @property
    def why_no_global_model(self) -> str:
        return self._course.why_no_global_model

    @property
    def packed_size(self) -> int:
        return self.vector.nbytes

    def packed(self, content: TreeBytes) -> Vector:
        return self.vector.params(content).view("u1")

    def unpacked(self, packed: Vector) -> TreeBytes:
        return self.vector.content(self.vector.layout.views(packed.view("<f4")))

    @property
    def _start(self) -> SiteModel:
        """The global model of the present round. After a lost mean, `common` is the script's own model instead."""
        if self._training is not None and self.common is self._trained:
            return self._training.start
        return self.common

    # -- the start of a round ----------------------------------------------------------------------------------------

    async def pause(self, seconds: float) -> None:
        # The writes that `_await_news` names end this wait, since the others would wait for this site from then on.
        await self.tasks.until(self._look_for_news, seconds)

    async def round_after(self, last: int | None) -> int | None:
        await self._cancelled.resume()
        repeated = self.deferral.repeat()
        if repeated is not None:
            self.program.begin_round()
            return repeated
        # The last round ends before the wait. The others' calls in it would wait for this script otherwise.
        if last is not None:
            self.forget_unended()
            self._report.end_half()
        with self._awaiting_model():
            await self._await_news()
        number = await self._take_training()
        await self.misses.catch_up(self.common.rounds)
        if last is None:
            number = await self._enter_loop(number)
        if number is not None:
            self._begin_round(number)
        else:
            self._raise_if_short()
            self.final.raise_if_lacking()
        if last is None and self.starts is not None:
            self.starts.open_loop(number, self.common.rounds)
        return number

    def repeat_round(self, number: int) -> bool:
        return False  # The course asks for that training again by itself.

    def _raise_if_short(self) -> None:
        shortage = self.program.shortage
        if shortage is None or self.noise.is_spent:
            return
        if shortage == "weights" and self.program.is_awaited_as_quiet:  # the others have given up first
            raise abandoned_as_quiet(self.common.rounds, self.settings.count)
        raise abandoned(self.common.rounds, self.settings.count, shortage)

    def forget_unended(self) -> None:
        """Call it when the script has ended its round, or has left the group without an error.

        `close` cannot tell an error from `break`. After an error, a restart must run the whole round again.
        """
        if self._seats_in_mean is not None:
            self.unended.forget()

    async def _take_training(self) -> int | None:
        """Make the next model the `common` one. Returns the round that trains it, or None if the loop is over."""
        self._training = None if self.program.shortage else self.trainings.due
        self.common = await self._newest_model()
        self._seats_in_mean = None
        self._asks = None
        if self._training is None:
            return None
        self._asks = self._training.asks
        number = self.common.rounds
        if self._trained is not None and self._trained.rounds == number:
            self.common = self._trained  # The mean of that round was lost; see `_trains_further`.
        return number

    async def _enter_loop(self, due: int | None) -> int | None:
        """Choose the first round of this process: the one that is `due`, or an earlier one after a restart."""
        # The comparison needs the course's model, which a repeated round may replace.
        await self.first.replace_by(self.common)
        self._last_counted = await self.misses.last_counted(self.common.rounds)
        first = due
        repeated = await self._go_back()
        if repeated is not None:
            self._training = None  # It stays open, and is the next one after the repeated round.
            self.program.repeated_round = repeated
            first = repeated
        is_lost = repeated == self.common.rounds and not self._is_replay  # Any other repeated round has its mean.
        self._report.tell(place=ScriptPlace(ScriptStage.LOOP), first_round=first, joins=False, returns_to_loss=is_lost)
        return first

    async def _go_back(self) -> int | None:
        """Prepare to run a round again, if one of the reasons in repeats.py holds. Returns that round."""
        # The local state comes first, since it needs its round whatever the adder says.
        unended = self.unended.start_before(self.common.rounds)
        if unended is not None:
            self.common = unended
            self._is_replay = True
            self._asks = self.unended.asks_of(unended.rounds) or self._asks
            return unended.rounds
        # No call waits for this site in a new run, or after the run. In a sampled round, it has lost its turn.
        has_begun = self.common.rounds > 0 or self.program.lost_round == 0
        if not has_begun or not self._course.is_in_step or self._home.facts.has_left:
            return None
        return await ask_if_needed(self.node, self._report, self.missed, self.tasks, self.common.rounds - 1)

    def _begin_round(self, number: int) -> None:
        self._round = number
        self.misses.begin_round()
        self.program.lost_round = None
        self._report.move_to(ScriptPlace(ScriptStage.LOOP, number))
        self.program.begin_round()

    def note_loaded(self, model: GlobalModel) -> None:
        """Bind the script's masked pooled calls to the global model that it has now; see pooling/received.py."""
        course = self._course
        start = self._start
        # Between two rounds of a hierarchy's root, the sites below each edge server have a model of their own.
        is_of_edge = start.rounds % course.trainings != 0 and start is not self.final.model
        is_shared = course.has_server and course.is_masked and not is_of_edge
        self.program.received.model = self._given(start) if is_shared else None

    def _given(self, model: SiteModel) -> GivenModel:
        digest = model.given if self._course.shape.ends_with_own_models else None

        async def hashed() -> str:
            nonlocal digest
            if digest is None:
                digest = await offload(self.form.layout.numel, self.form.layout.hash, model.content)
            return digest

        return GivenModel(model.rounds, hashed)

    def note_training(self, *, is_first: bool) -> None:
        if is_first:  # The wait for the others is no part of this script's pace.
            self._report.timer.begin_work()
        # Idle buffers would lie beside the gradients and activations. One stays, since the update needs it at once,
        # and in gossip a second one for the mixture. New memory for these would add to the CPU time of each round.
        release_idle(but=1 if self._course.has_server else 2)
        self.optimizer.remove()
        if self._asks is not None:
            self.optimizer.begin(self._asks, continues=self.common is self._trained)

    # -- the wait for a model, at the start of a round and after its update ------------------------------------------

    @contextmanager
    def _awaiting_model(self) -> Iterator[None]:
        """Tell the user that this script waits, and the adder, which treats it differently from one that trains."""
        self._report.tell(awaits_model=True)
        model = "the server's next model" if self._course.has_server else "the model of the run"
        is_mixing = not self._course.has_server and self._round >= 0
        try:
            with ExitStack() as shown:
                if not is_mixing:  # Gossip itself names the neighbours that it waits for.
                    shown.enter_context(
                        self.node.waiting(lambda: model + self.missed.advice(), kind=self.deferral.wait_kind)
                    )
                yield
        finally:
            self._report.tell(awaits_model=False)

    async def _await_news(self) -> None:
        # Three writes end this wait: `TrainingQueue.fit` adds a training, `ScriptMeeting.note_over` ends the course,
        # or `ProgressReporter.hear_verdict` stores a verdict of `LoopReferee._end_hopeless_loops`.
        await self.tasks.until(self._look_for_news)

    def _look_for_news(self) -> bool:
        """Return whether the course has asked for a training or has ended, or the adder has given the loop up.

        The last is noted in `program.shortage` at once, since the report drops a verdict when the script moves on.
        """
        self._report.raise_if_abandoned()
        verdict = self._report.verdict
        if isinstance(verdict, str) and verdict in SHORTAGE_WORDS:
            self.program.shortage = verdict
        return bool(self.trainings.due or self.meeting.is_over or self.program.shortage)

    async def _newest_model(self) -> SiteModel:
        """The model that the news has brought. Call it after `_await_news`."""
        if self.program.shortage is not None:  # The loop ends with the model that it has, even if a training is due.
            return self.common
        due = self.trainings.due
        if due is not None:
            return due.start
        return await self.final.load()

    # -- the mean ----------------------------------------------------------------------------------------------------

    @contextmanager
    def averaging(self) -> Iterator[None]:
        with self.program.turn(), self._cancelled.resumed_by(self._add_nothing):
            yield

    async def round_mean(self, read: Callable[[], FlatTree[Any]], weight: float) -> RoundMean:
        before = self._start
        with self.misses.averaging(self._round + 1, weight):
            sent = await self._send_update(before, read, weight)
        with self._cancelled.resumed_by(partial(self._resume_mean, before, sent, weight)):
            return await self._mean_after(before, sent, weight)

    async def _add_nothing(self) -> None:
        """Give the weight 0 for an update that was cancelled before it left. The script may have changed it since."""
        if self.deferral.round is None:  # `_resume_training` may have asked for a training that has yet to come.
            await self._await_news()
        self._training = self.deferral.training(self._round) or self._training
        sent = SentUpdate(0, set())
        self.updates.hand_over(self._training, SiteUpdate(None), sent)
        with self._cancelled.resumed_by(partial(self._resume_mean, self._start, sent, 0)):
            await self._resume_mean(self._start, sent, 0)

    async def _resume_mean(self, before: SiteModel, sent: SentUpdate, weight: float) -> None:
        await self._mean_after(before, sent, weight)
        # The script's values stem from the model before. A server could use that to read them beside known ones.
        if not self.program.floors.needs_all_sites:
            self.note_loaded(self.common)

    async def _mean_after(self, before: SiteModel, sent: SentUpdate, weight: float) -> RoundMean:
        awaiting = self.deferral.awaiting_mean(sent, weight)
        with self.misses.averaging(self._round + 1, weight), awaiting, self._awaiting_model():
            outcome = await self._await_outcome(sent)
        if outcome is None:
            return self._defer(before, sent)
        self._take_model(before, outcome)
        if outcome.is_lost and sent.weight > 0 and self._trains_further:
            self._trained = SiteModel(sent.copy_trained(), self._round)  # `OpenLoop` is about to overwrite it.
        self._move_past_mean(outcome)
        # The course may take an update and still make the mean without it, so only the record can tell.
        record = outcome.record
        is_counted = sent.is_taken and sent.weight > 0 and self.meeting.seat in record.seats
        self.program.last = LastResult(self.form, self.common.content, record.ids, is_counted)
        if is_counted:
            await self._check_share(before, record, sent.weight)
        await self.misses.note_mean(self._round + 1, record, sent, self.common.rounds)
        self._raise_if_short()
        return RoundMean(self.common, is_counted, is_withdrawn=sent.is_withdrawn, is_lost=outcome.is_lost)

    async def _send_update(self, start: SiteModel, read: Callable[[], FlatTree[Any]], weight: float) -> SentUpdate:
        self._report.end_work(CallId("round.average", position=Position(ScriptStage.LOOP, self._round)))
        if self.deferral.round is not None:
            await self._resume_training(weight)
        sent = await self.updates.send(TrainedRound(self._round, start.content, self._training), read, weight)
        # The half ends only now, since the sum of the weights is a pooled call within it.
        self._report.end_half()
        return sent

    async def _resume_training(self, weight: float) -> None:
        """Find the request that the update of a deferred round answers. With none, the course keeps the weight 0."""
        if weight:
            self.deferral.reopen()
            with self._awaiting_model():
                await self._await_news()
        self._training = self.deferral.training(self._round) or self._training

    def _defer(self, start: SiteModel, sent: SentUpdate) -> RoundMean:
        self.unended.forget()  # No update has left.
        self.common = start
        self._trained = None
        self.deferral.begin(self._round)
        self.program.last = LastResult(self.form, start.content, (), is_counted=False)
        return RoundMean(start, is_counted=False, is_deferred=True, is_withdrawn=sent.is_withdrawn)

    async def _await_outcome(self, sent: SentUpdate) -> _RoundOutcome | None:
        """None if the mean is deferred. The model comes first, since a later one shows that the round is committed."""
        model = await self._model_after(sent)
        if model is None:
            return None
        is_lost = self.program.lost_round == self._round == model.rounds and model is not self.final.model
        is_lost |= self._report.told.returns_to_loss
        is_void = is_lost or self.meeting.is_cut(self._round)
        record = MeanRecord()
        if not (is_void or self.program.shortage):
            record = await self.records.fetch(self._round, sent)
        return _RoundOutcome(model, record, is_lost, is_void)

    async def _model_after(self, sent: SentUpdate) -> SiteModel | None:
        """The model that `round.average` loads. In the last round it is the final one, even after an early end."""
        # The next training of a sampled site may be many rounds away, so such a site fetches its own round's mean.
        if sent.is_taken and self._course.returns_means:
            mean = await self._fetch_sampled_mean()
            if mean is not None:
                return mean
        await self.tasks.until(self._ends_wait_for_mean)
        return await self._newest_model() if self._look_for_news() else None

    def _ends_wait_for_mean(self) -> bool:
        # Beside the writes that `_await_news` names, the verdict of `LoopReferee._defer_mean` ends this wait.
        return self._look_for_news() or self.deferral.is_due

    async def _fetch_sampled_mean(self) -> SiteModel | None:
        """The mean of the present round. It is None if other news comes first, or the server no longer has it."""
        # The calls after a sampled mean wait only for the sites that are in that half; see `ProgressTable.company`.
        self._report.move_to(ScriptPlace(ScriptStage.LOOP, self._round, is_after_mean=True))
        fetching = self.store.fetch_mean(self._round + 1, self.vector.layout)
        # The server answers after its `ModelStore.publish`. The writes that `_await_news` names end this wait too.
        weights = await self.tasks.result_of(fetching, unless=self._ends_wait_for_mean)
        if weights is not None:
            return await self.trainings.site_model(weights, self._round + 1)
        has_news = self._ends_wait_for_mean()
        if not (has_news or self.meeting.is_over_at_hub):
            # The next model may be far off, so the calls of this half must not wait for this script.
            self._report.move_to(self._report.place.beyond)
        return None

    def _take_model(self, before: SiteModel, outcome: _RoundOutcome) -> None:
        after = self.final.corrected(outcome.model, outcome.record.rounds)
        # A loop that is given up ends with the last global model, also if the script has trained on from its own.
        self.common = before if self.program.shortage else after
        self._trained = None

    @property
    def _trains_further(self) -> bool:
        """Whether this site repeats a lost round from its own weights, as peers do. No update then enters two sums."""
        if self.program.floors.needs_all_sites:
            # Both sums then have all sites. A server that called a sum lost to one site would read its second training.
            return False
        # An algorithm that measures the steps of a training needs them to begin at the server's model.
        return self._training is None or self._training.asks.correction is None

    def _move_past_mean(self, outcome: _RoundOutcome) -> None:
        """Go to the half after the mean. Its calls describe the loaded model, so that model decides the round."""
        self._seats_in_mean = outcome.record.seats
        self._report.tell(abstains=False)
        round = self.common.rounds - 1
        if self._course.is_in_step:  # A straggler gets its own round's results, and adds nothing to a later one's.
            round = min(round, self._round)
        place = ScriptPlace(ScriptStage.LOOP, round, is_after_mean=True)
        if not outcome.is_void:
            self._report.move_to(place)
            return
        # An endless loop has the last global model again, and a second sum of its metrics would show who is gone. After
        # a round's second loss, the calls would get their results from after the first.
        has_calls = outcome.is_lost and not self.settings.is_endless and self._last_loss != self._round
        self.program.is_round_void = not has_calls
        if outcome.is_lost:
            self._last_loss = self._round
        # The place is in the round before, and `move_to` would not go back there.
        self._report.tell(place=place.after_loss if has_calls else place, returns_to_loss=False)

    async def _check_share(self, before: SiteModel, record: MeanRecord, weight: float) -> None:
        # The step to the agreed model of gossip is no site's accident, so the last mean before it is judged.
        after = await self.final.before_agreement(self.common)
        if after.rounds == before.rounds + 1:
            total = record.weight if record.weight > weight else weight * record.members  # a course may ignore weights
            with self.stop.judging(self.stage, after.rounds):
                self.checks.check_share(after.content, MeanShare(record.members, weight / total))

    # -- the end -----------------------------------------------------------------------------------------------------

    async def finish(self, rounds: int | None) -> None:
        self._has_finished = True
        # A straggler may have loaded a later model than its round's, and the run cannot end before that one.
        # Neither can it end before a mean that the others have made while this site's round was deferred.
        due = None if self.deferral.round is None else self.trainings.due
        self.meeting.end_after(max(rounds or 0, (self.common if due is None else due.start).rounds))

    def close(self) -> None:
        self.optimizer.remove()
        self._cancelled.forget()
        self.common = self._start  # `OpenLoop` loads it next, and it must be a global model.
        if self.starts is not None and not self.stop.is_stopped:  # accepting the stop may need an edit of the script
            self.starts.end_loop(self.common.rounds, is_over=self.common is self.final.model)
        leaving = None
        if self.common is not self.final.model:
            leaving = self._leave_early()
        elif not self._has_finished:
            self.final.tell_if_cut_short()
        self._report.tell(place=ScriptPlace(ScriptStage.AFTER), exit=leaving, joins=False)

    def counts(self) -> MeansCounted | None:
        return self.misses.counts()

    def _leave_early(self) -> LoopExit:
        """Make the report of an exit without the final model."""
        rounds = self.common.rounds
        place = self._report.place
        company = company_of_exit(self.meeting, place.round, self.program.last_outcome, self._seats_in_mean)
        leaving = LoopExit(place, rounds, company)
        has_given_up = self.deferral.round is not None and not self.settings.is_endless
        if self.program.shortage is None and not (self._report.is_abandoned or has_given_up):
            # Only `finish` ends an endless loop. A service that is stopped leaves it, and all may be stopped at once.
            return replace(leaving, is_settled=self.settings.is_endless)
        # All scripts leave in a shortage. Their exits are settled, or the adder would take them for the end of the run.
        return replace(leaving, is_settled=True, is_forced=True)

    async def tell_if_behind(self) -> None:
        """Say so if the script lacks the final model, for which `break` could not wait. Call it after the course."""
        if self._report.has_left_alone:  # `ProgressReporter` has warned already.
            return
        final = await self.final.load()
        self.final.raise_if_lacking()
        if not self.form.layout.are_equal(final.content, self.common.content):
            self.program.note(
                "the script has left its loop without the run's final model; call group.finish() in place of break, "
                "or load that model with p2pfl.load_run"
            )

    def tell_if_finished(self, *, is_in_place: bool) -> None:
        count = self.settings.count
        self.node.emit(finished_note("the run", self.final.rounds, count, is_in_place=is_in_place, can_grow=False))
