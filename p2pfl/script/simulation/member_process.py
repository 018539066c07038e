"""The life of a member's process: it runs the script, and the script's node whenever the script waits."""

import asyncio
import atexit
import gc
import io
import logging
import math
import os
import runpy
import sys
import threading
import traceback
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.reduction import ForkingPickler
from typing import Any, NoReturn

import psutil

from p2pfl.compute.modes import default_modes
from p2pfl.errors import P2pflError, UserError
from p2pfl.learn.arithmetic import when_torch_loads
from p2pfl.script.places.refusal_lines import refusal_line
from p2pfl.script.places.simulated import SIMULATED
from p2pfl.script.simulation.deadlines import Deadline
from p2pfl.script.simulation.file_watch import FileWatch
from p2pfl.script.simulation.letters import LinkLetter, Post, RecordCall, ScriptEnding, WindowReport
from p2pfl.script.simulation.member import ScriptStart, StartPlan, watch_optimizers
from p2pfl.script.simulation.piped_links import PipedNetwork
from p2pfl.script.simulation.process_state import is_users_file, is_users_module
from p2pfl.script.simulation.record import GroupRecord, drop_advice
from p2pfl.script.simulation.script_host import ScriptHost
from p2pfl.script.simulation.stand_ins import on_virtual_time
from p2pfl.script.simulation.turns import ScriptLoop, awaited
from p2pfl.system.atomic import SKIPS_SYNCS
from p2pfl.system.collector import instances_of
from p2pfl.system.forks import keep_from_children

__all__ = ["run_member"]

_LONGEST_TICK_SECONDS = 1.0  # a call to the group before the training is late by up to this time
_FIRST_TICK_SECONDS = 0.25  # while the length of a training is unknown


def run_member(descriptor: int) -> NoReturn:
    """Run the script that the simulation names on this pipe, and end the process."""
    pipe = Connection(descriptor)
    os.set_inheritable(descriptor, False)
    keep_from_children(pipe)  # or a worker would hide the death of this process
    plan, sys.argv, sys.path[:], variables, is_measured = pipe.recv()
    os.environ.update(variables)
    turns = _MainThread(pipe, plan)
    start = _ProcessStart(plan, turns, turns.network, turns.tell)
    start.is_measured = is_measured
    SIMULATED.set(start)
    SKIPS_SYNCS.set(True)
    plan.seed_generators()
    files = FileWatch(plan.group.folder, partial(turns.tell, GroupRecord.note_file))
    when_torch_loads(partial(_prepare_torch, plan, files))
    logging.getLogger("p2pfl.events").addFilter(start.forward_warning)
    preloaded = set(sys.modules)
    with on_virtual_time():
        error = _run_script(turns, start.coordinate if plan.coordinates else _run_file)
        _clean_up(preloaded, waits_for_threads=error is None)
    if error is None:
        turns.end(ScriptEnding())
    turns.end(ScriptEnding(_traceback_of(error), tuple(_pickles_of(error)), refusal_line(error)))


def _prepare_torch(plan: StartPlan, files: FileWatch, torch: Any) -> None:
    torch.manual_seed(plan.seed)
    if (threads := os.environ.get("OMP_NUM_THREADS", "")).isdecimal():  # the server has had another number
        torch.set_num_threads(max(1, int(threads)))
    torch.save = files.saving(torch.save)
    watch_optimizers()


def _run_file() -> None:
    if sys.argv[0] == "-m":
        runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(sys.argv[0], run_name="__main__")


def _run_script(turns: _MainThread, script: Callable[[], None]) -> BaseException | None:
    """Returns the script's error. A child that the script has forked ends as in any Python."""
    try:
        script()
    except BaseException as error:
        if not turns.is_current:
            raise
        return None if isinstance(error, SystemExit) and not error.code else error
    if not turns.is_current:
        sys.exit()
    return None


def _clean_up(preloaded: set[str], *, waits_for_threads: bool) -> None:
    """Do for the script what Python does at its exit. Python would also take the libraries apart, which is slow."""
    if waits_for_threads:
        threading._shutdown()  # type: ignore[attr-defined]  # multiprocessing ends its children in the same way
    atexit._run_exitfuncs()
    for file in (*instances_of(io.TextIOWrapper), *instances_of(io.BufferedWriter)):
        with suppress(OSError, ValueError):  # it is closed
            file.flush()
    for name in sys.modules.keys() - preloaded:
        if is_users_module(sys.modules[name]):
            del sys.modules[name]
    gc.collect()


def _traceback_of(error: BaseException) -> str:
    """The error as Python would print it, from the script's first frame on."""
    report = traceback.TracebackException.from_exception(error)
    while report.stack and not is_users_file(report.stack[0].filename):
        report.stack.pop(0)
    while isinstance(error, P2pflError) and report.stack and not is_users_file(report.stack[-1].filename):
        report.stack.pop()  # its sentence says all
    return "".join(report.format())


