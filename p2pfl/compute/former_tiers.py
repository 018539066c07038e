"""Lets a run that an earlier release began go on in the tiers that it had, and so end with the same bits."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TypeVar, cast

from p2pfl.compute.around import ComputeDecorator
from p2pfl.compute.job import FitJob, Job
from p2pfl.learn.training.backends import former_tier

__all__ = ["FormerTiers"]

ResultT = TypeVar("ResultT")


class FormerTiers(ComputeDecorator):
    """Names the tier of each training for which `auto` chose another one up to 0.2.0."""

    async def run(self, job: Job[ResultT]) -> ResultT:
        return await super().run(_as_before(job))

    async def run_all(self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        return await super().run_all([_as_before(job) for job in jobs])


def _as_before(job: Job[ResultT]) -> Job[ResultT]:
    if not isinstance(job, FitJob) or (tier := former_tier(job.model, job.spec)) is None:
        return job
    return cast("Job[ResultT]", replace(job, spec=replace(job.spec, tier=tier.name)))
