"""Makes the random numbers of training unknown to other sites, so that nobody can subtract noise that code adds."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import TypeVar, cast

from p2pfl.compute.around import ComputeDecorator
from p2pfl.compute.job import Compute, FitJob, Job
from p2pfl.learn.params import model_hash
from p2pfl.learn.seeded import secret_seed

__all__ = ["SecretSeeds"]

ResultT = TypeVar("ResultT")


class SecretSeeds(ComputeDecorator):
    """Mixes a secret into the seed of each training."""

    def __init__(self, compute: Compute, secret: bytes) -> None:
        super().__init__(compute)
        self._secret = secret

    async def run(self, job: Job[ResultT]) -> ResultT:
        return await super().run(await self._reseeded(job))

    async def run_all(self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        return await super().run_all([await self._reseeded(job) for job in jobs])

    async def _reseeded(self, job: Job[ResultT]) -> Job[ResultT]:
        if not isinstance(job, FitJob):
            return job
        start = await asyncio.to_thread(model_hash, job.params)
        return cast("Job[ResultT]", replace(job, seed=secret_seed(self._secret, job.seed, start)))
