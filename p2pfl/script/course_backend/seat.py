"""One node in the course of a script, from its seat to its end: a site, a server or an edge server.

Its life has four stages: `running` starts the node, `take_seat` joins the run, `run_course` makes the rounds, and
`leave` stays for as long as other nodes need this one.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path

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
from p2pfl.errors import ConfigError, CourseError, JournalError, LinkClosed, RunReplaced
from p2pfl.host.interruption import interrupted_by
from p2pfl.host.known_addresses import dial_remembered
from p2pfl.host.own_port import listen_as_listed
from p2pfl.journal.journal import Journal
from p2pfl.journal.owned import make_owned_folder
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.privacy.gate import Gate
from p2pfl.rounds.durable import NotDurable
from p2pfl.rounds.script_hooks import ScriptHooks, ScriptRole
from p2pfl.script.backend.best_file import LoopId
from p2pfl.script.backend.best_models import BestModels, BestPlace, BestServer
from p2pfl.script.backend.first_comparison import FirstComparison
from p2pfl.script.backend.run_stop import RunStop, StopPlace
from p2pfl.script.course_backend.pooling.adder import ScriptAdder
from p2pfl.script.course_backend.pooling.attendance import StarAttendance, place_in_run
from p2pfl.script.course_backend.pooling.referee import LoopReferee
from p2pfl.script.course_backend.run.admission import SeatAdmission
from p2pfl.script.course_backend.run.contributors import ContributorLog
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.run.finished_runs import FinishedRuns
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import ScriptPlace, ScriptSeated, ScriptStage, SeatScript
from p2pfl.script.course_backend.run.missed_end import EndWatch
from p2pfl.script.course_backend.run.model_store import NO_FINAL_MODEL, FetchedModel, ModelStore
from p2pfl.script.course_backend.run.newer_model import RollbackGuard
from p2pfl.script.course_backend.run.progress import ProgressTable
from p2pfl.script.course_backend.run.record import RunHome
from p2pfl.script.course_backend.run.results import ScriptResults
from p2pfl.script.course_backend.run.round_runner import RoundRunner
from p2pfl.script.course_backend.run.tasks import NodeTasks
from p2pfl.sums.absence_rule import AbsenceRule
from p2pfl.sums.absences.exchange import ConsentExchange
from p2pfl.sums.absences.late_sites import LateSites
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.text import joined

__all__ = ["ScriptSeat", "SeatOwner", "at_home", "make_home"]


_ENDING_SECONDS = 5.0  # A course that has just got the final model has so long to save it.
_QUESTION_SECONDS = 1.0  # A late site that has just been linked has so long to ask for the end.
_SAVE_SECONDS = 5.0  # between two attempts on a full disk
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


@dataclass(frozen=True, slots=True, kw_only=True)
class SeatOwner:
    """The program that runs a seat: a script, a server's command, or `Group.serve`."""

    gate: Gate | None = None
    """That of a script."""
    shown_folder: str = ""
    """The folder of a script, as `p2pfl leave-out` takes it; empty if there is none."""
    is_own_program: bool = False
    """Whether this is a server that no script has started, and so may wait for the scripts after all have left."""
    other_runs: Callable[[ScriptSeat, SeatScript, Peer], ScriptSeated] | None = None
    """Answers a site of another run, at a server that keeps several."""
    is_fresh: bool = False
    """Whether the name of a finished run may be meant for a new one, so that nobody gets a seat in the old."""


