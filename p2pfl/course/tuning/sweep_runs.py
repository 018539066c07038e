"""Makes the runs of a sweep: in this process until one has been long, and then side by side in forks of it.

That run has made the imports, and shown how much memory a run needs.
A fork has the caller's functions, classes and data as they are, so nothing is imported again, and no script runs twice.
This process prepares each run, since polars would wait forever in a fork. It also repeats a run that has failed in a
worker, so the caller gets the error itself, with its traceback.
"""

from __future__ import annotations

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

from p2pfl.course.build import Setup
from p2pfl.course.config import Config
from p2pfl.course.permission import reaches
from p2pfl.course.simulation.api import noted_outcome, with_objects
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


@dataclass(eq=False)
class SweepRun:
    """One algorithm with one seed."""

    label: str
    config: Config[Any]
    prepare: Callable[[Config[Any]], Setup]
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
        setup = self.prepare(self.config)
        if self.record is not None:
            from p2pfl.course.tuning.sweep_folder import stored_outcome  # noqa: PLC0415 - loads torch

            if (stored := stored_outcome(self.record, setup)) is not None:
                self.outcome = with_objects(setup, stored)
        return setup

    def simulate(self, setup: Setup, notes: NoteLog, ended: Callable[[Round], None]) -> Outcome:
        """Simulate the run, and write its folder."""
        simulate = partial(noted_outcome, notes=notes, run=self.name)
        if self.record is None:
            return simulate(setup, ended=ended)
        from p2pfl.course.tuning.sweep_folder import run_and_store  # noqa: PLC0415 - loads torch

        return run_and_store(self.record, setup, simulate, ended)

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
    from p2pfl.compute.fork_safety import can_fork, one_thread  # noqa: PLC0415 - loads torch

    if not can_fork() or multiprocessing.current_process().daemon:  # A daemon may have no children.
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
        self._had_long_run = False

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
            _, (worker, _) = self._running.popitem()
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
            self._had_long_run = time.thread_time() - max(began, self._warm_since) > _LONG_SECONDS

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
        if not self._had_long_run or self._workers == 1 or len(self._running) >= self._workers:
            return False
        # Each may need as much as the largest run so far, and those under way may not have taken it yet.
        return (len(self._running) + 1) * (peak_ram_bytes() - self._ram_before) < free_ram_bytes()

    def _start(self, run: SweepRun) -> None:
        from p2pfl.compute.fork_safety import unused  # noqa: PLC0415 - loads torch

        setup = run.begin()
        if run.outcome is None:
            require(_is_forkable(setup), "a library would wait forever in a fork")
            with unused(()) as held:
                serve = partial(_serve, run, setup, held, InheritedDescriptors())
                worker = WorkerProcess(multiprocessing.get_context("fork"), serve)
                self._running[run] = worker, setup

    def _hear(self, earliest: SweepRun) -> None:
        """Take in the next message of a worker."""
        ready = wait([worker.pipe for worker, _ in self._running.values()])
        run = next(run for run, (worker, _) in self._running.items() if worker.pipe in ready)
        worker, setup = self._running[run]
        try:
            (message,) = worker.pipe.recv()
        except Exception as error:  # noqa: BLE001 - it has ended, or has sent an object that cannot be rebuilt
            self._go_on_alone(run, error)
            return
        if isinstance(message, Outcome):
            worker.close()
            del self._running[run]
            run.end(with_objects(setup, message))
        elif not isinstance(message, Round):
            run.notes.append(message)
        elif run is earliest:
            self._say_notes(run)
            self._ended(message)

    def _go_on_alone(self, run: SweepRun, error: Exception) -> None:
        """Leave this run and all later ones to this process."""
        log.info("the sweep goes on in one process from %s, after %r", run.name, error)
        self._workers = 1
        self.close(run)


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


def _serve(
    run: SweepRun, setup: Setup, held: ExitStack, inherited: InheritedDescriptors, pipe: Connection[Any, Any]
) -> None:
    """Make one run in a fork. It sends notes, rounds and the outcome, and after an error it just ends."""
    from p2pfl.compute.fork_safety import limit_openmp  # noqa: PLC0415 - loads torch
    from p2pfl.compute.shipment import Shipment  # noqa: PLC0415 - loads torch

    def send(message: object) -> None:
        pipe.send_bytes(Shipment(message, is_shared=False).message())

    def end_with_parent() -> None:
        pipe.poll(None)  # The parent sends nothing, so this waits until it is gone.
        os._exit(1)

    held.close()
    inherited.separate()
    limit_openmp()
    threading.Thread(target=end_with_parent, daemon=True).start()
    with suppress(Exception, SystemExit):
        outcome = run.simulate(setup, _SentNotes(send), send)
        if outcome.has_failed_training:  # That may be because a fork lacks its parent's connections.
            return
        for stream in filter(None, (sys.stdout, sys.stderr)):  # The parent kills it once it has the outcome.
            stream.flush()
        send(outcome)
