"""Runs each member of a script in a process of its own. Only the clock and the network are simulated.

The clock moves in windows as long as the least latency. Nothing that is sent in a window can arrive before its end, so
the members run in parallel within it, and a seed still repeats the run.
"""

import asyncio
import codecs
import io
import math
import os
import select
import signal
import sys
from collections import deque
from contextlib import suppress
from functools import cache, partial
from multiprocessing import Pipe
from multiprocessing.reduction import ForkingPickler
from tempfile import TemporaryFile
from typing import IO, TextIO

from p2pfl.errors import CourseError
from p2pfl.script.simulation.fork_server import MemberServer
from p2pfl.script.simulation.letters import RecordCall, ScriptEnding, TimeWindow, WindowReport
from p2pfl.script.simulation.member import GroupPlan, NodeWait, StartPlan
from p2pfl.script.simulation.memory_need import MemoryNeed
from p2pfl.script.simulation.record import GroupRecord, SiteRecord
from p2pfl.script.simulation.router import LetterRouter, MemberMail
from p2pfl.script.simulation.script import UserScript
from p2pfl.script.simulation.turns import LOOK_SECONDS
from p2pfl.script.simulation.world import ScriptFailed, ScriptWorld
from p2pfl.system.capacity import allow_open_files, gpu_share, thread_share
from p2pfl.terminal.labelled_output import LabelledLines

__all__ = ["ProcessWorld"]

_FILES_OF_MEMBER = 3  # its pipe, its stdout and its stderr
_MEASURED_MEMBERS = 4  # the first two decide (see `MemoryNeed`), and a measure reads all pages of a process


class ProcessWorld(ScriptWorld):
    """The members of a script file."""

    def __init__(self, plan: GroupPlan, record: GroupRecord, script: UserScript, server: MemberServer) -> None:
        super().__init__(plan, record)
        self._script = script
        self._server = server
        self._memory = MemoryNeed(len(record.sites))
        allow_open_files(len(record.sites) + len(record.coordinators), _FILES_OF_MEMBER)
        self._router = LetterRouter(self._wire, [*record.sites, *record.coordinators])
        self._parallel = plan.settings.at_once(len(record.sites))
        self._running: dict[SiteRecord, _MemberProcess] = {}  # in the order of their starts, which decides ties
        self._loop.before_jump = self._run_window

    def _start(self, site: SiteRecord, plan: StartPlan) -> asyncio.Future[object]:
        member = self._running[site] = _MemberProcess(site, plan, self._router.attach(site), self._server)
        variables = thread_share(self._parallel) | gpu_share(site.index) | plan.variables
        is_measured = len(self._running) <= _MEASURED_MEMBERS
        member.send((plan, self._script.argv(site.index), self._script.path, variables, is_measured))
        return member.life

    def _kill(self, site: SiteRecord) -> None:
        self._router.detach(site)
        self._running.pop(site).close()

    def _waits(self) -> list[NodeWait]:
        waits: list[NodeWait] = []
        for member in self._running.values():
            member.send(None)
            waits += member.pipe.recv()
        return waits

    def _run_window(self, next_timer: float) -> bool:
        """Let the members run that have work before the world's next timer, such as that of an outage."""
        wanted = {member: min(member.wakes_at, member.mail.next_due) for member in self._running.values()}
        begin = min(wanted.values(), default=math.inf)
        if self._is_halted or begin >= next_timer:
            return False
        horizon = min(begin + self._router.least_latency, next_timer)
        awake = [member for member, time in wanted.items() if time <= horizon]
        _, second, *_ = sorted([*wanted.values(), next_timer])
        reports = self._reports(awake, horizon, calm_until=second)
        posts = [(*post, member.site) for member in awake if member in reports for post in reports[member].posts]
        for time, content, site in sorted(posts, key=lambda post: post[0]):
            self._advance_to(time)
            if isinstance(content, RecordCall):
                content.method(self._record, site, *content.arguments)
            else:
                self._router.route(site, content)
        for member in awake:
            if member in reports and reports[member].ending == ScriptEnding():
                self._advance_to(member.wakes_at)
                self._kill(member.site)
                member.life.set_result(None)
        return True

    def _advance_to(self, time: float) -> None:
        self._loop.advance(max(0.0, time - self._loop.time()))

    def _reports(
        self, awake: list[_MemberProcess], horizon: float, calm_until: float
    ) -> dict[_MemberProcess, WindowReport]:
        """Run a window, and print its lines member by member. An error or Ctrl-C ends it at once."""
        reports: dict[_MemberProcess, WindowReport] = {}
        waiting, unprinted = deque(awake), deque(awake)
        busy: dict[int, _MemberProcess] = {}
        pipes = select.poll()
        while unprinted and not (self._is_halted or self._loop.stop_asked.is_set()):
            while waiting and len(busy) < self._parallel:
                member = waiting.popleft()
                mail = member.mail.take(horizon)
                member.send(TimeWindow(horizon, mail, min(calm_until, member.mail.next_due), self._router.hosts))
                busy[member.pipe.fileno()] = member
                pipes.register(member.pipe, select.POLLIN)
            if ready := pipes.poll(1000 * LOOK_SECONDS):
                member = busy.pop(ready[0][0])
                pipes.unregister(member.pipe)
                reports[member] = self._report_of(member)
            else:
                unprinted[0].print()
            while unprinted and unprinted[0] in reports:
                unprinted.popleft().print()
        return reports

    def _report_of(self, member: _MemberProcess) -> WindowReport:
        report = member.report()
        if report.memory is not None:  # the window may be too long to wait for, as all members load their data in it
            self._memory.note(*report.memory)
        if report.ending is not None and report.ending.errors:
            member.print()
            ending = report.ending
            self._fail(ScriptFailed(member.site.name, _error_of(ending), ending.traceback, ending.refusal))
        return report


