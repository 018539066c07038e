"""The `LoopBackend` of a course. The course asks for trainings, and the script's loop takes them as its rounds.

Two tasks take turns. The course runs in the background, and waits in `Trainings.fit` whenever it wants a training. The
script's task comes here through `GroupRounds`:

1. `open` offers the script's first weights, and starts the course.
2. `round_after` waits for a training, whose model the script then loads and trains.
3. `round_mean` answers that training with the update, and waits for the next model. That is usually the start of the
   next training, so the following `round_after` need not wait.
4. `close` tells the adder how the script has left the loop.

If a mean has to wait for this site's weight, `round_mean` returns without it; see deferrals.py.
"""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from p2pfl.bounds import ENDLESS
from p2pfl.course.hosting.joining.driver import OwnCode
from p2pfl.course.own_code import refuse_own_code
from p2pfl.errors import ConfigError, TooFewMembers, require
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.peer_protocol.calls.frozen import FrozenHashes
from p2pfl.peer_protocol.calls.history import SHORTAGE_WORDS, abandoned, abandoned_as_quiet
from p2pfl.peer_protocol.calls.identity import CallId, Position
from p2pfl.peer_protocol.calls.results import LoopTerms
from p2pfl.peer_protocol.status.counts import MeansCounted
from p2pfl.peer_protocol.status.notices import MeanLost
from p2pfl.peer_protocol.status.run_notes import finished_note
from p2pfl.rounds.messages import MODEL
from p2pfl.rounds.steering import MadeMean
from p2pfl.script.backend.empty_result import LastResult
from p2pfl.script.backend.first_weights import FirstTensors
from p2pfl.script.backend.interface import GlobalModel, RoundMean, StartJudge
from p2pfl.script.backend.models import SharedModel
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.course_backend.deferrals import OwnDeferral
from p2pfl.script.course_backend.exits import company_of_exit
from p2pfl.script.course_backend.final_weights import FinalWeights
from p2pfl.script.course_backend.first_weights import OwnFirstWeights, begun_names, begun_terms
from p2pfl.script.course_backend.means import MeanRecord
from p2pfl.script.course_backend.messages import LastingAbsence, LoopExit, ScriptPlace, ScriptStage
from p2pfl.script.course_backend.optimizer_hooks import OptimizerHooks
from p2pfl.script.course_backend.own_misses import OwnMisses
from p2pfl.script.course_backend.program import CourseProgram
from p2pfl.script.course_backend.received import GivenModel
from p2pfl.script.course_backend.repeats import UnendedRound, ask_if_needed
from p2pfl.script.course_backend.trainings import AskedTraining, OptimizerAsks, SiteModel, SiteUpdate, Trainings
from p2pfl.script.course_backend.updates import SentUpdate, TrainedRound, UpdateSender
from p2pfl.script.course_backend.vector import CourseVector
from p2pfl.script.local.state import LoopPlace
from p2pfl.script.stop_checks.large_update import MeanShare
from p2pfl.script.stop_checks.negative_variance import VarianceCheck
from p2pfl.script.stop_checks.training import TrainingChecks
from p2pfl.sums.narrow import WIDE_BITS
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeBytes
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.sums.vectors import Vector
from p2pfl.system.offload import offload
from p2pfl.wire.memory import release_idle
from p2pfl.wire.tensor import TensorSpec

__all__ = ["CourseLoop"]

_NEW_RUN = (
    "give all nodes another name in run=, and load this run's model with p2pfl.load_run before the script opens its "
    "Group"
)


def _require_same_rounds(own: int, planned: int | None) -> None:
    has, had = ("no count" if each == ENDLESS else f"{each} rounds" for each in (own, planned))
    require(
        own == planned,
        f"this script's loop has {has}, but its run has {had}, and cannot change that; keep it, or {_NEW_RUN}",
    )


class _RoundOutcome(NamedTuple):
    """The course's answer to the update of a round."""

    model: SiteModel
    record: MeanRecord
    is_lost: bool
    """Whether the masked sum was lost, so that the course asks for the same round again."""
    is_void: bool
    """Whether the round has no mean: it is lost, or an early end leaves it out."""


