"""Lets a run that an earlier release began go on in the tiers that it had, and so end with the same bits."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from p2pfl.compute.around import ComputeDecorator
from p2pfl.compute.job import FitJob, Job
from p2pfl.learn.training.backends import former_tier

__all__ = ["FormerTiers"]


class FormerTiers(ComputeDecorator):
    """Names the tier of each training for which `auto` chose another one up to 0.2.0."""

    async def _changed(self, job: Job[Any]) -> Job[Any]:
        if not isinstance(job, FitJob) or (tier := former_tier(job.model, job.spec)) is None:
            return job
        return replace(job, spec=replace(job.spec, tier=tier.name))