def _error_of(ending: ScriptEnding) -> BaseException:
    for pickled in ending.errors:
        with suppress(Exception):  # its class is the script's own, or takes other arguments
            if isinstance(error := ForkingPickler.loads(pickled), BaseException):
                return error
    return CourseError(ending.traceback)


class _MemberProcess:
    """The simulation's end of one process."""

    def __init__(self, site: SiteRecord, plan: StartPlan, mail: MemberMail, server: MemberServer) -> None:
        self.site = site
        self.mail = mail
        self.wakes_at = plan.time
        self.life: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self.pipe, far = Pipe()
        self._files = [TemporaryFile("a+b", 0) for _ in range(2)]  # noqa: SIM115 - a full pipe would block the member
        streams = () if plan.group.is_mute else (sys.stdout, sys.stderr)
        self._outputs = [_MemberOutput(*pair, site.index) for pair in zip(self._files, streams, strict=False)]
        with far:
            process = server.fork([far.fileno(), *(file.fileno() for file in self._files)])
        self._end = cache(partial(server.end, process))

    def send(self, message: object) -> None:
        with suppress(ConnectionError):  # `report` tells of its death
            self.pipe.send(message)

    def report(self) -> WindowReport:
        """Read its answer to a window."""
        try:
            report: WindowReport = self.pipe.recv()
        except EOFError, OSError:
            report = WindowReport([], 0.0, self._sudden_ending())
        if report.ending is not None:
            for file in self._files:
                file.write(b"\n")  # ends its last line
        self.wakes_at = report.wakes_at
        return report

    def _sudden_ending(self) -> ScriptEnding:
        if not (code := self._end()):
            return ScriptEnding()
        hint = ", perhaps for lack of memory" * (code == -signal.SIGKILL)
        error = SystemExit(code if code > 0 else f"signal {-code} ({signal.strsignal(-code)}{hint})")
        return ScriptEnding("", (bytes(ForkingPickler.dumps(error)),))

    def print(self) -> None:
        """Print the lines that it has written since the last call."""
        for output in self._outputs:
            output.print()

    def close(self) -> None:
        self._end()
        self.pipe.close()
        for file in self._files:
            file.close()


class _MemberOutput:
    """Follows the file that has a member's stdout or stderr."""

    def __init__(self, file: IO[bytes], stream: TextIO, index: int) -> None:
        self._descriptor = file.fileno()
        self._printed = 0
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._lines = LabelledLines(stream, index)

    def print(self) -> None:
        while chunk := os.pread(self._descriptor, io.DEFAULT_BUFFER_SIZE, self._printed):
            self._printed += len(chunk)
            self._lines.write(self._decoder.decode(chunk))
