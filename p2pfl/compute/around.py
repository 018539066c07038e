"""The base class of computes that wrap another one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from p2pfl.compute.job import Compute, Job

__all__ = ["ComputeDecorator"]

ResultT = TypeVar("ResultT")


class ComputeDecorator:
    """Passes its jobs on to another compute. Subclasses change or observe the jobs."""

    def __init__(self, compute: Compute) -> None:
        self._compute = compute

    @property
    def parallel(self) -> int:
        return self._compute.parallel

    @property
    def examples_per_second(self) -> float | None:
        return self._compute.examples_per_second

    async def run(self, job: Job[ResultT]) -> ResultT:
        return await self._compute.run(job)

    async def run_all(self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        return await self._compute.run_all(jobs)

    async def close(self) -> None:
        await self._compute.close()

    def __repr__(self) -> str:
        return repr(self._compute)
