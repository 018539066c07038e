"""Opens a script's loop in a course: builds its parts, agrees on the number of rounds, and starts the course."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from p2pfl.bounds import ENDLESS
from p2pfl.course.hosting.joining.driver import OwnCode
from p2pfl.course.own_code import refuse_own_code
from p2pfl.errors import ConfigError, require
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.peer_protocol.calls.frozen import FrozenHashes
from p2pfl.peer_protocol.calls.results import LoopTerms
from p2pfl.rounds.messages import MODEL
from p2pfl.script.backend.first_weights import FirstTensors
from p2pfl.script.backend.interface import StartJudge
from p2pfl.script.backend.models import SharedModel
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.course_backend.pooling.program import CourseProgram
from p2pfl.script.course_backend.run.messages import ScriptPlace, ScriptStage
from p2pfl.script.course_backend.seat import ScriptSeat
from p2pfl.script.course_backend.site.deferrals import RoundDeferral
from p2pfl.script.course_backend.site.final_weights import FinalWeights
from p2pfl.script.course_backend.site.first_weights import InitialWeights, begun_names, begun_terms
from p2pfl.script.course_backend.site.hooks import SiteHooks
from p2pfl.script.course_backend.site.loop import CourseLoop
from p2pfl.script.course_backend.site.misses import MissTracker
from p2pfl.script.course_backend.site.optimizer_hooks import OptimizerHooks
from p2pfl.script.course_backend.site.records import RecordClient
from p2pfl.script.course_backend.site.repeats import SavedRoundStart
from p2pfl.script.course_backend.site.trainings import SiteModel, TrainingQueue
from p2pfl.script.course_backend.site.updates import UpdateSender
from p2pfl.script.course_backend.site.vector import CourseVector
from p2pfl.script.stop_checks.negative_variance import VarianceCheck
from p2pfl.script.stop_checks.training import TrainingChecks
from p2pfl.sums.narrow import WIDE_BITS
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.system.offload import offload
from p2pfl.wire.tensor import TensorSpec

__all__ = ["CourseOpener"]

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


class CourseOpener:
    """The `LoopOpener` of a course."""

    def __init__(
        self, seat: ScriptSeat, program: CourseProgram, settings: LoopSettings, starts: StartJudge | None
    ) -> None:
        self.node = seat.node
        self.noise = program.noise
        self.stop = program.stop
        self.loop: CourseLoop | None = None
        """The result of `open`, if that has returned."""
        self._seat = seat
        self._program = program
        self._settings = settings
        self._starts = starts
        self._report = program.report
        self._meeting = seat.meeting
        self._missed = seat.missed
        self._tasks = seat.tasks
        self._course = seat.course
        self._home = seat.home

    def begun_names(self) -> list[str] | None:
        return begun_names(self._home)

    @asynccontextmanager
    async def opening(self, model: SharedModel) -> AsyncIterator[None]:
        refuse_own_code(self._course.config(), hooks=model.module is not None)
        with self._program.turn():
            yield

    async def open(
        self, model: SharedModel, form: FlatTree[Any], addend: TreeAddend, terms: LoopTerms, frozen: FrozenHashes
    ) -> CourseLoop:
        own_rounds = self._course.rounds_for(self._settings.count)
        loop = await self._build(self._seat, model, form, addend, begun_terms(self._home, form.layout, terms))
        await self._agree_on_rounds(own_rounds)
        await loop.first.compare()
        self._start_course(loop, frozen, has_hooks=model.module is not None)
        if self._course.ignores_weights and not self._course.scales_changes:
            self._program.note("this course ignores the weight in round.average, as with course.weights = 'equal'")
        self.loop = loop
        return loop

    def abandon(self) -> None:
        """There is no round to end, and no exit to report."""

    async def _build(
        self, seat: ScriptSeat, model: SharedModel, form: FlatTree[Any], addend: TreeAddend, terms: LoopTerms
    ) -> CourseLoop:
        meeting = self._meeting
        program = self._program
        settings = self._settings
        gate = self.noise.gate
        layout = form.layout
        content = layout.joined(addend.content)
        vector = await offload(layout.numel, CourseVector, layout, content, terms)
        # Any algorithm may step beyond the sites' models, as one with momentum at the server does.
        variances = await offload(layout.numel, partial(VarianceCheck, layout, content, (), WIDE_BITS, overshoots=True))
        checks = TrainingChecks(self.node, gate, layout, terms.statistics, variances, is_endless=settings.is_endless)
        optimizer = OptimizerHooks(model, self._course)
        trainings = TrainingQueue(meeting, seat.store, seat.missed, seat.tasks, seat.runner, program.report, vector)
        unended = SavedRoundStart(self._home, layout, settings.has_state)
        records = RecordClient(meeting, seat.means, seat.results, seat.missed, seat.tasks)
        own = FirstTensors(layout, content, terms.statistics, gate, model.module, settings.first_seed)
        return CourseLoop(
            meeting=meeting,
            tasks=seat.tasks,
            store=seat.store,
            missed=seat.missed,
            program=program,
            settings=settings,
            starts=self._starts,
            form=form,
            common=SiteModel(content, 0),
            vector=vector,
            checks=checks,
            optimizer=optimizer,
            trainings=trainings,
            updates=UpdateSender(meeting, program, trainings, vector, optimizer, checks, unended),
            deferral=RoundDeferral(meeting, seat.progress, program, trainings),
            unended=unended,
            first=InitialWeights(meeting, seat.comparison, seat.tasks, seat.policy.options, model, vector, own),
            final=FinalWeights(meeting, seat.store, seat.means, trainings, vector.layout, settings.count),
            records=records,
            misses=MissTracker(meeting, seat.means, records, seat.results.last_mean),
        )

    async def _agree_on_rounds(self, own: int) -> None:
        """The course needs its number of rounds, which the hub takes from the scripts' reports. Raises ConfigError."""
        facts = self._home.facts
        if facts.rounds and not facts.has_open_count:  # A site that knows of an end must not help to drop the count.
            _require_same_rounds(own, facts.rounds)
        self._report.tell(place=ScriptPlace(ScriptStage.LOOP), rounds=own)
        # `ProgressReporter.hear_verdict` ends this wait too, with a verdict of `LoopReferee._end_hopeless_loops`.
        rounds = await self._tasks.result_of(self._seat.planned(), unless=self._report.raise_if_abandoned)
        if own == ENDLESS != rounds:
            await self._drop_count()
            return
        _require_same_rounds(own, rounds)
        if own != ENDLESS and self._course.is_star and not self._meeting.is_server:
            self._tasks.start(partial(self._refuse_once_endless, own))

    async def _refuse_once_endless(self, own: int) -> None:
        """Stop a script that still has its count, if the others have dropped theirs while its site was away."""
        await wait_while(self.node, lambda: not self._meeting.has_no_count_at_hub, None)  # The hub's news ends it.
        raise ConfigError(f"this script's loop has {own} rounds, but its run has become endless; take the count out")

    async def _drop_count(self) -> None:
        """Wait until the server has made a run with a count endless. Raises ConfigError if it keeps the count."""
        meeting = self._meeting

        def is_decided() -> bool:
            self._report.raise_if_abandoned()
            return meeting.has_no_count_at_hub or self._report.verdict == "keep count" or self._missed.is_over

        with self.node.waiting("all sites to reach group.rounds without a count"):
            # `LoopReferee._judge_count` decides, and its verdict or `ScriptMeeting.news` ends this wait.
            await self._tasks.until(is_decided)
        require(
            meeting.has_no_count_at_hub,
            f"this script's loop has no count, but its run has begun with {self._home.facts.rounds} rounds; if rounds "
            "remain, stop all nodes, also the server, take the count out at every site, and start them again; or else "
            f"{_NEW_RUN}",
        )
        meeting.drop_count()

    def _start_course(self, loop: CourseLoop, frozen: FrozenHashes, *, has_hooks: bool) -> None:
        layout = loop.vector.layout
        # The node accepts a large message only if it knows the shape of its tensors.
        self.node.agree((TensorSpec(MODEL, "f32", (layout.numel,)),))
        code = OwnCode(
            fit=loop.trainings.fit,
            score=None,
            check=partial(loop.vector.check, frozen=frozen),
            entered=lambda *_: None,
            first=loop.first.offer,
            concluded=loop.final.note_concluded,
            hooks=has_hooks,
        )
        self._tasks.start(partial(self._seat.run_course, SiteHooks(self._seat, loop), code, layout))
