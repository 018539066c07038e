"""Gives the trainings of a host their checkpoints."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from p2pfl.compute.around import ComputeDecorator
from p2pfl.compute.job import Compute, FitJob, Job
from p2pfl.learn.training.progress import Checkpoints

__all__ = ["Checkpointed"]


class Checkpointed(ComputeDecorator):
    """Saves trainings that are under way, and continues those that a crash has interrupted."""

    def __init__(self, compute: Compute, checkpoints: Checkpoints, found: Callable[[int], None]) -> None:
        """`found` is called with the round (from 0) of a training that has a checkpoint already."""
        super().__init__(compute)
        self._checkpoints = checkpoints
        self._found = found

    async def _changed(self, job: Job[Any]) -> Job[Any]:
        if not isinstance(job, FitJob):
            return job
        if self._checkpoints.path(job).exists():
            self._found(job.round)
        return replace(job, checkpoints=self._checkpoints)
