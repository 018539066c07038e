"""Runs jobs in worker processes with one thread each. They get models and data by forking."""

from __future__ import annotations

import os
import sys
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from torch import Tensor

from p2pfl.compute.forked import Forked, JobBatch, Known
from p2pfl.compute.job import Job, alone
from p2pfl.compute.shared_memory import SharedMemoryPool
from p2pfl.compute.worker_pool import Portable, WorkerPool, shared_vectors
from p2pfl.data.dataset import Dataset
from p2pfl.errors import ConfigError
from p2pfl.learn.model import Model

__all__ = ["Processes", "available_cpus"]

ResultT = TypeVar("ResultT")


class Processes:
    """Trains and evaluates in `workers` processes of this host. Other jobs run on the local event loop.

    The processes are forked at `start` or at the first jobs, and again for models and data that they do not know. If a
    process dies, another one repeats its jobs. A job during which two processes have died raises ComputeError.
    """

    examples_per_second = None  # unknown before it is measured

    def __init__(self, workers: int = 0) -> None:
        """`workers`: 0 means one per available CPU. Raises ConfigError on systems other than Linux."""
        if sys.platform != "linux":
            raise ConfigError("--compute processes needs Linux, for its fork and its shared memory; use cohort here")
        if workers < 0:
            raise ConfigError(f"--compute.workers is {workers}; it must not be negative")
        arena = self._arena = SharedMemoryPool()
        known = self._known = Known()
        queue: deque[JobBatch] = deque()
        self._workers = [Forked(known, arena, queue) for _ in range(workers or available_cpus())]
        self._crew = WorkerPool(self._workers, self._end)
        self._copies: dict[int, _Copy] = {}  # by identity: the shared vectors of the last call

    def start(self, things: Iterable[Model | Dataset] = ()) -> None:
        """Fork now, before there are any threads, with these models and data, which are never forgotten."""
        self._known.keep(things)
        for worker in self._workers:
            worker.end()
            worker.start()

    @property
    def parallel(self) -> int:
        return len(self._workers)

    async def run(self, job: Job[ResultT]) -> ResultT:
        return await alone(self, job)

    async def run_all(self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        with self._crew.open():
            self._known.meet(jobs)
            for worker in self._workers:
                worker.listen()
            return await self._crew.run_all(self._shared(jobs))

    async def close(self) -> None:
        self._crew.close()

    def _end(self) -> None:
        self._copies.clear()
        for worker in self._workers:
            worker.end()

    def _shared(self, jobs: Sequence[Job[Any]]) -> list[Job[Any]]:
        """The jobs, with their common vectors in shared memory, each only once."""
        vectors = {id(vector): vector for vector in shared_vectors(jobs)}
        self._copies = {key: copy for key, copy in self._copies.items() if key in vectors and copy.holds()}
        for key in vectors.keys() - self._copies.keys():
            self._copies[key] = _Copy(vectors[key], vectors[key]._version, self._arena.copy(vectors[key]))
        return [
            replace(job, params=self._copies[id(job.params)].copy)
            if isinstance(job, Portable) and id(job.params) in vectors
            else job
            for job in jobs
        ]

    def __repr__(self) -> str:
        return f"<Processes {len(self._workers)}>"


class _Copy(NamedTuple):
    """A copy in shared memory. A round's model is often passed in several calls, which share it."""

    vector: Tensor
    version: int
    copy: Tensor

    def holds(self) -> bool:
        """Whether the vector was not changed since the copy."""
        return self.vector._version == self.version


def available_cpus() -> int:
    """The number of CPUs that this process may use, from its affinity and the quota of its control group."""
    allowed = len(os.sched_getaffinity(0))
    try:
        quota, period = Path("/sys/fs/cgroup/cpu.max").read_text(encoding="ascii").split()
    except (OSError, ValueError):
        return allowed
    return allowed if quota == "max" else max(1, min(allowed, round(int(quota) / int(period))))
