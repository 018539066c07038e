"""Distributes jobs among workers in other processes, and repeats the jobs of workers that have died."""

import asyncio
import errno
import signal
import traceback
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from typing import Any, Protocol, TypeGuard, cast

import msgspec
from safetensors.torch import load, save
from torch import Tensor

from p2pfl.compute.inline import ListCompute, outcome
from p2pfl.compute.job import CipherJob, EvaluateJob, FeaturesJob, FitJob, Job
from p2pfl.errors import ComputeError, ConfigError, is_mistake
from p2pfl.learn.evaluation.evaluate import Evaluation
from p2pfl.learn.evaluation.outputs import Outputs
from p2pfl.learn.prototypes import PulledTask
from p2pfl.learn.training.train import FitResult

__all__ = [
    "JobFailure", "Outcome", "Portable", "SentOutcome", "Worker", "WorkerLost", "WorkerPool", "WorkersBroken",
    "is_raised_by_job", "received", "sendable", "shared_vectors",
]  # fmt: skip

Portable = FitJob | EvaluateJob | FeaturesJob
"""Jobs that can be sent to a worker."""
Outcome = FitResult | Evaluation | Outputs | Exception

_GRAIN = 2e7  # examples times weights: some milliseconds of work, so that the overhead of a parcel does not matter
_MAX_BYTES = 64 * 2**20  # results of one parcel, unless a single job has more
# the remaining jobs are divided into this many parcels per worker, so that all workers finish at about the same time
_TURNS = 2


class WorkerLost(ComputeError):
    """A worker has died during its jobs, or could not be given them."""

    def __init__(self, what: str, advice: str = "check that there is enough memory") -> None:
        super().__init__(what)
        self.advice = advice

    @classmethod
    def ended(cls, worker: str, code: int | None) -> WorkerLost:
        """The error for a process that has ended with this exit code."""
        if code is None or code == -signal.SIGKILL:
            return cls(f"{worker} has died")
        how = f"of signal {-code}" if code < 0 else f"with exit code {code}"
        return cls(f"{worker} has died {how}", "run the job without --compute processes to see why")

    @classmethod
    def refused(cls, error: OSError | MemoryError) -> WorkerLost:
        """The error for a process, a file or memory that the system has refused."""
        what = f"a worker process could not be given its jobs: {error}"
        limit = {errno.EMFILE: "ulimit -n", errno.EAGAIN: "ulimit -u"}.get(getattr(error, "errno", 0))
        return cls(what) if limit is None else cls(what, f"raise {limit}, or lower --compute.workers")


class WorkersBroken(ComputeError):
    """A job has failed because of its workers: they cannot take it, or no job has succeeded since one has died."""


class WorkerMistake(Exception):
    """The cause of a ComputeError that wrong code has raised in a worker. Its text has the traceback."""


class JobFailure(msgspec.Struct, array_like=True, tag=True):
    """An error as text, for sending. The other process may not know its class, and its arguments may have any type."""

    text: str
    of_user: bool  # a ConfigError, for the user; any other error becomes a ComputeError
    traceback: str
    is_mistake: bool = False
    is_shortage: bool = False  # of memory, files or another resource of the system

    @classmethod
    def of(cls, error: Exception) -> JobFailure:
        """Convert an error for sending."""
        of_user = isinstance(error, ConfigError)
        text = str(error) if of_user else f"{type(error).__name__} in a worker: {error}"
        trace = "".join(traceback.format_exception(error))
        is_shortage = isinstance(error, MemoryError) or type(error) is OSError  # not a missing file, for example
        return cls(text, of_user, trace, is_mistake(error) and not of_user, is_shortage)

    @property
    def error(self) -> Exception:
        """The error, with the worker's traceback as a note."""
        error = ConfigError(self.text) if self.of_user else ComputeError(self.text)
        error.add_note(self.traceback)
        error.__cause__ = WorkerMistake(f"{self.text}\n{self.traceback}") if self.is_mistake else None
        return error


def is_raised_by_job(found: object) -> bool:
    """Whether an outcome is a `JobFailure.error`. The errors for dead workers have no traceback as a note."""
    return isinstance(found, Exception) and hasattr(found, "__notes__")


class SentFeatures(msgspec.Struct, array_like=True, tag=True):
    """The result of a `FeaturesJob` as safetensors, for sending. Its size is not known beforehand."""

    tensors: bytes


SentOutcome = Evaluation | SentFeatures | JobFailure


def sendable(found: Evaluation | Outputs | Exception) -> SentOutcome:
    """Convert an outcome for sending. Each kind of worker sends a trained model in its own way."""
    if isinstance(found, Outputs):
        assert found.features is not None, "the job asks for them"
        return SentFeatures(save({"targets": found.targets, "features": found.features}))
    return JobFailure.of(found) if isinstance(found, Exception) else found


def received(sent: SentOutcome) -> Outcome:
    """The inverse of `sendable`."""
    if isinstance(sent, SentFeatures):
        return Outputs(None, **load(sent.tensors))
    return sent.error if isinstance(sent, JobFailure) else sent


class Worker(Protocol):
    """Runs parcels of jobs, one after the other."""

    @property
    def pending(self) -> int:
        """The work before another parcel could start. The worker with the smallest value gets the next one."""
        ...

    def begin(self, jobs: Sequence[Portable]) -> Future[list[Outcome]]:
        """Run jobs together, and give their results in order. Must not block.

        The future raises ComputeError if this failed, and WorkerLost if these jobs may have caused it.
        """
        ...


