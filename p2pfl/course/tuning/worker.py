"""Runs the trials of a search. Each is a simulation with its own run folder, in a separate process."""

import multiprocessing
import os
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import asdict, replace
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from p2pfl.compute.daemons import spawning
from p2pfl.course.build import Setup, prepare
from p2pfl.course.compute_options import compute_on, device_usage
from p2pfl.course.config import from_mapping
from p2pfl.course.progress.round_counts import only_counts_round
from p2pfl.course.references import seal_code
from p2pfl.course.run_files import CHECKPOINT
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.course.simulation.own_models import store_own_models
from p2pfl.course.simulation.report import report_entries
from p2pfl.course.simulation.run import Outcome, simulate
from p2pfl.errors import CourseError, P2pflError
from p2pfl.node.events import Event
from p2pfl.sim.report import Round
from p2pfl.system.forks import keep_from_children

if TYPE_CHECKING:
    from multiprocessing.context import ForkContext, SpawnContext

    from p2pfl.compute.job import Compute

__all__ = [
    "Answer",
    "TrialDone",
    "TrialFailed",
    "TrialJob",
    "TrialWorker",
    "WorkerProcess",
    "recorded_run",
    "run_trial",
]


class TrialJob(msgspec.Struct):
    """One step of a trial, sent to a worker process."""

    course: dict[str, Any]  # as nested tables
    folder: str
    rounds: int  # the last round of this step
    every: int  # rounds between two checkpoints; 0: no checkpoints
    device: str = "cpu"
    sharers: int = 1  # the processes that share the device


class TrialDone(msgspec.Struct, tag=True):
    """The answer after a step: the trial has reached its end, or the requested round."""

    rounds: list[Round]  # all, from round 1


class TrialFailed(msgspec.Struct, tag=True):
    """The answer if a trial failed."""

    reason: str


Answer = int | TrialDone | TrialFailed
"""A worker's message to the search. A number reports the end of that round."""


def run_trial(task: TrialJob, ended: Callable[[Round], None]) -> list[Round]:
    """Run a trial up to a round, starting from its last checkpoint, if any. `ended` is called after each round.

    The trial has an ordinary run folder, so `p2pfl simulate --resume` can finish an eliminated trial. Raises the errors
    of a simulation.
    """
    started, path = time.perf_counter(), Path(task.folder)
    if (path / CHECKPOINT).exists():
        start = Checkpoint.load(path)
        folder = RunFolder.reopen(path, start.standing.round)
    else:
        start = Checkpoint(RunTotals(every=task.every))
        folder = RunFolder(path.parent, task.course, path.name)
        seal_code(path, task.course)
    with folder:
        if start.standing.round >= task.rounds:  # the process was killed after the checkpoint but before its answer
            return [Round(**row) for row in folder.earlier]
        setup = prepare(from_mapping(task.course))
        step = partial(simulate, start=start, saved=lambda reached: reached.save(path), until=task.rounds)
        compute = compute_on(task.device, setup.config, task.sharers)
        outcome = recorded_run(folder, setup, step, ended, started, compute)
    if outcome.divergence:  # its metrics may be those of a model from before that
        raise CourseError(outcome.divergence)
    return outcome.rounds


def recorded_run(
    folder: RunFolder,
    setup: Setup,
    run: Callable[..., Outcome],
    ended: Callable[[Round], None],
    started: float,
    compute: Compute | None,
) -> Outcome:
    """Call `run` as `simulate`, and write its rounds, events and results. `started`: by `time.perf_counter`."""

    def tell(done: Round) -> None:
        folder.metrics(**asdict(done))
        ended(done)

    def log(seconds: float, seat: int, event: Event) -> None:
        if not only_counts_round(event, has_metrics=setup.kind.measures_rounds):
            folder.log(f"{seconds:.6f} seat {seat}: {event}")

    outcome = run(setup, compute=compute, ended=tell, told=log)
    outcome = replace(outcome, rounds=[*(Round(**row) for row in folder.earlier), *outcome.rounds])
    if outcome.reason:
        if len(outcome.params):  # roles of one's own may have no model
            folder.model(setup.layout, outcome.params.numpy())
        for note in store_own_models(folder, setup, outcome):
            folder.log(note)
        seconds = time.perf_counter() - started
        folder.report(report_entries(setup, outcome, seconds) | device_usage(compute, seconds))
    return outcome


class WorkerProcess:
    """A process with one thread for torch, which works for a search or a sweep and talks over a pipe."""

    def __init__(
        self,
        context: SpawnContext | ForkContext,
        serve: Callable[[Connection[Any, Any]], None],
        lock: int | None = None,
    ) -> None:
        """`lock`: the descriptor of a locked file. The process holds the lock too, even if it outlives its parent."""
        self.pipe, far = multiprocessing.Pipe()
        keep_from_children(self.pipe)  # or a fork would hide the parent's end from the worker
        # a connection is the public way to give a descriptor to a new interpreter
        held = None if lock is None else Connection(os.dup(lock), readable=False)
        with far, held or nullcontext():
            self._process = context.Process(target=_work, args=(serve, far, held), daemon=True)
            self._process.start()

    @property
    def pid(self) -> int | None:
        """The id of the process."""
        return self._process.pid

    def close(self) -> None:
        """Kill the process."""
        self._process.kill()
        self._process.join()
        self.pipe.close()


class TrialWorker(WorkerProcess):
    """A worker process that runs one trial after the other. If a trial kills the process, a new one is started."""

    def __init__(self, lock: int | None = None) -> None:
        self._lock = lock
        self._start()

    def _start(self) -> None:
        with spawning() as spawn:
            super().__init__(spawn, _serve, self._lock)

    def begin(self, task: TrialJob) -> None:
        """Start a task."""
        self.pipe.send_bytes(msgspec.msgpack.encode(task))

    def hear(self) -> Answer:
        """Wait for the next message of the process."""
        try:
            return msgspec.msgpack.decode(self.pipe.recv_bytes(), type=Answer)
        except EOFError, ConnectionError:
            self.close()
            code = self._process.exitcode
            self._start()
            return TrialFailed(f"its process died with exit code {code}; check that there is enough memory")


def _work(serve: Callable[[Connection[Any, Any]], None], pipe: Connection[Any, Any], _held: object) -> None:
    from p2pfl.compute.forked import settle  # noqa: PLC0415 - loads torch

    multiprocessing.set_start_method(None, force=True)  # the platform's, as in the user's own program
    settle()
    serve(pipe)


def _serve(pipe: Connection[Any, Any]) -> None:
    """Run tasks until the parent process is gone."""

    def tell(answer: Answer) -> None:
        try:
            pipe.send_bytes(msgspec.msgpack.encode(answer))
        except ConnectionError:
            os._exit(1)  # the parent process is gone

    with suppress(EOFError, ConnectionError):
        while True:
            task = msgspec.msgpack.decode(pipe.recv_bytes(), type=TrialJob)
            try:
                tell(TrialDone(run_trial(task, lambda done: tell(done.round))))
            except P2pflError as error:
                tell(TrialFailed(str(error)))
            except Exception as error:  # noqa: BLE001 - a user's own model may raise anything; the search continues
                tell(TrialFailed(f"{type(error).__name__}: {error}"))
