"""Makes the random numbers of training unknown to other sites, so that nobody can subtract noise that code adds."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

from p2pfl.compute.around import ComputeDecorator
from p2pfl.compute.job import Compute, FitJob, Job
from p2pfl.learn.params import model_hash
from p2pfl.learn.seeded import secret_seed

__all__ = ["SecretSeeds"]


class SecretSeeds(ComputeDecorator):
    """Mixes a secret into the seed of each training."""

    def __init__(self, compute: Compute, secret: bytes) -> None:
        super().__init__(compute)
        self._secret = secret

    async def _changed(self, job: Job[Any]) -> Job[Any]:
        if not isinstance(job, FitJob):
            return job
        start = await asyncio.to_thread(model_hash, job.params)
        return replace(job, seed=secret_seed(self._secret, job.seed, start))
