"""Gives the trainings of a host their checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TypeVar, cast

from p2pfl.compute.around import ComputeDecorator
from p2pfl.compute.job import Compute, FitJob, Job
from p2pfl.learn.training.progress import Checkpoints

__all__ = ["Checkpointed"]

ResultT = TypeVar("ResultT")


class Checkpointed(ComputeDecorator):
    """Saves trainings that are under way, and continues those that a crash has interrupted."""

    def __init__(self, compute: Compute, checkpoints: Checkpoints, found: Callable[[int], None]) -> None:
        """`found` is called with the round (from 0) of a training that has a checkpoint already."""
        super().__init__(compute)
        self._checkpoints = checkpoints
        self._found = found

    async def run(self, job: Job[ResultT]) -> ResultT:
        return await self._compute.run(self._with_checkpoints(job))

    async def run_all(self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        return await self._compute.run_all([self._with_checkpoints(job) for job in jobs])

    def _with_checkpoints(self, job: Job[ResultT]) -> Job[ResultT]:
        if not isinstance(job, FitJob):
            return job
        if self._checkpoints.path(job).exists():
            self._found(job.round)
        return cast("Job[ResultT]", replace(job, checkpoints=self._checkpoints))