class CourseLoop:
    """The only loop of a script in a course."""

    overlap = None  # A course asks for the next training only when it has the mean.

    def __init__(self, program: CourseProgram, settings: LoopSettings, starts: StartJudge | None) -> None:
        self.node = program.seat.node
        self.gate = program.noise.gate
        self.noise = program.noise
        self.stop = program.stop
        self.best = program.best
        self.stage = int(ScriptStage.LOOP)
        self._program = program
        self._report = program.report
        self._seat = program.seat
        self._course = program.seat.course
        self._home = program.seat.home
        self._settings = settings
        self._starts = starts
        self._misses = OwnMisses(program.seat)

        # These need the script's model, so `opening` and `open` make them.
        self.form: FlatTree[Any]
        self.common: SiteModel
        self._model: SharedModel
        self._hooks: OptimizerHooks
        self._vector: CourseVector
        self._trainings: Trainings
        self._deferral: OwnDeferral
        self._checks: TrainingChecks
        self._statistics: tuple[int, ...]
        self._first: OwnFirstWeights
        self._final: FinalWeights
        self._unended: UnendedRound
        self._updates: UpdateSender

        # The script's present round.
        self._round = -1
        self._training: AskedTraining | None = None  # It is None if a restart only repeats the round.
        self._asks: OptimizerAsks | None = None  # A repeated round has them too, since its local state counts.
        self._seats_in_mean: tuple[int, ...] | None = None  # It is None until `round_mean` has the round's outcome.

        # A lost mean.
        self._trained: SiteModel | None = None  # The script trains that round further from these weights of its own.
        self._last_loss: int | None = None  # This is the latest round whose mean this process has seen lost.

        self._mixed: MadeMean | None = None  # In gossip, this is the last mean that this site has made.
        self._last_counted: int | None = (
            None  # See `LoopPlace`. It is found when the script enters the loop, like the next.
        )
        self._is_replay = False
        self._has_finished = False  # This script has called `group.finish`.
        self._is_abandoned = False  # The loop has raised, since a site without consent will not come back.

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
        return self._seat.meeting.patience

    @property
    def why_no_global_model(self) -> str:
        return self._course.why_no_global_model

    @property
    def packed_size(self) -> int:
        return self._vector.nbytes

    def packed(self, content: TreeBytes) -> Vector:
        return self._vector.params(content).view("u1")

    def unpacked(self, packed: Vector) -> TreeBytes:
        return self._vector.content(self._vector.layout.views(packed.view("<f4")))

    @property
    def _start(self) -> SiteModel:
        """The global model of the present round. After a lost mean, `common` is the script's own model instead."""
        if self._training is not None and self.common is self._trained:
            return self._training.start
        return self.common

    # -- the start of the loop ---------------------------------------------------------------------------------------

    def begun_names(self) -> list[str] | None:
        return begun_names(self._seat)

    @asynccontextmanager
    async def opening(self, model: SharedModel) -> AsyncIterator[None]:
        refuse_own_code(self._course.config(), hooks=model.module is not None)
        self._model = model
        self._hooks = OptimizerHooks(model, self._course, self._seat.steering)
        with self._program.turn():
            yield

    async def open(
        self, form: FlatTree[Any], addend: TreeAddend, terms: LoopTerms, frozen: FrozenHashes, checks: TrainingChecks
    ) -> None:
        own_rounds = self._course.rounds_for(self._settings.count)
        self.form = form
        self.common = SiteModel(form.layout.joined(addend.content), 0)
        terms = begun_terms(self._seat, form.layout, terms)
        self._vector = await offload(form.layout.numel, CourseVector, form.layout, self.common.content, terms)
        await self._begin_checks(checks, terms.statistics)
        self._make_parts()
        await self._agree_on_rounds(own_rounds)
        await self._first.compare()
        self._start_course(frozen)
        if self._course.ignores_weights and not self._course.scales_changes:
            self._program.note("this course ignores the weight in round.average, as with course.weights = 'equal'")

    async def _begin_checks(self, checks: TrainingChecks, statistics: tuple[int, ...]) -> None:
        layout = self.form.layout
        # Any algorithm may step beyond the sites' models, as one with momentum at the server does.
        checking = partial(VarianceCheck, layout, self.common.content, (), WIDE_BITS, overshoots=True)
        variances = await offload(layout.numel, checking)
        checks.begin(statistics, variances)
        self._checks = checks
        self._statistics = statistics

    def _make_parts(self) -> None:
        program = self._program
        layout = self.form.layout
        self._trainings = Trainings(program, self._vector)
        self._deferral = OwnDeferral(program, self._trainings)
        seed = self._settings.first_seed
        own = FirstTensors(layout, self.common.content, self._statistics, self.gate, self._model.module, seed)
        self._first = OwnFirstWeights(self._seat, self._model, self._vector, own)
        self._final = FinalWeights(program, self._trainings, self._vector.layout, self._settings.count)
        self._unended = UnendedRound(self._home, layout, self._settings.has_state)
        self._updates = UpdateSender(program, layout, self._vector, self._hooks, self._checks, self._unended)

    async def _agree_on_rounds(self, own: int) -> None:
        """The course needs its number of rounds, which the hub takes from the scripts' reports. Raises ConfigError."""
        facts = self._home.facts
        if facts.rounds and not facts.has_open_count:  # A site that knows of an end must not help to drop the count.
            _require_same_rounds(own, facts.rounds)
        self._report.tell(place=ScriptPlace(ScriptStage.LOOP), rounds=own)
        # `OwnReport._take` ends this wait too, with a verdict of `LoopReferee._end_hopeless_loops`.
        rounds = await self._seat.result_of(self._seat.planned(), unless=self._raise_if_abandoned)
        if own == ENDLESS != rounds:
            await self._drop_count()
            return
        _require_same_rounds(own, rounds)
        if own != ENDLESS and self._course.is_star and not self._seat.is_server:
            self._seat.start(partial(self._refuse_once_endless, own))

    async def _refuse_once_endless(self, own: int) -> None:
        """Stop a script that still has its count, if the others have dropped theirs while its site was away."""
        await wait_while(self.node, lambda: not self._seat.meeting.has_no_count_at_hub, None)  # The hub's news ends it.
        raise ConfigError(f"this script's loop has {own} rounds, but its run has become endless; take the count out")

    async def _drop_count(self) -> None:
        """Wait until the server has made a run with a count endless. Raises ConfigError if it keeps the count."""
        seat = self._seat
        meeting = seat.meeting

        def is_decided() -> bool:
            self._raise_if_abandoned()
            return meeting.has_no_count_at_hub or self._report.verdict == "keep count" or seat.missed.is_over

        with self.node.waiting("all sites to reach group.rounds without a count"):
            # `LoopReferee._judge_count` decides, and `ScriptMeeting.news` or `OwnReport._take` ends this wait.
            await seat.until(is_decided)
        require(
            meeting.has_no_count_at_hub,
            f"this script's loop has no count, but its run has begun with {self._home.facts.rounds} rounds; if rounds "
            "remain, stop all nodes, also the server, take the count out at every site, and start them again; or else "
            f"{_NEW_RUN}",
        )
        meeting.drop_count()

    def _start_course(self, frozen: FrozenHashes) -> None:
        # The node accepts a large message only if it knows the shape of its tensors.
        self.node.agree((TensorSpec(MODEL, "f32", (self._vector.layout.numel,)),))
        code = OwnCode(
            fit=self._trainings.fit,
            score=None,
            check=partial(self._vector.check, frozen=frozen),
            entered=lambda *_: None,
            first=self._first.offer,
            concluded=self._final.note_concluded,
            hooks=self._model.module is not None,
        )
        self._seat.steering.on_lost = self._note_lost
        if not self._course.has_server:
            self._seat.steering.on_mean = self._note_mixed
        self._seat.start(partial(self._seat.run_course, code, self._vector.layout))

    def _note_lost(self, round: int) -> None:
        self._program.lost_round = round
        # A node that is stopping has dropped its answer, so it takes any repeated request for that of a lost sum.
        if self._report.told.exit is None:
            self.node.emit(MeanLost(round))

    async def _note_mixed(self, mean: MadeMean) -> None:
        self._mixed = mean
        await self._seat.means.note(mean)

    # -- the start of a round ----------------------------------------------------------------------------------------

    async def pause(self, seconds: float) -> None:
        # The writes that `_await_news` names end this wait, since the others would wait for this site from then on.
        await self._seat.until(self._look_for_news, seconds)

    async def round_after(self, last: int | None) -> int | None:
        await self._program.cancelled_mean.resume()
        repeated = self._deferral.repeat()
        if repeated is not None:
            self._program.begin_round()
            return repeated
        # The last round ends before the wait. The others' calls in it would wait for this script otherwise.
        if last is not None:
            self.forget_unended()
            self._report.end_half()
        with self._awaiting_model():
            await self._await_news()
        number = await self._take_training()
        await self._misses.catch_up(self.common.rounds)
        if last is None:
            number = await self._enter_loop(number)
        if number is not None:
            self._begin_round(number)
        else:
            self._raise_if_short()
            self._final.raise_if_lacking()
        if last is None and self._starts is not None:
            self._starts.open_loop(number, self.common.rounds)
        return number

    def repeat_round(self, number: int) -> bool:
        return False  # The course asks for that training again by itself.

    def _raise_if_short(self) -> None:
        shortage = self._program.shortage
        if shortage is None or self.noise.is_spent:
            return
        if shortage == "weights" and self._program.is_awaited_as_quiet:  # the others have given up first
            raise abandoned_as_quiet(self.common.rounds, self._settings.count)
        raise abandoned(self.common.rounds, self._settings.count, shortage)

    def forget_unended(self) -> None:
        """Call it when the script has ended its round, or has left the group without an error.

        `close` cannot tell an error from `break`. After an error, a restart must run the whole round again.
        """
        if self._seats_in_mean is not None:
            self._unended.forget()

    async def _take_training(self) -> int | None:
        """Make the next model the `common` one. Returns the round that trains it, or None if the loop is over."""
        self._training = None if self._program.shortage else self._trainings.due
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
        await self._first.replace_by(self.common)
        self._last_counted = await self._misses.last_counted(self.common.rounds)
        first = due
        repeated = await self._go_back()
        if repeated is not None:
            self._training = None  # It stays open, and is the next one after the repeated round.
            self._program.repeated_round = repeated
            first = repeated
        is_lost = repeated == self.common.rounds and not self._is_replay  # Any other repeated round has its mean.
        self._report.tell(place=ScriptPlace(ScriptStage.LOOP), first_round=first, joins=False, returns_to_loss=is_lost)
        return first

    async def _go_back(self) -> int | None:
        """Prepare to run a round again, if one of the reasons in repeats.py holds. Returns that round."""
        # The local state comes first, since it needs its round whatever the adder says.
        unended = self._unended.start_before(self.common.rounds)
        if unended is not None:
            self.common = unended
            self._is_replay = True
            self._asks = self._unended.asks_of(unended.rounds) or self._asks
            return unended.rounds
        # No call waits for this site in a new run, or after the run. In a sampled round, it has lost its turn.
        has_begun = self.common.rounds > 0 or self._program.lost_round == 0
        if not has_begun or not self._course.is_in_step or self._home.facts.has_left:
            return None
        return await ask_if_needed(self._program, self.common.rounds - 1)

    def _begin_round(self, number: int) -> None:
        self._round = number
        self._misses.begin_round()
        self._program.lost_round = None
        self._report.move_to(ScriptPlace(ScriptStage.LOOP, number))
        self._program.begin_round()

    def note_loaded(self, model: GlobalModel) -> None:
        """Bind the script's masked pooled calls to the global model that it has now; see received.py."""
        course = self._course
        start = self._start
        # Between two rounds of a hierarchy's root, the sites below each edge server have a model of their own.
        is_of_edge = start.rounds % course.trainings != 0 and start is not self._final.model
        is_shared = course.has_server and course.is_masked and not is_of_edge
        self._program.received.model = self._given(start) if is_shared else None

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
        self._hooks.remove()
        if self._asks is not None:
            self._hooks.begin(self._asks, continues=self.common is self._trained)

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
                        self.node.waiting(lambda: model + self._seat.advice(), kind=self._deferral.wait_kind)
                    )
                yield
        finally:
            self._report.tell(awaits_model=False)

    async def _await_news(self) -> None:
        # Three writes end this wait: `Trainings.fit` adds a training, `ScriptSeat.run_course` sets `meeting.is_over`,
        # or `OwnReport._take` stores a verdict of `LoopReferee._end_hopeless_loops`.
        await self._seat.until(self._look_for_news)

    def _look_for_news(self) -> bool:
        """Return whether the course has asked for a training or has ended, or the adder has given the loop up.

        The last is noted in `program.shortage` at once, since the report drops a verdict when the script moves on.
        """
        self._raise_if_abandoned()
        verdict = self._report.verdict
        if isinstance(verdict, str) and verdict in SHORTAGE_WORDS:
            self._program.shortage = verdict
        return bool(self._trainings.due or self._seat.meeting.is_over or self._program.shortage)

    def _raise_if_abandoned(self) -> None:
        verdict = self._report.verdict
        if isinstance(verdict, LastingAbsence):
            self._is_abandoned = True
            raise TooFewMembers(f"the loop cannot go on without {verdict.words(self._seat.shown_folder)}")

    async def _newest_model(self) -> SiteModel:
        """The model that the news has brought. Call it after `_await_news`."""
        if self._program.shortage is not None:  # The loop ends with the model that it has, even if a training is due.
            return self.common
        due = self._trainings.due
        if due is not None:
            return due.start
        return await self._final.load()

    # -- the mean ----------------------------------------------------------------------------------------------------

    @contextmanager
    def averaging(self) -> Iterator[None]:
        with self._program.turn(), self._program.cancelled_mean.resumed_by(self._add_nothing):
            yield

    async def round_mean(self, read: Callable[[], FlatTree[Any]], weight: float) -> RoundMean:
        before = self._start
        with self._misses.averaging(self._round + 1, weight):
            sent = await self._send_update(before, read, weight)
        with self._program.cancelled_mean.resumed_by(partial(self._resume_mean, before, sent, weight)):
            return await self._mean_after(before, sent, weight)

    async def _add_nothing(self) -> None:
        """Give the weight 0 for an update that was cancelled before it left. The script may have changed it since."""
        if self._deferral.round is None:  # `_resume_training` may have asked for a training that has yet to come.
            await self._await_news()
        self._training = self._deferral.training(self._round) or self._training
        sent = SentUpdate(0, set())
        self._updates.hand_over(self._training, SiteUpdate(None), sent)
        with self._program.cancelled_mean.resumed_by(partial(self._resume_mean, self._start, sent, 0)):
            await self._resume_mean(self._start, sent, 0)

    async def _resume_mean(self, before: SiteModel, sent: SentUpdate, weight: float) -> None:
        await self._mean_after(before, sent, weight)
        # The script's values stem from the model before. A server could use that to read them beside known ones.
        if not self._seat.floors.needs_all_sites:
            self.note_loaded(self.common)

    async def _mean_after(self, before: SiteModel, sent: SentUpdate, weight: float) -> RoundMean:
        awaiting = self._deferral.awaiting_mean(sent, weight)
        with self._misses.averaging(self._round + 1, weight), awaiting, self._awaiting_model():
            outcome = await self._await_outcome(sent)
        if outcome is None:
            return self._defer(before, sent)
        self._take_model(before, outcome)
        if outcome.is_lost and sent.weight > 0 and self._trains_further:
            self._trained = SiteModel(sent.copy_trained(), self._round)  # `GroupRounds` is about to overwrite it.
        self._move_past_mean(outcome)
        # The course may take an update and still make the mean without it, so only the record can tell.
        record = outcome.record
        is_counted = sent.is_taken and sent.weight > 0 and self._seat.meeting.seat in record.seats
        self._program.last = LastResult(self.form, self.common.content, record.ids, is_counted)
        if is_counted:
            await self._check_share(before, record, sent.weight)
        await self._misses.note_mean(self._round + 1, record, sent, self.common.rounds)
        self._raise_if_short()
        return RoundMean(self.common, is_counted, is_withdrawn=sent.is_withdrawn, is_lost=outcome.is_lost)

    async def _send_update(self, start: SiteModel, read: Callable[[], FlatTree[Any]], weight: float) -> SentUpdate:
        self._report.end_work(CallId("round.average", position=Position(ScriptStage.LOOP, self._round)))
        if self._deferral.round is not None:
            await self._resume_training(weight)
        sent = await self._updates.send(TrainedRound(self._round, start.content, self._training), read, weight)
        # The half ends only now, since the sum of the weights is a pooled call within it.
        self._report.end_half()
        return sent

    async def _resume_training(self, weight: float) -> None:
        """Find the request that the update of a deferred round answers. With none, the course keeps the weight 0."""
        if weight:
            self._deferral.reopen()
            with self._awaiting_model():
                await self._await_news()
        self._training = self._deferral.training(self._round) or self._training

    def _defer(self, start: SiteModel, sent: SentUpdate) -> RoundMean:
        self._unended.forget()  # No update has left.
        self.common = start
        self._trained = None
        self._deferral.begin(self._round)
        self._program.last = LastResult(self.form, start.content, (), is_counted=False)
        return RoundMean(start, is_counted=False, is_deferred=True, is_withdrawn=sent.is_withdrawn)

    async def _await_outcome(self, sent: SentUpdate) -> _RoundOutcome | None:
        """None if the mean is deferred. The model comes first, since a later one shows that the round is committed."""
        model = await self._model_after(sent)
        if model is None:
            return None
        is_lost = self._program.lost_round == self._round == model.rounds and model is not self._final.model
        is_lost |= self._report.told.returns_to_loss
        is_void = is_lost or self._seat.meeting.is_cut(self._round)
        record = MeanRecord()
        if not (is_void or self._program.shortage):
            record = await self._updates.fetch_record(self._round, sent)
        return _RoundOutcome(model, record, is_lost, is_void)

    async def _model_after(self, sent: SentUpdate) -> SiteModel | None:
        """The model that `round.average` loads. In the last round it is the final one, even after an early end."""
        # The next training of a sampled site may be many rounds away, so such a site fetches its own round's mean.
        if sent.is_taken and self._course.returns_means:
            mean = await self._fetch_sampled_mean()
            if mean is not None:
                return mean
        await self._seat.until(self._ends_wait_for_mean)
        return await self._newest_model() if self._look_for_news() else None

    def _ends_wait_for_mean(self) -> bool:
        # Beside the writes that `_await_news` names, `OwnReport._take` stores the verdict of `LoopReferee._defer_mean`.
        return self._look_for_news() or self._deferral.is_due

    async def _fetch_sampled_mean(self) -> SiteModel | None:
        """The mean of the present round. It is None if other news comes first, or the server no longer has it."""
        # The calls after a sampled mean wait only for the sites that are in that half; see `Whereabouts.company`.
        self._report.move_to(ScriptPlace(ScriptStage.LOOP, self._round, is_after_mean=True))
        fetching = self._seat.desk.fetch_mean(self._round + 1, self._vector.layout)
        # The server answers after its `ModelDesk.publish`. The writes that `_await_news` names end this wait too.
        weights = await self._seat.result_of(fetching, unless=self._ends_wait_for_mean)
        if weights is not None:
            return await self._trainings.site_model(weights, self._round + 1)
        has_news = self._ends_wait_for_mean()
        if not (has_news or self._seat.meeting.is_over_at_hub):
            # The next model may be far off, so the calls of this half must not wait for this script.
            self._report.move_to(self._report.place.beyond)
        return None

    def _take_model(self, before: SiteModel, outcome: _RoundOutcome) -> None:
        after = self._final.corrected(outcome.model, outcome.record.rounds)
        # A loop that is given up ends with the last global model, also if the script has trained on from its own.
        self.common = before if self._program.shortage else after
        self._trained = None

    @property
    def _trains_further(self) -> bool:
        """Whether this site repeats a lost round from its own weights, as peers do. No update then enters two sums."""
        if self._seat.floors.needs_all_sites:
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
        has_calls = outcome.is_lost and not self._settings.is_endless and self._last_loss != self._round
        self._program.is_round_void = not has_calls
        if outcome.is_lost:
            self._last_loss = self._round
        # The place is in the round before, and `move_to` would not go back there.
        self._report.tell(place=place.after_loss if has_calls else place, returns_to_loss=False)

    async def _check_share(self, before: SiteModel, record: MeanRecord, weight: float) -> None:
        after = self.common
        mixed = self._mixed
        # The step to the agreed model of gossip is no site's accident, so the last mean before it is judged.
        if after is self._final.model and mixed is not None:
            weights = self._vector.layout.views(mixed.params.numpy())
            after = await self._trainings.site_model(weights, mixed.round + 1)
        if after.rounds == before.rounds + 1:
            total = record.weight if record.weight > weight else weight * record.members  # a course may ignore weights
            with self.stop.judging(self.stage, after.rounds):
                self._checks.check_share(after.content, MeanShare(record.members, weight / total))

    # -- the end -----------------------------------------------------------------------------------------------------

    async def finish(self, rounds: int | None) -> None:
        self._has_finished = True
        # A straggler may have loaded a later model than its round's, and the run cannot end before that one.
        # Neither can it end before a mean that the others have made while this site's round was deferred.
        due = None if self._deferral.round is None else self._trainings.due
        self._seat.meeting.end_after(max(rounds or 0, (self.common if due is None else due.start).rounds))

    def close(self, *, was_entered: bool) -> None:
        self._hooks.remove()
        self._program.cancelled_mean.rest = None
        if not was_entered:  # The loop has failed to open, so there is no round to end and no exit to report.
            return
        self.common = self._start  # `GroupRounds` loads it next, and it must be a global model.
        if self._starts is not None and not self.stop.is_stopped:  # accepting the stop may need an edit of the script
            self._starts.end_loop(self.common.rounds, is_over=self.common is self._final.model)
        leaving = None
        if self.common is not self._final.model:
            leaving = self._leave_early()
        elif not self._has_finished:
            self._final.tell_if_cut_short()
        self._report.tell(place=ScriptPlace(ScriptStage.AFTER), exit=leaving, joins=False)

    def counts(self) -> MeansCounted | None:
        return self._misses.counts()

    def _leave_early(self) -> LoopExit:
        """Make the report of an exit without the final model."""
        rounds = self.common.rounds
        leaving = LoopExit(self._report.place, rounds, company_of_exit(self._program, self._seats_in_mean))
        has_given_up = self._deferral.round is not None and not self._settings.is_endless
        if self._program.shortage is None and not (self._is_abandoned or has_given_up):
            # Only `finish` ends an endless loop. A service that is stopped leaves it, and all may be stopped at once.
            return replace(leaving, is_settled=self._settings.is_endless)
        # All scripts leave in a shortage. Their exits are settled, or the adder would take them for the end of the run.
        return replace(leaving, is_settled=True, is_forced=True)

    async def tell_if_behind(self) -> None:
        """Say so if the script lacks the final model, for which `break` could not wait. Call it after the course."""
        if self._report.has_left_alone:  # `OwnReport` has warned already.
            return
        final = await self._final.load()
        self._final.raise_if_lacking()
        if not self.form.layout.are_equal(final.content, self.common.content):
            self._program.note(
                "the script has left its loop without the run's final model; call group.finish() in place of break, "
                "or load that model with p2pfl.load_run"
            )

    def tell_if_finished(self, *, is_in_place: bool) -> None:
        count = self._settings.count
        self.node.emit(finished_note("the run", self._final.rounds, count, is_in_place=is_in_place, can_grow=False))