def _pickles_of(error: BaseException) -> Iterator[bytes]:
    with suppress(Exception):
        yield bytes(ForkingPickler.dumps(error))
    for base in type(error).__mro__[1:]:
        with suppress(Exception):
            yield bytes(ForkingPickler.dumps(base(f"{type(error).__name__}: {error}")))


class _ProcessStart(ScriptHost):
    """A start of a script that has its process to itself."""

    turns: _MainThread
    is_measured: bool

    def forward_warning(self, record: logging.LogRecord) -> bool:
        """A filter that leaves warnings to the simulation, unless the script has set up logging."""
        drop_advice(record)
        if logging.getLogger(record.name).hasHandlers():
            return True
        self.tell(GroupRecord.note_warning, record.levelno, logging.Formatter().format(record))
        return False

    def measure(self, model_bytes: int) -> None:
        if self.is_measured:
            self.turns.memory = psutil.Process().memory_full_info().uss, model_bytes

    async def begin_training(self) -> None:
        """Spend a part of its virtual time first, up to a tick of the clock that all members share.

        They get the global model at slightly different times, and would otherwise compute one after the other.
        """
        expected_seconds = self._last_training or self.plan.group.settings.train_seconds or _FIRST_TICK_SECONDS
        tick = 2.0 ** math.floor(math.log2(min(expected_seconds, _LONGEST_TICK_SECONDS)))
        self._trained_seconds = -self.clock() % tick
        await self.work(self._trained_seconds)

    async def train(self, weight: float, deadlines: list[Deadline]) -> None:
        if self.plan.group.settings.parallel and "torch" in sys.modules:
            sys.modules["torch"].cuda.empty_cache()  # or the limit would save no memory on a GPU
        await super().train(weight, deadlines)

    def run_main[ResultT](self, main: Awaitable[ResultT]) -> ResultT:
        loop = self.turns.loop
        try:
            return loop.run_until_complete(main)
        finally:
            if not self.entries and (left := sorted(asyncio.all_tasks(loop), key=asyncio.Task.get_name)):
                for task in left:
                    task.cancel()
                loop.run_until_complete(asyncio.wait(left))


class _MainThread:
    """The `ScriptTurns` of a process. Its clock moves freely within the window that the simulation has granted."""

    is_killed = False  # a killed process does not learn it

    def __init__(self, pipe: Connection, plan: StartPlan) -> None:
        self.loop = ScriptLoop(threading.Event())
        self.loop.advance(plan.time)
        self.loop.before_jump = self._wait_for
        self.network = PipedNetwork(plan.seed, plan.index, plan.number, self._post)
        self.memory: tuple[int, int] | None = None
        """For the next report."""
        self._pipe = pipe
        self._process = os.getpid()
        self._posts: list[Post] = []
        self._mail: deque[LinkLetter] = deque()
        self._horizon = self._calm_until = plan.time
        self._take_window()

    @property
    def is_current(self) -> bool:
        is_main = threading.current_thread() is threading.main_thread() and os.getpid() == self._process
        return is_main and not self.loop.is_running()

    def run[ResultT](self, work: Callable[[], Awaitable[ResultT]]) -> ResultT:
        if not self.is_current:
            raise UserError("a Group cannot be simulated in another thread than the script's; use `p2pfl launch`")
        with default_modes():  # on a host, the node has a thread of its own
            return self.loop.run_until_complete(awaited(work))

    def call[ResultT](self, function: Callable[[], ResultT]) -> ResultT:
        async def work() -> ResultT:
            return function()

        return self.run(work) if self.is_current else function()

    def stop(self) -> None:
        """The loop serves the script's next group too."""

    def tell(self, method: Callable[..., None], *arguments: Any) -> None:
        self._post(RecordCall(method, arguments))

    def end(self, ending: ScriptEnding) -> NoReturn:
        self._pipe.send(WindowReport(self._posts, self.loop.time(), ending))
        os._exit(0)

    def _post(self, content: LinkLetter | RecordCall) -> None:
        self._posts.append((self.loop.time(), content))

    def _wait_for(self, time: float) -> bool:
        if time <= self._horizon or (time < self._calm_until and not self._posts):
            return False
        posts, self._posts = self._posts, []
        self._pipe.send(WindowReport(posts, time, memory=self.memory))
        self.memory = None
        posts.clear()  # they may hold a model
        self._take_window()
        return True

    def _take_window(self) -> None:
        try:
            while (window := self._pipe.recv()) is None:  # the group may have stalled
                start = ScriptStart.current()
                self._pipe.send(start.waits() if start else [])
        except EOFError, ConnectionError:  # the simulation is gone
            os._exit(1)
        self._horizon = window.horizon
        self._calm_until = window.calm_until
        self.network.hosts = window.hosts
        for due, letter in window.mail:
            self._mail.append(letter)
            self.loop.call_at(due, self._deliver)

    def _deliver(self) -> None:
        """Timers for one time run in any order, but letters keep theirs."""
        self.network.receive(self._mail.popleft())
