"""Makes the runs of a sweep: in this process until one has been long, and then side by side in workers.

That run has made the imports, and shown how much memory a run needs.
A fork has the caller's functions, classes and data as they are, so nothing is imported again, and no script runs twice.
This process prepares each run, since polars would wait forever in a fork. It also repeats a run that has failed in a
worker, so the caller gets the error itself, with its traceback.

Where forks cannot train, as on a host with a GPU, each worker is a new interpreter. It is sent its run, and prepares
that again. It ends with the run, and so frees its part of the device.
"""

import logging
import math
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from multiprocessing.connection import Connection, wait
from typing import Any

import psutil

from p2pfl.compute.daemons import spawning
from p2pfl.course.build import Setup
from p2pfl.course.compute_options import compute_on
from p2pfl.course.config import Config
from p2pfl.course.permission import reaches
from p2pfl.course.simulation.api import noted_outcome, with_objects
from p2pfl.course.simulation.arguments import ModelChoice, setup_from
from p2pfl.course.simulation.notes import NoteLog, failure_lines
from p2pfl.course.simulation.run import Outcome
from p2pfl.course.tuning.record import Record
from p2pfl.course.tuning.worker import WorkerProcess
from p2pfl.errors import require
from p2pfl.sim.report import Round
from p2pfl.system.capacity import available_cpus, free_ram_bytes, peak_ram_bytes
from p2pfl.system.inherited import InheritedDescriptors

__all__ = ["RunPool", "SweepRun", "usable_workers"]

log = logging.getLogger("p2pfl.app")

_LONG_SECONDS = 0.25  # of CPU time; a fork, its page faults and its answer cost about a fifth of that
_START_SECONDS = 5.0  # that a new interpreter needs to load torch and open a device; an estimate


class _CodeLacking(Exception):
    """A new interpreter cannot get the caller's code or data as they are."""


@dataclass(eq=False)
class SweepRun:
    """One algorithm with one seed."""

    label: str
    config: Config[Any]
    model: ModelChoice
    data: Any
    device: str
    record: Record | None
    outcome: Outcome | None = None
    notes: list[tuple[list[str], str]] = field(default_factory=list)
    """The arguments of `NoteLog.say` in its worker. They wait until the runs before it have ended."""

    @property
    def name(self) -> str:
        """The words for it in notes and errors."""
        return f"{self.label}, seed {self.config.seed}"

    def begin(self) -> Setup:
        """Prepare the run. It then has its `outcome`, if its folder has one."""
        setup = setup_from(self.config, self.model, self.data)
        if self.record is not None:
            from p2pfl.course.tuning.sweep_folder import stored_outcome  # noqa: PLC0415 - loads torch

            if (stored := stored_outcome(self.record, setup)) is not None:
                self.outcome = with_objects(setup, stored)
        return setup

    def simulate(self, setup: Setup, notes: NoteLog, ended: Callable[[Round], None], sharers: int = 1) -> Outcome:
        """Simulate the run, and write its folder. `sharers`: see `make_compute`."""
        compute = compute_on(self.device, self.config, sharers)
        simulate = partial(noted_outcome, notes=notes, run=self.name)
        if self.record is None:
            return simulate(setup, compute=compute, ended=ended)
        from p2pfl.course.tuning.sweep_folder import run_and_store  # noqa: PLC0415 - loads torch

        return run_and_store(self.record, setup, simulate, ended, compute)

    def end(self, outcome: Outcome) -> None:
        """Take the result of `simulate`. Only the sweep's own process may write to the record."""
        self.outcome = outcome
        if self.record is not None:
            from p2pfl.course.tuning.sweep_folder import note_finished  # noqa: PLC0415 - loads torch

            note_finished(self.record, self.config, outcome)


@contextmanager
def usable_workers(runs: Sequence[SweepRun], wanted: int) -> Iterator[int]:
    """The most workers that a sweep can have. Where it can have any, torch has one thread in the block, as they do."""
    if wanted == 1 or not all(run.config.shape.kind.trains for run in runs):
        yield 1
        return
    from p2pfl.compute.fork_safety import one_thread  # noqa: PLC0415 - loads torch

    if sys.platform == "win32" or multiprocessing.current_process().daemon:  # A daemon may have no children.
        yield 1
        return
    with one_thread():
        yield wanted or available_cpus()