def shared_vectors(jobs: Sequence[Job[Any]]) -> list[Tensor]:
    """The parameter vectors that several jobs share, and that of a single job. These are worth sending separately.

    Jobs with large models come one by one, and each may have the same vector as the last one.
    """
    vectors = [job.params for job in jobs if isinstance(job, Portable)]
    uses = Counter(map(id, vectors))
    return list({id(vector): vector for vector in vectors if uses[id(vector)] > 1 or len(jobs) == 1}.values())


class WorkerPool[WorkerT: Worker](ListCompute):
    """A group of workers. Jobs that cannot be sent to them run on the local event loop."""

    def __init__(self, workers: Sequence[WorkerT], end: Callable[[], None], *, batched: bool = False) -> None:
        """`end` is called when the pool is closed and no jobs are running.

        `batched`: each worker gets its whole share of the jobs at once, as accelerators need it.
        """
        self.parallel = len(workers)
        self._batched = batched
        self._workers = workers
        self._release = end
        self._under_way = 0  # running calls of `run_all`
        self._closed = False
        self._recovering = False  # whether no training has succeeded since a worker died

    @contextmanager
    def open(self) -> Iterator[None]:
        """Keep the workers while the block lasts. Raises RuntimeError after `close`."""
        if self._closed:
            raise RuntimeError("this compute has been closed")
        self._under_way += 1
        try:
            yield
        finally:
            self._under_way -= 1
            self._end_if_done()

    async def close(self) -> None:
        """Accept no more jobs."""
        self._closed = True
        self._end_if_done()

    def _end_if_done(self) -> None:
        if self._closed and not self._under_way:
            self._release()

    async def run_all(self, jobs: Sequence[Job[Any]]) -> list[Any]:
        with self.open():
            work = _Work(jobs, len(self._workers), batched=self._batched)
            async with asyncio.TaskGroup() as group:
                for _ in self._workers:
                    group.create_task(self._work_off(work))
            return [work.found[at] if at in work.found else await _here(job) for at, job in enumerate(jobs)]

    async def _work_off(self, work: _Work) -> None:
        while parcel := work.take():
            worker = min(self._workers, key=lambda worker: worker.pending)
            try:
                found = await _elsewhere(worker, tuple(parcel.values()))
            except WorkerLost as error:
                self._recovering = True
                work.lost(parcel, error)
                continue
            except ComputeError as error:
                found = [error] * len(parcel)
            if self._recovering:
                self._recovering = not any(isinstance(each, FitResult) for each in found)
            work.found.update(zip(parcel, map(_after_death, found) if self._recovering else found, strict=True))


def _after_death(found: Outcome) -> Outcome:
    if type(found) is not ComputeError:
        return found
    error = WorkersBroken(f"{found} (no training has succeeded since a worker died)")
    error.__cause__ = found
    return error


class _Work:
    """The jobs of one `run_all` call, by their index."""

    def __init__(self, jobs: Sequence[Job[Any]], workers: int, *, batched: bool) -> None:
        self.found: dict[int, Outcome] = {}
        self._left = deque((at, job) for at, job in enumerate(jobs) if is_portable(job))
        self._cost = sum(_cost(job) for _, job in self._left)
        self._grain = max(1, self._cost / workers) if batched else _GRAIN
        self._turns = _TURNS * workers
        self._suspects: set[int] = set()  # jobs during which a worker has died

    def take(self) -> dict[int, Portable]:
        """Take the next parcel; empty if there is none."""
        parcel: dict[int, Portable] = {}
        share, room = max(self._grain, self._cost / self._turns), _MAX_BYTES
        while self._left:
            at, job = self._left[0]
            if parcel and (share <= 0 or job.result_bytes > room or at in self._suspects):
                break
            self._left.popleft()
            parcel[at] = job
            self._cost -= _cost(job)
            share -= _cost(job)
            room -= job.result_bytes
            if at in self._suspects:  # alone, so that no other job is suspected with it
                break
        return parcel

    def lost(self, parcel: dict[int, Portable], error: WorkerLost) -> None:
        """Handle the death of a worker during this parcel."""
        for at, job in reversed(parcel.items()):
            if at in self._suspects:
                self.found[at] = WorkersBroken(f"two workers died during this job ({error}); {error.advice}")
            else:
                self._suspects.add(at)
                self._left.appendleft((at, job))
                self._cost += _cost(job)


async def _here(job: Job[Any]) -> Any:
    """Run a job that no worker can take. Work on ciphertexts uses no model, so it need not block the event loop."""
    return await asyncio.to_thread(outcome, job) if isinstance(job, CipherJob) else outcome(job)


def is_portable(job: Job[Any]) -> TypeGuard[Portable]:
    """Whether a worker can run a job. Of the tasks that algorithms make for one training, only `PulledTask` is sent."""
    if isinstance(job, FitJob) and job.task is not None:
        return type(job.task) is PulledTask and job.task.inner is job.model.task
    return isinstance(job, Portable)


def _cost(job: Portable) -> int:
    return job.examples * job.model.layout.numel


class _Away(Executor):
    """An executor that runs a call at once, and uses the future from the call as its result."""

    def submit[**P](self, fn: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> Future[Any]:
        return cast("Future[Any]", fn(*args, **kwargs))


async def _elsewhere(worker: Worker, jobs: Sequence[Portable]) -> list[Outcome]:
    """Run jobs on a worker. It uses `run_in_executor`, because event loops with a virtual clock wait for it."""
    outcomes = asyncio.get_running_loop().run_in_executor(_Away(), worker.begin, jobs)
    return cast("list[Outcome]", await outcomes)
