"""Runs jobs in worker processes with one thread each. They are forks where those work, else new interpreters."""

import logging
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from p2pfl.compute.fork_safety import PolarsSearch, can_fork
from p2pfl.compute.forked import Forked, JobBatch, Known
from p2pfl.compute.inline import ListCompute
from p2pfl.compute.job import Job
from p2pfl.compute.shared_memory import SharedMemoryPool
from p2pfl.compute.spawned import DeviceProcesses, Unsendable
from p2pfl.compute.threads import Threads
from p2pfl.compute.worker_pool import Portable, WorkerPool, is_raised_by_job, shared_vectors
from p2pfl.data.dataset import Dataset
from p2pfl.errors import require
from p2pfl.learn.model import Model
from p2pfl.modules.internals import internal
from p2pfl.system.capacity import available_cpus

__all__ = ["Processes", "available_cpus"]

log = logging.getLogger("p2pfl.compute")


class Processes(ListCompute):
    """Trains and evaluates in `workers` processes of this host. Other jobs run on the local event loop.

    The processes are forked at `start` or at the first jobs, and again for models and data that they do not know. Where
    a fork would fail (see fork_safety.py), they are new interpreters. If a process dies, another one repeats its jobs.
    A job during which two processes have died raises ComputeError.
    """

    def __init__(self, workers: int = 0) -> None:
        """`workers`: 0 means one per available CPU."""
        require(workers >= 0, f"--compute.workers is {workers}; it must not be negative")
        self.parallel = workers or available_cpus()
        self._forks = _Forks(self.parallel) if can_fork() else None
        self._fresh: DeviceProcesses | None = None
        self._polars: PolarsSearch | None = PolarsSearch()  # None once its jobs could not be sent
        self._here: Threads | None = None
        self._are_forks_unfit = False
        self._closed = False

    def start(self, things: Iterable[Model | Dataset] = ()) -> None:
        """Fork now, if the host allows it, with these models and data, which are never forgotten."""
        if self._forks is not None and can_fork():
            self._forks.start(things)

    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        if self._forks is None or not can_fork():  # a library may register its device at any time
            return await self._spawned().run_all(jobs)
        if self._polars is None or not self._polars.finds(jobs):
            return await self._run_in_forks(self._forks, jobs)
        found = await self._spawned().run_all(jobs)
        if unsent := [at for at, each in enumerate(found) if isinstance(each, Unsendable)]:
            if self._polars is not None:
                log.warning("the workers are forks, in which polars may wait forever, because %s", found[unsent[0]])
            self._polars = None
            for at, result in zip(unsent, await self._forks.run_all([jobs[at] for at in unsent]), strict=True):
                found[at] = result
        return found

    async def _run_in_forks[ResultT](self, forks: _Forks, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        """A fork lacks this process's connections; see inherited.py. So a job that fails there is tried here."""
        if self._here is not None and self._are_forks_unfit:
            return await self._here.run_all(jobs)
        found = await forks.run_all(jobs)
        failed = [at for at, each in enumerate(found) if is_raised_by_job(each)]
        if not failed:
            return found
        self._here = self._here or Threads()
        for at, result in zip(failed, await self._here.run_all([jobs[at] for at in failed]), strict=True):
            if isinstance(result, Exception):
                continue
            if not self._are_forks_unfit:
                log.warning("the jobs run in this process, since they work here and not in a fork: %s", found[at])
            self._are_forks_unfit = True
            found[at] = result
        return found

    async def close(self) -> None:
        self._closed = True
        for pool in (self._forks, self._fresh, self._here):
            if pool is not None:
                await pool.close()

    def _spawned(self) -> DeviceProcesses:
        if self._closed:
            raise RuntimeError("this compute has been closed")
        self._fresh = self._fresh or DeviceProcesses(["cpu"], self.parallel)
        return self._fresh

    def __repr__(self) -> str:
        return f"<Processes {self.parallel}>"


class _Forks(WorkerPool[Forked]):
    """The forked workers of `Processes`, and the memory that they share with their parent."""

    def __init__(self, workers: int) -> None:
        arena = self._arena = SharedMemoryPool()
        known = self._known = Known()
        queue: deque[JobBatch] = deque()
        super().__init__([Forked(known, arena, queue) for _ in range(workers)], self._end)
        self._copies: dict[tuple[Tensor, int], Tensor] = {}  # of the last call, by vector and its version

    def start(self, things: Iterable[Model | Dataset]) -> None:
        self._known.keep(things)
        for worker in self._workers:
            worker.end()
            worker.start()

    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        with self.open():
            self._known.meet(jobs)
            for worker in self._workers:
                worker.listen()
            return await super().run_all(self._shared(jobs))

    def _end(self) -> None:
        self._copies.clear()
        for worker in self._workers:
            worker.end()

    def _shared(self, jobs: Sequence[Job[Any]]) -> list[Job[Any]]:
        """The jobs, with their common vectors in shared memory. Calls with the same model share its copy."""
        wanted = {(each, internal(each, "_version")) for each in shared_vectors(jobs)}  # tensors hash by identity
        self._copies = {key: copy for key, copy in self._copies.items() if key in wanted}
        self._copies |= {key: self._arena.copy(key[0]) for key in wanted - self._copies.keys()}
        copies = {vector: copy for (vector, _), copy in self._copies.items()}
        return [
            replace(job, params=copies[job.params]) if isinstance(job, Portable) and job.params in copies else job
            for job in jobs
        ]