class ScriptSeat:
    """Builds the parts of one node in one run, and leads them through its stages."""

    def __init__(self, course: ScriptCourse, options: NodeOptions, process: NodeProcess, owner: SeatOwner) -> None:
        """`options`: see `at_home`. Raises UserError and JournalError."""
        node = process.node
        self.course = course
        self.process = process
        self.node = node
        self.home = RunHome(options.runs, self._tell_of_unsaved)
        if not self.home.facts.run:  # This check only spares the start of a run, so it never stops one.
            refusal = why_not_script(course.config())
            if refusal:
                raise ConfigError(refusal)
        folder = self.home.path.parent.parent
        keeps_runs = owner.other_runs is not None
        meeting = ScriptMeeting(
            node, course, self.home, options, shown_folder=owner.shown_folder, keeps_runs=keeps_runs
        )
        self.meeting = meeting
        self.tasks = NodeTasks(node, course.wording)
        self.runner = RoundRunner()
        self.results = ScriptResults(node, self.home, course)
        self.comparison = FirstComparison(node, lambda: [*filter(meeting.is_here, node.peers)])
        self.means = ContributorLog(meeting, self.results)
        self.store = ModelStore(meeting)
        self.progress = ProgressTable(meeting, self.means)
        place = StopPlace(node, self.home.path, meeting.is_member, self._adds, self.store.keep_before)
        self.stop = RunStop(place, owner.gate)
        self.finished = FinishedRuns(node, course, folder, options, meeting)
        self.best = BestModels(BestPlace(node, self.home.path, self._partners, self.finished.folder_for))
        self.missed = EndWatch(meeting, self.progress, self.results)
        self.attendance = StarAttendance(meeting, self.progress)
        self.referee = LoopReferee(meeting, self.progress, self.means, self.attendance, self.missed)
        self.rollback = RollbackGuard(meeting, self.store, self.means, self.runner, self.tasks)
        self.policy = PolicyCheck(
            node,
            options,
            process.display,
            process.board.sent,
            has_own_roles=True,  # A program can add them to its node at any time, as among peers.
            wording=course.wording,
            # Unless the course adds noise, a script's `GroupNoise` keeps the policy's rules about noise.
            has_own_noise=owner.gate is not None and course.shape.noise.plain,
            own_kinds=course.own_kinds,
            sums_file=folder / _SUMS,
        )
        self._admission = SeatAdmission(
            meeting,
            None if owner.is_fresh else self.finished,
            None if owner.other_runs is None else partial(owner.other_runs, self),
            has_host_list=len(options.peers) > 1,
        )
        self._owner = owner
        self._options = options
        self._own_records = ExitStack()

    def _adds(self) -> bool:
        return self.progress.adder() == self.node.id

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
            node.add(self.meeting, self._admission, self.progress, self.finished, self.comparison, self.best)
            node.announce_pauses()  # A script may hold the GIL, and the peers must not take this node for dead then.
            held.push_async_callback(self.tasks.stop)
            is_up = asyncio.Event()
            self.tasks.start(lambda: self._keep_up(is_up))
            await is_up.wait()  # `_keep_up` sets it, also if the node cannot start.
            await self.tasks.raise_any_failure()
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
                    await asyncio.Future()  # Only a cancellation ends this wait, usually that of `NodeTasks.stop`.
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

    # -- the seat ----------------------------------------------------------------------------------------------------

    async def take_seat(self, name: str | None) -> None:
        """Join the run, and start the tasks that serve it. For `name`, see `ScriptMeeting.take_seat`."""
        with suppress(LinkClosed):  # It says only that the node has stopped, and the next line raises the reason.
            await self.meeting.take_seat(name)
        await self.tasks.raise_any_failure()
        self.home.update(holder=self.node.id)
        if self.course.shape.waits_for_sites:
            self._open_exchange()
        self.node.add(self.means, self.store)  # These roles answer only sites, which they can recognise only now.
        if self.course.has_server:
            self.node.add(self.rollback)
        if self.meeting.is_server:
            self.tasks.start(self.rollback.catch_up)
        self.stop.open()  # It ends with the node, which serves only this run.
        if self.meeting.is_server and not self.course.why_no_global_model:
            server = BestServer(self.store.own_model, lambda: len(self.meeting.roster.expected))
            await self.best.serve(LoopId(int(ScriptStage.LOOP), self.home.facts.run), server)
        # Each node has an adder, since in gossip any site may have to take over. It is idle until then.
        adder = ScriptAdder(self.meeting, self.progress, self.results, self.referee, self.attendance, self.missed)
        place = replace(place_in_run(self.meeting), leader=self.progress.adder)
        late = LateSites(self.node, place, self._late_sites, self.attendance.kind_of_lateness, self.progress.seat_of)
        for work in (self.meeting.spread, adder.serve, late.watch, self._follow_run, self._keep_saving):
            self.tasks.start(work)
        if self.course.has_server and self.meeting.seat:
            self.tasks.start(partial(self.meeting.call_server, name, lambda: self.missed.is_over))
        if name is not None and not self.meeting.is_server:
            self.tasks.start(self.missed.watch)
        if self.meeting.was_finished:
            self._expect_late_sites()

    def _expect_late_sites(self) -> None:
        """Let the sites that have missed the end of this run get to it."""
        if self.meeting.is_server:  # See `NodeHooks._hand_out`.
            self.comparison.has_begun = True
        if not self.course.has_server:
            # No course dials for this node now, and a late site may have long pauses between its own attempts.
            dial_remembered(self.node, remembered(self.home.path, self.node.id, COURSE_RUN))

    def _open_exchange(self) -> None:
        """Give this node the one rule for all sums of its run. All that need it find it by `exchange_of`."""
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
        ConsentExchange(self.node, rule, place_in_run(self.meeting)).open()  # It ends with the node, like its run.

    def _late_sites(self) -> dict[str, str]:
        """A site of gossip that is alone names none. They may have finished, and leaving all out would not help."""
        has_begun = self.home.facts.rounds is not None
        return {} if has_begun and self.missed.is_alone else self.progress.late()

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

    # -- the course --------------------------------------------------------------------------------------------------

    async def _follow_run(self) -> None:
        """Pass an early end on to the course's rounds, and the present sites to the status."""
        while True:
            end = self.home.facts.end
            if end is not None:  # A round of the course may have several of the scripts' rounds, and ends as a whole.
                self.runner.end_after(math.ceil(end / self.course.trainings))
            if self.course.shape.can_grow:
                # All sites leave a loop that has an end, so only an endless one forgets those that have left.
                seats = self.meeting.roster.in_rounds() if self.home.facts.is_endless else self.course.sites
                self.process.board.tracker.facts.follow_sites(seats)
            await self.node.change()  # `ScriptMeeting.end_after` makes the change that matters here.

    async def planned(self) -> int:
        """Wait until enough scripts have reached their loops. Returns the number of the course's rounds."""
        with self.node.waiting(self.referee.awaited_for_loop, kind=self.attendance.wait_kind):
            # `ScriptMeeting.begin` stores it: at the hub for `LoopReferee.decide`, and elsewhere for the hub's news.
            await self.tasks.until(lambda: self.home.facts.rounds and not self.referee.may_drop_count)
        assert self.home.facts.rounds is not None, "see above"
        return self.home.facts.rounds

    async def run_course(
        self, hooks: ScriptHooks, code: OwnCode | None = None, layout: ArrayLayout | None = None
    ) -> None:
        """Run the course as any host does. Its folder is never marked as ended, so a restart finds the result.

        `code` and `layout`: the training and the model of this seat's script, if it has one.
        """
        self.node.add(ScriptRole(hooks))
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
        self.meeting.note_over()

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
        await self._save_at_last(partial(self.store.end_with, fetched, code, layout, options, self.process.display))

    async def _fetch_final_model(self) -> FetchedModel | None:
        with self.node.waiting(lambda: f"the final model{self.missed.advice()}"):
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
            # `ScriptMeeting.news` and `welcome` end this wait, when the server has named this run over its link.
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

    # -- the end -----------------------------------------------------------------------------------------------------

    async def leave(self, last_place: ScriptPlace | None = None) -> None:
        """Wait until the course is over and no other node needs this one, or until all scripts have left it.

        `last_place`: the one that this seat's script has reached, if it has one.
        """
        meeting = self.meeting
        # `run_course` sets `is_over`, and `ScriptMeeting._take` sets `is_closed` at an edge server. The hub is deserted
        # once `ProgressTable.note` has stored the last script's goodbye.
        await self.tasks.until(lambda: meeting.is_over or meeting.is_closed or self._is_deserted())
        if not meeting.is_over:
            await meeting.close()
        elif self.meeting.is_server:
            await self._see_sites_off()
        elif not self.home.facts.has_left:  # In gossip, this node may be the adder of the others' last calls.
            outlasting = self.referee.outlast(self.course.sites, last_place)
            await self.tasks.result_of(outlasting, unless=self._have_others_gone_on)
            await self._store_end()
            await self.missed.tell_taken()
        elif not self.course.has_server:
            await asyncio.sleep(_QUESTION_SECONDS)
            await self.finished.see_late_sites_off()

    def _have_others_gone_on(self) -> bool:
        """Whether the run has ended elsewhere, and no script reports to this node any more."""
        self.progress.look()
        return self.missed.has_results and all(each.has_left for each in self.progress.present.values())

    async def _store_end(self, owed: tuple[int, ...] = ()) -> None:
        """Mark the run as finished. From then on it is answered from the folder, so all of it must be there."""
        await self.tasks.until(lambda: self.home.is_saved)  # `await_room` ends this wait, and the next.
        self.home.update(has_left=True, owed=owed)
        self.node.notify_change()
        await self.tasks.until(lambda: self.home.is_saved)

    def _is_deserted(self) -> bool:
        """Whether all scripts have left, although rounds remain."""
        planned = (self.home.facts.rounds or 0) * self.course.trainings
        is_ending = self.means.rounds >= planned or self.meeting.is_cut(self.means.rounds)
        if not self.meeting.is_server or is_ending:  # A course that has made its last mean ends by itself.
            return False
        if self._owner.is_own_program and self.home.facts.is_endless:
            return False
        if not self.referee.have_all_left:
            return False
        return self.referee.unfinished == self.meeting.roster.expected

    async def _see_sites_off(self) -> None:
        """Serve the sites to the ends of their scripts, and note those that a later start must wait for."""
        if self.home.facts.has_left:  # This server was started again only for the sites that have missed the end.
            owed = self.home.facts.owed
            await self.referee.await_return(owed, at_least=len(owed))
            if self.progress.present:
                await self._outlast_outages(owed)
        else:
            owed = tuple(self.meeting.roster.expected)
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
            if self.progress.present:
                return
