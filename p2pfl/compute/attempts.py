"""Records which seats never finish a training, so that their run does not count as a success."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

from p2pfl.compute.around import ComputeDecorator
from p2pfl.compute.job import Compute, FitJob, Job
from p2pfl.compute.worker_pool import WorkersBroken

__all__ = ["Attempts"]

ResultT = TypeVar("ResultT")


class Attempts:
    """Records for some seats whether any of their trainings has succeeded."""

    def __init__(self) -> None:
        self._trained: set[int] = set()
        self._failures: dict[int, str] = {}
        self.broken = ""
        """The error of the latest training, if its workers were the cause. A run that ends so has failed."""

    @property
    def hopeless(self) -> dict[int, str]:
        """The seats whose trainings have all failed, with the last error of each."""
        return {seat: reason for seat, reason in sorted(self._failures.items()) if seat not in self._trained}

    def on(self, seat: int, compute: Compute) -> Compute:
        """Wrap a compute, to record the trainings of this seat."""
        return _Watched(self, seat, compute)

    def note(self, seat: int, job: Job[object], result: object) -> None:
        """Record the result of a job, or its error."""
        if not isinstance(job, FitJob):
            return
        self.broken = str(result) if isinstance(result, WorkersBroken) else ""
        if isinstance(result, Exception):
            self._failures[seat] = f"{type(result).__name__}: {result}"
        else:
            self._trained.add(seat)

    def __repr__(self) -> str:
        return f"<Attempts of {len(self._trained | self._failures.keys())} seats>"


class _Watched(ComputeDecorator):
    """Records how the jobs of one seat end."""

    def __init__(self, attempts: Attempts, seat: int, compute: Compute) -> None:
        self._attempts = attempts
        self._seat = seat
        super().__init__(compute)

    async def run(self, job: Job[ResultT]) -> ResultT:
        try:
            result = await self._compute.run(job)
        except Exception as error:
            self._attempts.note(self._seat, job, error)
            raise
        self._attempts.note(self._seat, job, result)
        return result

    async def run_all(self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        results = await self._compute.run_all(jobs)
        for job, result in zip(jobs, results, strict=True):
            self._attempts.note(self._seat, job, result)
        return results
