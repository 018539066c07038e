"""One node in the course of a script, from its seat to its end: a site, a server or an edge server."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from contextvars import copy_context
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, TypeVar

from p2pfl.app.course.config import idle_notes
from p2pfl.app.course.own_code import why_not_script
from p2pfl.app.host.joining.driver import OwnCode
from p2pfl.app.host.joining.policy_check import PolicyCheck
from p2pfl.app.host.joining.resume import concluded
from p2pfl.app.host.options import LocalData, NodeOptions
from p2pfl.app.host.running import print_saved_report
from p2pfl.app.host.service.newcomer_port import open_port
from p2pfl.app.host.service.process import NodeProcess
from p2pfl.app.host.site_data import terms_of
from p2pfl.app.host.trainer_node import TrainerNode
from p2pfl.app.runs.script_folders import COURSE_RUN
from p2pfl.app.site.rules import SiteFacts
from p2pfl.app.topologies.adder import ScriptAdder
from p2pfl.app.topologies.course import ScriptCourse
from p2pfl.app.topologies.means import MeanBook
from p2pfl.app.topologies.meeting import ScriptMeeting
from p2pfl.app.topologies.model_desk import ModelDesk
from p2pfl.app.topologies.record import RunHome
from p2pfl.app.topologies.referee import LoopReferee
from p2pfl.app.topologies.results import ScriptResults
from p2pfl.app.topologies.whereabouts import Whereabouts
from p2pfl.errors import ConfigError, CourseError, LinkClosed
from p2pfl.group.status.pooled import MEAN, PooledResult
from p2pfl.host.interruption import interrupted_by
from p2pfl.host.own_port import listen_as_listed
from p2pfl.journal.journal import Journal
from p2pfl.journal.owned import make_owned_folder
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.rounds.steering import Steering
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.text import joined
from p2pfl.wire.reveals import Reveals

__all__ = ["ScriptSeat", "at_home", "make_home"]


ResultT = TypeVar("ResultT")
_ENDING_SECONDS = 5.0  # for a course that has just got the final model to save it
_SUMS = "courses.sums"  # in the script's folder, so that `sessions_per_hour` counts over all its runs
_MASKED_KINDS = (Reveals.MASKED_SUMS, Reveals.MASKED_EXTENTS, Reveals.MASKED_SUM)


class _EndMissed(CourseError):
    """The server has finished while this node, or its edge server, was away."""


def _own_kinds(course: ScriptCourse) -> frozenset[Reveals]:
    """The kinds of messages that the node of a script sends beside those of its course."""
    kinds = {Reveals.CALL, Reveals.RANGES}
    if course.shape.noise.plain:  # otherwise pooled calls are refused
        kinds.add(Reveals.POOLED)
        kinds.update(_MASKED_KINDS if course.is_masked else [Reveals.PLAIN_SUMS])
    return frozenset(kinds)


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
    """Its tasks run in the background. `until` raises the first error of any."""

    def __init__(self, course: ScriptCourse, options: NodeOptions, process: NodeProcess) -> None:
        """`options`: see `at_home`. Raises UserError and JournalError."""
        self.course = course
        self.process = process
        self.node = process.node
        self.home = RunHome(options.runs)
        if not self.home.facts.run and (refusal := why_not_script(course.config())):
            raise ConfigError(refusal)
        self.meeting = ScriptMeeting(self.node, course, self.home, options)
        self.results = ScriptResults(self.home, course.sites)
        self.means = MeanBook(self.meeting, self.results)
        self.desk = ModelDesk(self.meeting)
        self.places = Whereabouts(self.meeting, self.means)
        self.referee = LoopReferee(self.meeting, self.places, self.means)
        self.steering = Steering(self.means.note)
        self.steering.lifted_limits = course.lifted_limits
        self.steering.scales_changes = course.scales_changes
        self.steering.before_round = self._before_round
        self.steering.on_refusal = self._fail
        self.policy = PolicyCheck(self.node, options, process.display, process.board.sent, own_kinds=_own_kinds(course))
        self.policy.sums_file = self.home.path.parent.parent / _SUMS
        self.is_stopping = False
        self._options = options
        self._own_records = ExitStack()
        self._tasks: list[asyncio.Task[None]] = []
        self._context = copy_context()  # a simulation switches to a script's globals for the tasks that it starts
        self._failure: Exception | None = None

    @cached_property
    def floors(self) -> SiteMinimums:
        floors = self.policy.floors(terms_of(self.course.config()), self.home.facts.run, self.home.facts.hub)
        return replace(floors, all_read=not self.course.has_server)

    @asynccontextmanager
    async def running(self, *, trains: bool) -> AsyncIterator[None]:
        """Run the node during the block. Raises UserError and ListenFailed."""
        node = self.node
        async with AsyncExitStack() as held:
            held.callback(self.results.close)
            self.policy.check(terms_of(self.course.config()), SiteFacts(trains=trains, own_course=True, own_code=True))
            if unused := self.course.unused():
                self.policy.warn(
                    f"{joined(unused)} is not used, because the script has the model, data and training; leave that out"
                )
            for note in idle_notes(self.course.config()):
                self.policy.warn(note)
            self.process.board.sent.recall(self.home.path)
            held.enter_context(self._own_records)
            self._keep_own_records()
            node.add(self.meeting, self.places, self.steering)
            node.announce_pauses()  # a script may hold the GIL
            held.push_async_callback(self._stop)
            is_up = asyncio.Event()
            self.start(lambda: self._keep_up(is_up))
            await is_up.wait()
            await self.until(lambda: True)
            yield

    async def _keep_up(self, is_up: asyncio.Event) -> None:
        """A host ends the task that runs it if it cannot go on, and that must not be the script's."""
        try:
            async with self.process.up():
                await self._listen()
                is_up.set()
                try:
                    await asyncio.Future()
                except asyncio.CancelledError:
                    if not self.meeting.is_over:
                        raise
        finally:
            is_up.set()

    async def _listen(self) -> None:
        """In gossip, neighbours dial each other."""
        node, options = self.node, self._options
        if self.course.has_server or node.addresses or options.dial_only:
            return
        if len(options.peers) > 1 and (failure := await listen_as_listed(node, options.peers, len(self.course.sites))):
            raise failure
        await open_port(node, options, Journal(self.home.disk, ""), self.process.display.line)
        node.dialler.hurry()

    async def _stop(self) -> None:
        self.is_stopping = True
        for task in reversed(self._tasks):
            task.cancel()
            await asyncio.wait([task])

    def start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        async def guarded() -> None:
            try:
                await work()
            except Exception as error:  # noqa: BLE001 - `until` raises it
                self._fail(error)

        self._tasks.append(asyncio.create_task(guarded(), context=self._context.copy()))

    def _fail(self, error: Exception) -> None:
        if self._failure is None or isinstance(self._failure, LinkClosed):  # that only follows from a stop
            self._failure = error
        self.node.notify_change()

    async def until(self, condition: Callable[[], object], seconds: float | None = None) -> None:
        """Wait for a condition whose writers call `notify_change`, but at most so long."""
        with suppress(LinkClosed):
            await wait_while(self.node, lambda: not (self._failure or condition()), seconds)
        if not self.node.is_running:
            await asyncio.wait(self._tasks[:1])  # it knows the reason
            raise self._failure or LinkClosed("this node has stopped")
        if self._failure is not None:
            raise self._failure

    async def result_of(
        self, work: Coroutine[Any, Any, ResultT], unless: Callable[[], object] = bool
    ) -> ResultT | None:
        """Await a question to another node as `until` would. Gives None once `unless` holds."""
        task = asyncio.create_task(work, context=self._context.copy())
        task.add_done_callback(lambda _: self.node.notify_change())
        try:
            await self.until(lambda: task.done() or unless())
            return task.result() if task.done() else None
        finally:
            if not task.cancel() and not task.cancelled():
                task.exception()  # `until` has raised its cause

    def advice(self) -> str:
        """The end of a sentence about a wait, if the run may have ended without this site; otherwise empty."""
        if self.course.has_server and self.places.adder() is None:
            return " (if the server has finished meanwhile, start it again, and this site gets the final model)"
        if not self.course.has_server and not self.node.peers:
            return " (if the other sites have finished meanwhile, get the model with `p2pfl export` at one of them)"
        return ""

    async def take_seat(self, name: str | None) -> None:
        """See `ScriptMeeting.take_seat`."""
        with suppress(LinkClosed):
            await self.meeting.take_seat(name)
        await self.until(lambda: True)
        self.node.add(self.means, self.desk)  # only now can they tell who is a site
        adder = ScriptAdder(self.meeting, self.places, self.results, self.referee)
        for work in (self.meeting.spread, adder.serve, self._steer):
            self.start(work)
        if self.course.has_server and self.meeting.seat:
            self.start(partial(self.meeting.call_server, name))

    async def _steer(self) -> None:
        while True:
            if (end := self.home.facts.end) is not None:
                self.steering.end_after(math.ceil(end / self.course.trainings))
            if self.steering.patience != self.meeting.patience:
                self.steering.patience = self.meeting.patience
                self.node.notify_change()
            await self.node.change()

    async def _before_round(self, round: int) -> None:
        """At a server, the round before this one is committed now."""
        if round and self.course.returns_means:
            self.desk.publish(round)
            if self.course.config().course.hears_all:  # otherwise the user wants no slow site to hold up a round
                await self.referee.await_cohort(round - 1)

    async def planned(self) -> int:
        with self.node.waiting(self.referee.awaited_for_loop):
            await self.until(lambda: self.home.facts.rounds)
        assert self.home.facts.rounds is not None, "see above"
        return self.home.facts.rounds

    async def run_course(self, code: OwnCode | None = None, layout: ArrayLayout | None = None) -> None:
        """Run the course as any host does. Its folder is never marked as ended, so a restart finds the result.

        `code` and `layout`: the training and the model of this seat's script, if it has one.
        """
        config = self.course.config(await self.planned())
        seat = self.meeting.seat
        name = self.course.names.get(seat, self._options.name)
        peers = (self._options.peers or self._options.relays)[:1] if seat else ()  # a list would vote for a hub
        options = self.policy.options = replace(self._options, seat=seat, name=name, peers=peers, track=())
        self.results.history.follow(self._show)
        self._own_records.close()
        anywhere = replace(options, peers=())  # the hub may have moved, as it does with each `p2pfl launch`
        try:
            if print_saved_report(anywhere, self.node.id, self.process.display) is None:
                await self._meet_server()
                host = TrainerNode(options, config, LocalData(), code, self.policy, self.process)
                async with interrupted_by(self._missed_end):
                    await host.run(self._whole_run())
        except _EndMissed:
            if layout is not None:
                await self.desk.fetch_final(layout, anywhere, self.process.display)
        finally:
            self._keep_own_records()
        self.meeting.is_over = True
        self.node.notify_change()

    async def _meet_server(self) -> None:
        """Wait until the server is in this run. The course would fail if it found the server in another one."""
        meeting = self.meeting
        if self.course.has_server and meeting.seat:
            await wait_while(self.node, lambda: not meeting.is_here(meeting.hub), None)

    async def _missed_end(self) -> _EndMissed:
        """Return once the server has finished, if its last message has not reached this node's course."""
        await wait_while(self.node, lambda: not (self.course.has_server and self.meeting.is_over_at_hub), None)
        await asyncio.sleep(_ENDING_SECONDS)
        if await asyncio.to_thread(concluded, replace(self._options, peers=()), self.node.id) is not None:
            await asyncio.Future()  # it ends by itself, perhaps after a personal training
        return _EndMissed()

    def _keep_own_records(self) -> None:
        """The files of the course are open only while it runs."""
        self._own_records.enter_context(self.process.board.sent.written_to(self.home.path))
        self.process.display.log_to(None)

    @asynccontextmanager
    async def _whole_run(self) -> AsyncIterator[None]:
        """Roles also end when their node stops. Their model must not pass for the final one then."""
        yield
        if not self.node.is_running:
            raise LinkClosed("this node has stopped")

    def _show(self, result: PooledResult) -> None:
        if result.round is not None and MEAN not in result.numbers:
            self.process.board.tracker.curve.add_any(result.round, result.numbers)

    async def coordinate(self) -> None:
        """Do all the work of a seat without a script."""
        await self.take_seat(None)
        self.start(self.run_course)
        await self.leave()

    async def leave(self) -> None:
        """Wait until the course is over and no other node needs this one, or until all scripts have left it."""
        meeting = self.meeting
        await self.until(lambda: meeting.is_over or meeting.is_closed or self._is_deserted())
        if not meeting.is_over:
            meeting.is_closed = True
            await self.node.tell_all(self.node.peers, meeting.own_news())  # edge servers would wait for ever
        elif self.is_server:
            await self._see_sites_off()
        elif not self.home.facts.has_left:
            await self.referee.outlast(self.course.sites)
            self.home.update(has_left=True)

    @property
    def is_server(self) -> bool:
        return self.course.has_server and self.meeting.seat == 0

    def _is_deserted(self) -> bool:
        """Whether all scripts have left, although rounds remain."""
        planned = (self.home.facts.rounds or 0) * self.course.trainings
        is_ending = self.means.rounds >= planned or self.meeting.is_cut(self.means.rounds)
        if not self.is_server or is_ending or not self.referee.have_all_left:
            return False
        return len(self.referee.unfinished) == len(self.course.sites)

    async def _see_sites_off(self) -> None:
        """Serve the sites to the ends of their scripts, and note those that a later start must wait for."""
        owed = tuple(self.course.sites)
        if self.home.facts.has_left:
            owed = self.home.facts.owed
            await self.referee.await_return(owed, at_least=len(owed))
            await self.referee.outlast(owed)
        else:
            # If all sites vanish at once, the outage is probably here, and they still wait in their last calls.
            while await self.referee.await_return(owed, at_least=1):
                await self.referee.outlast(owed)
                if self.places.present:
                    break
        self.home.update(has_left=True, owed=tuple(seat for seat in self.referee.unfinished if seat in owed))
