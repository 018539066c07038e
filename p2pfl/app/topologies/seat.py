"""One node in the course of a script, from its seat to its end: a site, a server or an edge server."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Collection, Coroutine
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from contextvars import copy_context
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

from p2pfl.app.host.joining.driver import OwnCode
from p2pfl.app.host.joining.policy_check import PolicyCheck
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
from p2pfl.app.topologies.meeting import ScriptMeeting
from p2pfl.app.topologies.messages import MeanMade, MeanReturned
from p2pfl.app.topologies.record import RunHome
from p2pfl.app.topologies.results import ScriptResults
from p2pfl.errors import ConfigError, LinkClosed
from p2pfl.group.status.pooled import MEAN, PooledResult
from p2pfl.host.own_port import listen_as_listed
from p2pfl.journal.journal import Journal
from p2pfl.journal.owned import make_owned_folder
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.rounds.messages import MODEL
from p2pfl.rounds.steering import MadeMean, Steering
from p2pfl.sums.exact.contributor import SumRouter
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.text import joined
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, TensorSpec

__all__ = ["ScriptSeat", "at_home"]


def at_home(options: NodeOptions, home: Path) -> NodeOptions:
    """The options with the folder of a run, which is made. Raises ConfigError."""
    try:
        for folder in (home.parent.parent, home.parent, home):
            make_owned_folder(folder)
    except OSError as error:
        raise ConfigError(f"folder: {home} cannot be written ({error.strerror}); name another one") from error
    return replace(options, runs=home, run=COURSE_RUN, fresh=False, shows_command=False)


class ScriptSeat:
    """Its tasks run in the background. `until` raises the first error of any."""

    def __init__(self, course: ScriptCourse, options: NodeOptions, process: NodeProcess) -> None:
        """`options`: see `at_home`. Raises UserError and JournalError."""
        self.course = course
        self.process = process
        self.node = process.node
        self.home = RunHome(options.runs)
        self.meeting = ScriptMeeting(self.node, course, self.home, options)
        self.results = ScriptResults(self.home, course.sites)
        self.adder = ScriptAdder(self.meeting, self.results)
        self.steering = Steering(self._note_mean)
        self.mean: MeanMade | None = None
        """The last one that this node has made or heard of."""
        sums = Reveals.MASKED_SUMS if course.is_masked else Reveals.PLAIN_SUMS
        kinds = (Reveals.CALL, sums, Reveals.POOLED) if course.shape.noise.plain else (Reveals.CALL,)
        self.policy = PolicyCheck(self.node, options, process.display, process.board.sent, own_kinds=frozenset(kinds))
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
            self.process.board.sent.recall(self.home.path)
            held.enter_context(self._own_records)
            self._keep_own_records()
            node.add(self, self.meeting, self.adder, self.steering, SumRouter())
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
        for task in reversed(self._tasks):
            task.cancel()
            await asyncio.wait([task])

    def start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        async def guarded() -> None:
            try:
                await work()
            except Exception as error:  # noqa: BLE001 - `until` raises it
                if self._failure is None or isinstance(self._failure, LinkClosed):  # that only follows from a stop
                    self._failure = error
                self.node.notify_change()

        self._tasks.append(asyncio.create_task(guarded(), context=self._context.copy()))

    async def until(self, condition: Callable[[], object], seconds: float | None = None) -> None:
        """Wait for a condition whose writers call `notify_change`, but at most so long."""
        with suppress(LinkClosed):
            await wait_while(self.node, lambda: not (self._failure or condition()), seconds)
        if not self.node.is_running:
            await asyncio.wait(self._tasks[:1])  # it knows the reason
            raise self._failure or LinkClosed("this node has stopped")
        if self._failure is not None:
            raise self._failure

    async def take_seat(self, name: str | None) -> None:
        """See `ScriptMeeting.take_seat`."""
        with suppress(LinkClosed):
            await self.meeting.take_seat(name)
        await self.until(lambda: True)
        for work in (self.meeting.spread, self.adder.serve, self._steer):
            self.start(work)

    async def _steer(self) -> None:
        while True:
            if (end := self.home.facts.end) is not None:
                self.steering.end_after(math.ceil(end / self.course.trainings))
            await self.node.change()

    async def planned(self) -> int:
        with self.node.waiting(self.adder.awaited_for_loop):
            await self.until(lambda: self.home.facts.rounds)
        assert self.home.facts.rounds is not None, "see above"
        return self.home.facts.rounds

    async def run_course(self, code: OwnCode | None = None) -> None:
        """Run it as any host does. Its folder is never marked as ended, so a restart finds the result."""
        config = self.course.config(await self.planned())
        seat = self.meeting.seat
        name = self.course.names.get(seat, self._options.name)
        peers = (self._options.peers or self._options.relays)[:1] if seat else ()  # a list would vote for a hub
        options = self.policy.options = replace(self._options, seat=seat, name=name, peers=peers, track=())
        self.results.history.follow(self._show)
        self._own_records.close()
        try:
            anywhere = replace(options, peers=())  # the hub may have moved, as it does with each `p2pfl launch`
            if print_saved_report(anywhere, self.node.id, self.process.display) is None:
                await TrainerNode(options, config, LocalData(), code, self.policy, self.process).run(self._whole_run())
        finally:
            self._keep_own_records()
        self.meeting.is_over = True
        self.node.notify_change()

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
        """Wait until no other node needs this one."""
        await self.until(lambda: self.meeting.is_over)
        if not self.home.facts.has_left:
            await self.adder.outlast()
        self.home.update(has_left=True)

    def ids_at(self, seats: Collection[int]) -> tuple[str, ...]:
        return tuple(member.id for member in map(self.node.members.last_at, sorted(seats)) if member is not None)

    async def _note_mean(self, mean: MadeMean) -> None:
        round, seats, _, params = mean
        node, course = self.node, self.course
        if not set(seats) <= set(course.sites):  # those of edge servers
            return
        ids = self.ids_at(seats)
        self.mean = made = MeanMade(round, tuple(sorted(seats)), ids)
        returned: MeanMade = made
        if course.returns_means:
            tensors = Tensors((TensorSpec(MODEL, "f32", (len(params),)),), (params.numpy().data,))
            self.mean = returned = MeanReturned(round, made.seats, ids, tensors)
        if self.meeting.seat not in course.sites:
            self.results.note_mean(round, seats)
        if course.has_server and not course.is_asynchronous:  # there, an update counts in some later round
            node.spawn(node.tell_all([peer for peer in node.peers if peer.seat in seats], returned))
            node.spawn(node.tell_all([peer for peer in node.peers if peer.seat not in seats], made))
        node.notify_change()

    @MeanMade.handler
    def mean_made(self, mean: MeanMade, peer: Peer) -> None:
        if peer.seat is not None and peer.seat == self.process.board.tracker.facts.above:
            self.mean = mean
            self.node.notify_change()

    @MeanReturned.handler
    def mean_returned(self, mean: MeanReturned, peer: Peer) -> None:
        self.mean_made(mean, peer)