class RunPool:
    """Gives the outcomes and the notes of runs in their order, while workers are ahead with later ones."""

    def __init__(self, runs: Sequence[SweepRun], workers: int, notes: NoteLog, ended: Callable[[Round], None]) -> None:
        """`ended` is called after each round of the earliest unfinished run."""
        self._runs = runs
        self._workers = workers  # 1: no further run gets one
        self._notes = notes
        self._ended = ended
        self._running: dict[SweepRun, tuple[WorkerProcess, Setup]] = {}  # in the order of the runs
        self._ram_before: int = psutil.Process().memory_info().rss
        self._warm_since = math.inf  # the CPU time after the first round, which spends most of its own on imports
        self._run_seconds = -math.inf  # of CPU time, of the last run in this process
        self._sharers = 0  # see `make_compute`; 0: the device's memory has not been divided yet
        self._unsent: dict[SweepRun, bytes] = {}  # for new interpreters that have not asked for their runs yet

    def outcome(self, run: SweepRun) -> Outcome:
        """Wait for the earliest unfinished run. Raises its error."""
        while run.outcome is None:
            self._start_workers()
            if run in self._running:
                self._hear(run)
            elif run.outcome is None:
                self._run_here(run)
        self._say_notes(run)
        self._notes.say(failure_lines(run.outcome), run.name)  # those of a stored run
        return run.outcome

    def close(self, first: SweepRun | None = None) -> None:
        """Kill the workers of this run and of all later ones; by default, all."""
        while self._running and (first is None or first in self._running):
            run, (worker, _) = self._running.popitem()
            self._unsent.pop(run, None)
            worker.close()

    def _say_notes(self, run: SweepRun) -> None:
        while run.notes:
            self._notes.say(*run.notes.pop(0))

    def _run_here(self, run: SweepRun) -> None:
        def ended(done: Round) -> None:
            self._warm_since = min(self._warm_since, time.thread_time())
            self._ended(done)

        setup = run.begin()
        if run.outcome is None:
            began = time.thread_time()
            run.end(run.simulate(setup, self._notes, ended))
            self._run_seconds = time.thread_time() - max(began, self._warm_since)

    def _start_workers(self) -> None:
        for run in self._runs:
            if run.outcome is None and run not in self._running:
                if not self._has_room():
                    return
                try:
                    self._start(run)
                except Exception as error:  # noqa: BLE001 - an error of the run is raised again at its turn
                    self._go_on_alone(run, error)

    def _has_room(self) -> bool:
        if self._run_seconds <= _LONG_SECONDS or self._workers == 1 or len(self._running) >= self._workers:
            return False
        from p2pfl.compute.fork_safety import can_fork  # noqa: PLC0415 - loads torch

        # Each may need as much as the largest run so far, and those under way may not have taken it yet.
        needed = peak_ram_bytes()
        if can_fork():
            needed -= self._ram_before  # It shares these pages.
        elif not self._sharers and not self._plan_interpreters():
            return False
        return (len(self._running) + 1) * needed < free_ram_bytes()

    def _plan_interpreters(self) -> bool:
        """Divide the device among new interpreters, if those that fit save more time than their start takes."""
        from p2pfl.learn.training.accelerator import Accelerator, devices_of  # noqa: PLC0415 - loads torch

        count, sharers = min(self._workers, sum(run.outcome is None for run in self._runs)), 1
        if devices := devices_of(self._runs[0].device):
            count, sharers = Accelerator(devices[0]).divided(count)
        if count < 2 or (count - 1) * self._run_seconds <= _START_SECONDS:
            return False
        self._workers, self._sharers = count, sharers
        return True

    def _start(self, run: SweepRun) -> None:
        setup = run.begin()
        if run.outcome is None:
            self._running[run] = self._spawned(run) if self._sharers else _forked(run, setup), setup

    def _spawned(self, run: SweepRun) -> WorkerProcess:
        from p2pfl.compute.shipment import Shipment  # noqa: PLC0415 - loads torch
        from p2pfl.course.tuning.sent_code import SentCode  # noqa: PLC0415 - loads torch

        try:
            self._unsent[run] = Shipment(run, is_shared=False).message(SentCode.of(run.config, run.model, run.data))
        except Exception as error:  # an object that cannot be serialised may raise anything
            raise _CodeLacking(str(error)) from error
        with spawning() as spawn:
            return WorkerProcess(spawn, partial(_serve_anew, self._sharers))

    def _hear(self, earliest: SweepRun) -> None:
        """Take in the next message of a worker."""
        ready = wait([worker.pipe for worker, _ in self._running.values()])
        run = next(run for run, (worker, _) in self._running.items() if worker.pipe in ready)
        worker, setup = self._running[run]
        try:
            (message,) = worker.pipe.recv()
            if message is None:  # It has started. A run that was sent earlier would have made this process wait.
                worker.pipe.send_bytes(self._unsent.pop(run))
                return
        except Exception as error:  # noqa: BLE001 - it has ended, or has sent an object that cannot be rebuilt
            self._go_on_alone(run, error)
            return
        if isinstance(message, Outcome):
            worker.close()
            del self._running[run]
            run.end(with_objects(setup, message))
        elif isinstance(message, _CodeLacking):
            self._go_on_alone(run, message)
        elif not isinstance(message, Round):
            run.notes.append(message)
        elif run is earliest:
            self._say_notes(run)
            self._ended(message)

    def _go_on_alone(self, run: SweepRun, error: Exception) -> None:
        """Leave this run and all later ones to this process."""
        if isinstance(error, _CodeLacking):
            cure = "define your code and its globals at the top level of a file, or give workers=1"
            self._notes.say([f"note: the sweep goes on without workers, since they lack your code ({error}); {cure}"])
        log.info("the sweep goes on in one process from %s, after %r", run.name, error)
        self._workers = 1
        self.close(run)


