"""Computes that wrap another one."""

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pfl.compute.job import Compute, Job

__all__ = ["ComputeDecorator", "Watched"]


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

    async def run[ResultT](self, job: Job[ResultT]) -> ResultT:
        result: ResultT = await self._compute.run(await self._changed(job))
        return result

    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        return await self._compute.run_all([await self._changed(job) for job in jobs])

    async def _changed(self, job: Job[Any]) -> Job[Any]:
        """The job that runs in place of this one."""
        return job

    async def close(self) -> None:
        await self._compute.close()

    def __repr__(self) -> str:
        return repr(self._compute)


class Watched(ComputeDecorator):
    """Reports the jobs of each call, once they have ended, with their results or errors."""

    def __init__(self, compute: Compute, told: Callable[[Sequence[tuple[Job[Any], Any]]], Awaitable[None]]) -> None:
        super().__init__(compute)
        self._told = told

    async def run[ResultT](self, job: Job[ResultT]) -> ResultT:
        try:
            result = await self._compute.run(job)
        except Exception as error:
            await self._told([(job, error)])
            raise
        await self._told([(job, result)])
        return result

    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        results = await self._compute.run_all(jobs)
        await self._told(list(zip(jobs, results, strict=True)))
        return results
