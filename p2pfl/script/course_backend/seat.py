"""One node in the course of a script, from its seat to its end: a site, a server or an edge server.

Its life has four stages: `running` starts the node, `take_seat` joins the run, `run_course` makes the rounds, and
`leave` stays for as long as other nodes need this one.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from contextvars import copy_context
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from p2pfl.course.config import idle_notes
from p2pfl.course.hosting.joining.driver import OwnCode
from p2pfl.course.hosting.joining.policy_check import PolicyCheck
from p2pfl.course.hosting.joining.resume import concluded
from p2pfl.course.hosting.node_process.contact import remembered
from p2pfl.course.hosting.node_process.newcomer_port import open_port
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.course.hosting.running import print_saved_report
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.hosting.stored_settings import store_as_endless
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.own_code import why_not_script
from p2pfl.course.policy.rules import SiteFacts, consents
from p2pfl.course.runs.script_folders import COURSE_RUN
from p2pfl.errors import ConfigError, CourseError, JournalError, LinkClosed, P2pflError, RunReplaced
from p2pfl.host.interruption import interrupted_by
from p2pfl.host.known_addresses import dial_remembered
from p2pfl.host.own_port import listen_as_listed
from p2pfl.journal.journal import Journal
from p2pfl.journal.owned import make_owned_folder
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.node.waits.outlasting import outlast_cancellations
from p2pfl.privacy.gate import Gate
from p2pfl.rounds.durable import NotDurable
from p2pfl.rounds.steering import Steering
from p2pfl.script.backend.best_file import LoopId
from p2pfl.script.backend.best_models import BestModels, BestPlace, BestServer
from p2pfl.script.backend.first_comparison import FirstComparison
from p2pfl.script.backend.run_stop import RunStop, StopPlace
from p2pfl.script.course_backend.adder import ScriptAdder
from p2pfl.script.course_backend.attendance import StarAttendance, place_in_run
from p2pfl.script.course_backend.course import ScriptCourse
from p2pfl.script.course_backend.finished_runs import FinishedRuns
from p2pfl.script.course_backend.means import MeanBook
from p2pfl.script.course_backend.meeting import ScriptMeeting
from p2pfl.script.course_backend.messages import ScriptPlace, ScriptStage
from p2pfl.script.course_backend.missed_end import EndWatch
from p2pfl.script.course_backend.model_desk import NO_FINAL_MODEL, FetchedModel, ModelDesk
from p2pfl.script.course_backend.newer_model import NewerModel
from p2pfl.script.course_backend.record import RunHome
from p2pfl.script.course_backend.referee import LoopReferee
from p2pfl.script.course_backend.results import ScriptResults
from p2pfl.script.course_backend.whereabouts import Whereabouts
from p2pfl.sums.absence_rule import AbsenceRule
from p2pfl.sums.absences.exchange import ConsentExchange
from p2pfl.sums.absences.late_sites import LateSites
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.text import joined

__all__ = ["ScriptSeat", "at_home", "make_home"]


_ENDING_SECONDS = 5.0  # A course that has just got the final model has so long to save it.
_QUESTION_SECONDS = 1.0  # A late site that has just been linked has so long to ask for the end.
_SAVE_SECONDS = 5.0  # between two attempts on a full disk
_START_ANY = "if the others have finished, start any one of their scripts again"
_SUMS = "courses.sums"  # It lies in the script's folder, so that `sessions_per_hour` counts over all its runs.


class _EndMissed(CourseError):
    """The others have finished while this node, or its edge server, was away."""

    fetched: FetchedModel | None = None
    """In gossip, their final model, if they offer one."""


def at_home(options: NodeOptions, home: Path) -> NodeOptions:
    """The options with the folder of a run, which is made. Raises ConfigError."""
    make_home(home)
    return replace(options, runs=home, run=COURSE_RUN, fresh=False, shows_command=False)


def make_home(home: Path) -> None:
    """Make the folder of a run. Raises ConfigError."""
    try:
        for folder in (home.parent.parent, home.parent, home):
            make_owned_folder(folder)
    except OSError as error:
        raise ConfigError(f"folder: {home} cannot be written ({error.strerror}); name another one") from error


class ScriptSeat:
    """Owns the roles and the background tasks of one node in one run.

    The script never awaits these tasks. So all of its waits go through `until`, which raises the first error of any.
    """

    def __init__(
        self, course: ScriptCourse, options: NodeOptions, process: NodeProcess, gate: Gate | None = None
    ) -> None:
        """`options`: see `at_home`. `gate`: that of this seat's script, if any. Raises UserError and JournalError."""
        self.course = course
        self.process = process
        self.node = process.node
        self.home = RunHome(options.runs)
        self.home.on_unsaved = self._tell_of_unsaved
        self.was_finished = self.home.facts.has_left
        """Whether this node had finished the run before it was started."""
        if not self.home.facts.run:  # This check only spares the start of a run, so it never stops one.
            refusal = why_not_script(course.config())
            if refusal:
                raise ConfigError(refusal)
        self.meeting = ScriptMeeting(self.node, course, self.home, options)
        self.results = ScriptResults(self.node, self.home, course)
        self.comparison = FirstComparison(self.node, lambda: [*filter(self.meeting.is_here, self.node.peers)])
        self.means = MeanBook(self.meeting, self.results)
        self.desk = ModelDesk(self.meeting)
        self.places = Whereabouts(self.meeting, self.means)
        place = StopPlace(self.node, self.home.path, self.meeting.is_member, self._adds, self.desk.keep_before)
        self.stop = RunStop(place, gate)
        self.finished = FinishedRuns(self.node, course, self.home.path.parent.parent, options, self.meeting)
        self.meeting.seat_in_finished = self.finished.seat_for
        self.best = BestModels(BestPlace(self.node, self.home.path, self._partners, self.finished.folder_for))
        self.missed = EndWatch(self.meeting, self.places, self.results)
        self.attendance = StarAttendance(self.meeting, self.places)
        self.steering = Steering(self.means.note)
        self.referee = LoopReferee(self.meeting, self.places, self.means, self.attendance, self.steering)
        self.referee.advice = self.advice
        self.newer = NewerModel(self.meeting, self.desk, self.means, self.steering, self._fail)
        self.steering.lifted_limits = course.lifted_limits
        self.steering.scales_changes = course.scales_changes
        self.steering.before_round = self._before_round
        self.steering.has_later_sites = lambda: any(each.told.place.round > 0 for each in self.places.last.values())
        self.steering.on_refusal = self._fail
        self.steering.awaits_company = lambda: self.missed.is_alone
        self.steering.has_gone_on = self.missed.has_gone_on
        if course.shape.can_grow:
            self.steering.seats = self.meeting.roll.in_rounds
        self.policy = PolicyCheck(self.node, options, process.display, process.board.sent, own_kinds=course.own_kinds)
        self.policy.wording = course.wording
        self.policy.has_own_roles = True  # A program can add them to its node at any time, as among peers.
        self.policy.sums_file = self.home.path.parent.parent / _SUMS
        self.shown_folder = ""
        """The folder of this seat's script, as `p2pfl leave-out` takes it; empty if there is none."""
        self.is_own_program = False
        """Whether this node is a server that no script has started, and so may wait for them after all have left."""
        self.is_stopping = False
        self._options = options
        self._own_records = ExitStack()
        self._tasks: list[asyncio.Task[None]] = []
        # A simulation switches to a script's globals for the tasks that the script starts. Ours need this context.
        self._context = copy_context()
        self._failure: Exception | None = None

    def _adds(self) -> bool:
        return self.places.adder() == self.node.id

    def _partners(self) -> list[Peer]:
        """A site also asks a server that has gone on to another run."""
        if self.meeting.seat:
            return [peer for peer in self.node.peers if peer.id == self.home.facts.hub]
        return [peer for peer in self.node.peers if self.meeting.is_member(peer)]

    @cached_property
    def floors(self) -> SiteMinimums:
        """The site's rules for the sums that it enters. Read it after `take_seat`, since it needs the run and hub."""
        floors = self.policy.floors(terms_of(self.course.config()), self.home.facts.run, self.home.facts.hub)
        record = floors.record if floors.sessions_per_hour else None  # Only that rule needs it for pooled calls.
        return replace(floors, all_read=not self.course.has_server, record=record)

    # -- the node ----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def running(self, *, trains: bool) -> AsyncIterator[None]:
        """Run the node during the block. Raises UserError and ListenFailed."""
        node = self.node
        async with AsyncExitStack() as held:
            held.callback(self.results.close)
            self._check_course(trains=trains)  # A course that the policy forbids is refused before there is any link.
            self.process.board.curves = self.results.curves
            self.process.board.sent.recall(self.home.path)
            held.enter_context(self._own_records)
            self._keep_own_records()
            node.add(self.meeting, self.places, self.steering, self.finished, self.comparison, self.best)
            node.announce_pauses()  # A script may hold the GIL, and the peers must not take this node for dead then.
            held.push_async_callback(self._stop)
            is_up = asyncio.Event()
            self.start(lambda: self._keep_up(is_up))
            await is_up.wait()  # `_keep_up` sets it, also if the node cannot start.
            await self._raise_any_failure()
            yield

    def _check_course(self, *, trains: bool) -> None:
        """Hold the course against this node's policy, and warn of settings that have no effect."""
        self.policy.check(terms_of(self.course.config()), SiteFacts(trains=trains, own_course=True, own_code=True))
        unused = self.course.unused()
        if unused:
            self.policy.warn(
                f"{joined(unused)} is not used, because the script has the model, data and training; leave that out"
            )
        for note in idle_notes(self.course.config()):
            self.policy.warn(note)

    async def _keep_up(self, is_up: asyncio.Event) -> None:
        """Run the node in a task of its own. A host that cannot go on ends its task, which must not be the script's."""
        try:
            async with self.process.up():
                await self._listen()
                is_up.set()
                try:
                    await asyncio.Future()  # Only a cancellation ends this wait, usually that of `_stop`.
                except asyncio.CancelledError:
                    # After the course, this is a normal end. `up` would say that the same command resumes the run.
                    if not self.meeting.is_over:
                        raise
        finally:
            is_up.set()

    async def _listen(self) -> None:
        """Open a port for a site of gossip that has none, since neighbours dial each other."""
        node = self.node
        options = self._options
        if self.course.has_server or node.addresses or options.dial_only:
            return
        if len(options.peers) > 1:  # A list of hosts may name this one, and the others then dial that port.
            failure = await listen_as_listed(node, options.peers, len(self.course.sites))
            if failure:
                raise failure
        await open_port(node, options, Journal(self.home.disk, ""), self.process.display.line)
        node.dialler.hurry()

    async def _stop(self) -> None:
        """End the tasks one by one, the latest first. The first one runs the node, which all others need."""
        self.is_stopping = True

        async def in_order() -> None:
            for task in reversed(self._tasks):
                task.cancel()
                await asyncio.wait([task])

        def all_at_once() -> None:
            for task in self._tasks:
                task.cancel()

        await outlast_cancellations(asyncio.create_task(in_order()), hurry=all_at_once)

    # -- tasks, and waits that notice their errors -------------------------------------------------------------------

    def start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work` in the background, at most until the end of `running`."""

        async def guarded() -> None:
            try:
                await work()
            except Exception as error:  # noqa: BLE001 - `until` raises it
                self._fail(error)

        self._tasks.append(asyncio.create_task(guarded(), context=self._context.copy()))

    def _fail(self, error: Exception) -> None:
        if isinstance(error, P2pflError):
            error.word_for(self.course.wording)
        # The first error is kept, unless it is LinkClosed. That only follows from a stop, whose cause may come later.
        if self._failure is None or isinstance(self._failure, LinkClosed):
            self._failure = error
        self.node.notify_change()

    async def until(self, condition: Callable[[], object], seconds: float | None = None) -> None:
        """Wait for a condition whose writers call `notify_change`, but at most so long.

        `_fail` and a stop of the node end every such wait too, and this then raises the cause.
        """
        with suppress(LinkClosed):
            await wait_while(self.node, lambda: not (self._failure or condition()), seconds)
        if not self.node.is_running:
            await asyncio.wait(self._tasks[:1])  # This is `_keep_up`, which ends with the reason for the stop.
            raise self._failure or LinkClosed("this node has stopped")
        if self._failure is not None:
            raise self._failure

    async def _raise_any_failure(self) -> None:
        await self.until(lambda: True)

    async def result_of[ResultT](
        self, work: Coroutine[Any, Any, ResultT], unless: Callable[[], object] = bool
    ) -> ResultT | None:
        """Await a question to another node as `until` would. Gives None once `unless` holds, by default never."""
        task = asyncio.create_task(work, context=self._context.copy())
        task.add_done_callback(lambda _: self.node.notify_change())
        try:
            await self.until(lambda: task.done() or unless())  # The callback above ends this wait.
            return task.result() if task.done() else None
        finally:
            was_running = task.cancel()
            if not was_running and not task.cancelled():
                task.exception()  # `until` may have raised its cause, and asyncio would log an error that nobody read.

    def advice(self) -> str:
        """The end of a sentence about a wait, if the run may have ended without this site; otherwise empty."""
        if self.course.has_server and self.places.adder() is None:
            return " (if the server has finished meanwhile, start it again, and this site gets the final model)"
        if self.missed.is_alone:
            return f" ({_START_ANY})"
        return ""

    # -- the seat ----------------------------------------------------------------------------------------------------

    async def take_seat(self, name: str | None) -> None:
        """Join the run, and start the tasks that serve it. For `name`, see `ScriptMeeting.take_seat`."""
        with suppress(LinkClosed):  # It says only that the node has stopped, and the next line raises the reason.
            await self.meeting.take_seat(name)
        await self._raise_any_failure()
        self.home.update(holder=self.node.id)
        if self.course.shape.waits_for_sites:
            self._open_exchange()
        self.node.add(self.means, self.desk)  # These roles answer only sites, which they can recognise only now.
        if self.course.has_server:
            self.node.add(self.newer)
        if self.is_server:
            self.start(self.newer.catch_up)
        elif self.course.has_server:
            self.steering.before_training = self.newer.keep
        self.stop.open()  # It ends with the node, which serves only this run.
        if self.is_server and not self.course.why_no_global_model:
            server = BestServer(self.desk.own_model, lambda: len(self.meeting.roll.expected))
            await self.best.serve(LoopId(int(ScriptStage.LOOP), self.home.facts.run), server)
        # Each node has an adder, since in gossip any site may have to take over. It is idle until then.
        adder = ScriptAdder(self.meeting, self.places, self.results, self.referee, self.attendance, self.missed)
        place = replace(place_in_run(self.meeting, self.shown_folder), leader=self.places.adder)
        late = LateSites(self.node, place, self._late_sites, self.attendance.kind_of_lateness, self.places.seat_of)
        for work in (self.meeting.spread, adder.serve, late.watch, self._steer, self._keep_saving):
            self.start(work)
        if self.course.has_server and self.meeting.seat:
            self.start(partial(self.meeting.call_server, name, lambda: self.missed.is_over))
        if name is not None and not self.is_server:
            self.start(self.missed.watch)
        if self.was_finished:
            self._expect_late_sites()

    def _expect_late_sites(self) -> None:
        """Let the sites that have missed the end of this run get to it."""
        if self.is_server:  # See `_before_round`.
            self.comparison.has_begun = True
        if not self.course.has_server:
            # No course dials for this node now, and a late site may have long pauses between its own attempts.
            dial_remembered(self.node, remembered(self.home.path, self.node.id, COURSE_RUN))

    def _open_exchange(self) -> None:
        """Give this node the one rule for all sums of its run. The course and `floors` find it by `exchange_of`."""
        options = self._options
        run = self.home.facts.run
        trains = self.meeting.seat in self.course.sites
        site = SiteFacts(own_course=True, own_code=True)
        rule = AbsenceRule(
            signer_of(self.node),
            run,
            self.home.path.name,  # It follows from the run's name, which a server may not have been told yet.
            Journal(self.home.disk, run),
            consents=trains and consents(options, terms_of(self.course.config()), site),
            is_strict=trains and options.floors.needs_all_sites,
        )
        if trains:
            rule.leave_out([each for each in rule.stance.founders if each.startswith(options.gone)])
        self.attendance.exchange = ConsentExchange(self.node, rule, place_in_run(self.meeting, self.shown_folder))
        self.attendance.exchange.open()  # It ends with the node, which serves only this run.

    def _late_sites(self) -> dict[str, str]:
        """A site of gossip that is alone names none. They may have finished, and leaving all out would not help."""
        has_begun = self.home.facts.rounds is not None
        return {} if has_begun and self.missed.is_alone else self.places.late()

    async def await_company(self) -> None:
        """Wait while a site of gossip is alone. If the others have finished, `run_course` cancels the caller."""
        if self.missed.is_alone:
            with self.node.waiting(f"another site of this run ({_START_ANY})"):
                await wait_while(self.node, lambda: self.missed.is_alone, None)  # `ScriptMeeting.news` ends this wait.

    # -- a full disk -------------------------------------------------------------------------------------------------

    def _tell_of_unsaved(self, error: JournalError) -> None:
        self.node.emit(NotDurable("the latest facts and results of this run", str(error), disk=error.disk))
        self.node.notify_change()

    async def _keep_saving(self) -> None:
        while True:
            await wait_while(self.node, lambda: self.home.is_saved, None)  # `_tell_of_unsaved` ends this wait.
            await self.await_room()

    async def await_room(self) -> None:
        """Wait until the disk takes this run's files again."""
        with self.node.waiting(f"room on the disk of {self.home.path}"):
            await asyncio.sleep(_SAVE_SECONDS)
            while not self.home.save_again():  # noqa: ASYNC110 - no event tells of room on a disk
                await asyncio.sleep(_SAVE_SECONDS)
        self.node.notify_change()

    async def _save_at_last(self, save: Callable[[], Awaitable[None]]) -> None:
        """Save the final model, however long the disk is full. Late sites and `p2pfl export` need it."""
        while True:
            try:
                return await save()
            except JournalError as error:
                if not error.disk:
                    raise
                self.node.emit(NotDurable("the final model", str(error), disk=error.disk))
            await self.await_room()

    async def _steer(self) -> None:
        """Pass an early end and the scripts' patience on to the course, which knows only its `Steering`."""
        while True:
            end = self.home.facts.end
            if end is not None:  # A round of the course may have several of the scripts' rounds, and ends as a whole.
                self.steering.end_after(math.ceil(end / self.course.trainings))
            if self.steering.patience != self.meeting.patience:
                self.steering.patience = self.meeting.patience
                self.node.notify_change()
            if self.steering.seats is not None:
                # All sites leave a loop that has an end, so only an endless one forgets those that have left.
                seats = self.meeting.roll.in_rounds() if self.home.facts.is_endless else self.course.sites
                self.process.board.tracker.facts.follow_sites(seats)
            await self.node.change()  # `ScriptMeeting.end_after` and `hear_patience` make the changes that matter here.

    async def _before_round(self, round: int) -> None:
        """Store and hand out the mean of the round before this one, which is committed now."""
        if self.is_server:  # A first site that was left out may come after all others have gone, and asks.
            self.comparison.has_begun = True
        await self.newer.begin_round(round)
        await self.desk.publish(round)
        # Without `hears_all`, the user wants no slow site to hold up a round.
        if round and self.course.returns_means and self.course.config().course.hears_all:
            await self.referee.await_cohort(round - 1)

    # -- the course --------------------------------------------------------------------------------------------------

    async def planned(self) -> int:
        """Wait until enough scripts have reached their loops. Returns the number of the course's rounds."""
        with self.node.waiting(self.referee.awaited_for_loop, kind=self.attendance.wait_kind):
            # `ScriptMeeting.begin` stores it: at the hub for `LoopReferee.decide`, and elsewhere for the hub's news.
            await self.until(lambda: self.home.facts.rounds and not self.referee.may_drop_count)
        assert self.home.facts.rounds is not None, "see above"
        return self.home.facts.rounds

    async def run_course(self, code: OwnCode | None = None, layout: ArrayLayout | None = None) -> None:
        """Run the course as any host does. Its folder is never marked as ended, so a restart finds the result.

        `code` and `layout`: the training and the model of this seat's script, if it has one.
        """
        config = self.course.config(await self.planned())
        if self.home.facts.has_no_count:
            await store_as_endless(self.home.path / COURSE_RUN)
        options = self._course_options()
        self.policy.options = options
        self._own_records.close()  # The course records what is sent in its own folder.
        # A stored run is looked up without the hub's address, since that may change, as with each `p2pfl launch`.
        anywhere = replace(options, peers=())
        missed = None
        try:
            finished = print_saved_report(anywhere, self.node.id, self.process.display)
            if finished is None:
                host = TrainerNode(options, config, LocalData(), code, self.policy, self.process)
                async with interrupted_by(self._missed_end):
                    await self._meet_server()
                    await self._run_unless_replaced(host)
        except _EndMissed as end:
            missed = end
        finally:
            self._keep_own_records()  # This comes before any further wait, since the course has closed its files.
        if missed and code is not None and layout is not None:  # An edge server has no script that needs the model.
            await self._end_late(missed.fetched, code, layout, anywhere)
        self.meeting.is_over = True
        self.node.notify_change()

    async def _run_unless_replaced(self, host: TrainerNode) -> None:
        try:
            await host.run(self._whole_run(), self._save_at_last)
        except RunReplaced:
            # The server may have finished this run, and `_missed_end` then ends this wait. Or else `call_server` gets
            # its refusal or brings it back, and the folder has all that a new start needs.
            await self._meet_server()
            raise

    async def _end_late(
        self, fetched: FetchedModel | None, code: OwnCode, layout: ArrayLayout, options: NodeOptions
    ) -> None:
        """End the course with the final model of the others. Raises CourseError if they can give it none."""
        if self.course.has_server:
            if self.course.shape.ends_with_own_models:  # Only the course could join its layers to the server's.
                raise CourseError(NO_FINAL_MODEL)
            fetched = await self._fetch_final_model()
        self.home.update(lacks_final_model=fetched is None)
        await self._save_at_last(partial(self.desk.end_with, fetched, code, layout, options, self.process.display))

    async def _fetch_final_model(self) -> FetchedModel | None:
        with self.node.waiting(lambda: f"the final model{self.advice()}"):
            return await self.missed.fetch_model()

    def _course_options(self) -> NodeOptions:
        """The options with which this seat joins the course. They have no trackers, since the whole run has those."""
        seat = self.meeting.seat
        name = self.course.names.get(seat, self._options.name)
        peers: tuple[str, ...] = ()
        if seat:  # The hub is known, so one address is enough. With a list, the hosts would vote for a hub.
            peers = (self._options.peers or self._options.relays)[:1]
        return replace(self._options, seat=seat, name=name, peers=peers, track=())

    async def _meet_server(self) -> None:
        """Wait until the server is in this run. The course would fail if it found the server in another one."""
        meeting = self.meeting
        if self.course.has_server and meeting.seat:
            # `ScriptMeeting.news` and `_welcome` end this wait, when the server has named this run over its link.
            await wait_while(self.node, lambda: not meeting.is_here(meeting.hub), None)

    async def _missed_end(self) -> _EndMissed:
        """Return once the others have finished, if their last messages have not reached this node's course."""

        def has_ended() -> bool:
            return self.missed.is_over or (self.course.has_server and self.meeting.is_over_at_hub)

        # `ScriptMeeting._take` sets `is_over_at_hub`, and `EndWatch` notifies of each answer.
        await wait_while(self.node, lambda: not has_ended(), None)
        await asyncio.sleep(_ENDING_SECONDS)
        missed = _EndMissed()
        if self.course.has_server:
            stored = await asyncio.to_thread(concluded, replace(self._options, peers=()), self.node.id)
            if stored is not None:
                # The course has its last round. It ends by itself, perhaps after a personal training, and cancels this.
                await asyncio.Future()
        elif not self.course.shape.ends_with_own_models:
            # The course is given up only once the model is here. A site that has finished may stop at any time, and
            # those that have not may wait for this one. The course's own agreement is then the only way to end.
            missed.fetched = await self._fetch_final_model()
        return missed

    def _keep_own_records(self) -> None:
        """Record what is sent in the outer folder, since the files of the course are open only while it runs."""
        self._own_records.enter_context(self.process.board.sent.written_to(self.home.path))
        self.process.display.log_to(None)

    @asynccontextmanager
    async def _whole_run(self) -> AsyncIterator[None]:
        """Raise LinkClosed if the roles have ended because the node stopped. Their model is not the final one then."""
        yield
        if not self.node.is_running:
            raise LinkClosed("this node has stopped")

    async def coordinate(self) -> None:
        """Do all the work of a seat without a script."""
        await self.take_seat(None)
        self.start(self.run_course)
        await self.leave()

    # -- the end -----------------------------------------------------------------------------------------------------

    async def leave(self, last_place: ScriptPlace | None = None) -> None:
        """Wait until the course is over and no other node needs this one, or until all scripts have left it.

        `last_place`: the one that this seat's script has reached, if it has one.
        """
        meeting = self.meeting
        # `run_course` sets `is_over`, and `ScriptMeeting._take` sets `is_closed` at an edge server. The hub is deserted
        # once `Whereabouts.note` has stored the last script's goodbye.
        await self.until(lambda: meeting.is_over or meeting.is_closed or self._is_deserted())
        if not meeting.is_over:
            meeting.is_closed = True
            # The node stops next, so this news is sent here and awaited. Without it, edge servers would wait for ever.
            await self.node.tell_all(self.node.peers, meeting.own_news())
        elif self.is_server:
            await self._see_sites_off()
        elif not self.home.facts.has_left:  # In gossip, this node may be the adder of the others' last calls.
            outlasting = self.referee.outlast(self.course.sites, last_place)
            await self.result_of(outlasting, unless=self._have_others_gone_on)
            await self._store_end()
            await self.missed.tell_taken()
        elif not self.course.has_server:
            await asyncio.sleep(_QUESTION_SECONDS)
            await self.finished.see_late_sites_off()

    def _have_others_gone_on(self) -> bool:
        """Whether the run has ended elsewhere, and no script reports to this node any more."""
        self.places.look()
        return self.missed.has_results and all(each.has_left for each in self.places.present.values())

    async def _store_end(self, owed: tuple[int, ...] = ()) -> None:
        """Mark the run as finished. From then on it is answered from the folder, so all of it must be there."""
        await self.until(lambda: self.home.is_saved)  # `await_room` ends this wait, and the next.
        self.home.update(has_left=True, owed=owed)
        self.node.notify_change()
        await self.until(lambda: self.home.is_saved)

    @property
    def is_server(self) -> bool:
        return self.course.has_server and self.meeting.seat == 0

    def _is_deserted(self) -> bool:
        """Whether all scripts have left, although rounds remain."""
        planned = (self.home.facts.rounds or 0) * self.course.trainings
        is_ending = self.means.rounds >= planned or self.meeting.is_cut(self.means.rounds)
        if not self.is_server or is_ending:  # A course that has made its last mean ends by itself.
            return False
        if self.is_own_program and self.home.facts.is_endless:
            return False
        if not self.referee.have_all_left:
            return False
        return self.referee.unfinished == self.meeting.roll.expected

    async def _see_sites_off(self) -> None:
        """Serve the sites to the ends of their scripts, and note those that a later start must wait for."""
        if self.home.facts.has_left:  # This server was started again only for the sites that have missed the end.
            owed = self.home.facts.owed
            await self.referee.await_return(owed, at_least=len(owed))
            if self.places.present:
                await self._outlast_outages(owed)
        else:
            owed = tuple(self.meeting.roll.expected)
            await self._outlast_outages(owed)
        await self._store_end(tuple(seat for seat in self.referee.unfinished if seat in owed))

    async def _outlast_outages(self, seats: tuple[int, ...]) -> None:
        """Serve these sites to the ends of their scripts, and wait for them again whenever all have vanished.

        If all vanish at once, the outage is probably here, and they still wait in their last calls.
        """
        while True:
            has_site = await self.referee.await_return(seats, at_least=1)
            if not has_site:
                return
            await self.referee.outlast(seats)
            if self.places.present:
                return