def _forked(run: SweepRun, setup: Setup) -> WorkerProcess:
    from p2pfl.compute.fork_safety import unused  # noqa: PLC0415 - loads torch

    require(_is_forkable(setup), "a library would wait forever in a fork")
    with unused(()) as held:
        serve = partial(_serve_forked, run, setup, held, InheritedDescriptors())
        return WorkerProcess(multiprocessing.get_context("fork"), serve)


def _is_forkable(setup: Setup) -> bool:
    from p2pfl.compute.fork_safety import can_fork, leads_to_polars  # noqa: PLC0415 - loads torch

    if not can_fork() or not sys.modules.keys().isdisjoint(("jax", "tensorflow")):  # They need their threads.
        return False
    code = [reach.value for reach in reaches(setup.config) if reach.is_code]
    return "polars" not in sys.modules or not any(map(leads_to_polars, (setup.model, setup.dataset, *code)))


class _SentNotes(NoteLog):
    """The log of a worker."""

    def __init__(self, send: Callable[[object], None]) -> None:
        super().__init__()
        self._send = send

    def say(self, lines: Iterable[str], run: str = "") -> None:
        if said := [*lines]:
            self._send((said, run))


def _serve_forked(
    run: SweepRun, setup: Setup, held: ExitStack, inherited: InheritedDescriptors, pipe: Connection[Any, Any]
) -> None:
    from p2pfl.compute.fork_safety import limit_openmp  # noqa: PLC0415 - loads torch

    held.close()
    inherited.separate()
    limit_openmp()
    _serve(run, setup, 1, pipe)


def _serve_anew(sharers: int, pipe: Connection[Any, Any]) -> None:
    """Ask for a run, and make it in a new interpreter. If its code does not arrive as it was, say why."""
    with suppress(ConnectionError):
        try:
            _send(pipe, None)
            code, run = pipe.recv()
            code.install(run.model)
            setup = setup_from(run.config, run.model, run.data)
            code.check(run.config, run.data)
        except Exception as error:  # noqa: BLE001 - importing the user's code may raise anything
            _send(pipe, _CodeLacking(str(error)))
        else:
            _serve(run, setup, sharers, pipe)


def _send(pipe: Connection[Any, Any], message: object) -> None:
    from p2pfl.compute.shipment import Shipment  # noqa: PLC0415 - loads torch

    pipe.send_bytes(Shipment(message, is_shared=False).message())


def _serve(run: SweepRun, setup: Setup, sharers: int, pipe: Connection[Any, Any]) -> None:
    """Make one run in a worker. It sends notes, rounds and the outcome, and after an error it just ends."""

    def end_with_parent() -> None:
        pipe.poll(None)  # The parent sends nothing more, so this waits until it is gone.
        os._exit(1)

    send = partial(_send, pipe)
    threading.Thread(target=end_with_parent, daemon=True).start()
    with suppress(Exception, SystemExit):
        outcome = run.simulate(setup, _SentNotes(send), send, sharers)
        if outcome.has_failed_training:  # That may be because a worker lacks its parent's connections, or memory.
            return
        for stream in filter(None, (sys.stdout, sys.stderr)):  # The parent kills it once it has the outcome.
            stream.flush()
        send(outcome)
