"""Trains for a limited time: as many batches as a device can process in it."""

import asyncio
import math

from p2pfl.compute.job import Compute, FitJob
from p2pfl.learn.training.train import FitResult

__all__ = ["Speed", "estimate_seconds"]


class Speed:
    """The training speed of one seat, measured with the event loop's clock. Waiting for other jobs on the host counts.

    It is the speed of the last training, because the load of a host changes.
    """

    def __init__(self) -> None:
        self.examples_per_second: float | None = None
        """None before the first measurement."""

    async def run(self, compute: Compute, job: FitJob) -> FitResult:
        """Run as many batches of the job as `train.within_seconds` allows, but at least one.

        If the speed is unknown, a first batch measures it, and its result is not used.
        """
        known, seconds = compute.examples_per_second, job.spec.within_seconds
        if known is not None:
            return await compute.run(job.within(seconds * known))
        if self.examples_per_second is None:
            _, self.examples_per_second = await _timed(compute, job.within(0))
        result, self.examples_per_second = await _timed(compute, job.within(seconds * self.examples_per_second))
        return result


async def estimate_seconds(compute: Compute, job: FitJob) -> float:
    """The time that a job would take. If the speed is unknown, one batch warms up, and a second one measures it."""
    speed = compute.examples_per_second
    if speed is None:
        await compute.run(job.within(0))
        _, speed = await _timed(compute, job.within(0))
    return min(job.examples / speed, job.spec.within_seconds or math.inf)


async def _timed(compute: Compute, job: FitJob) -> tuple[FitResult, float]:
    """The result of a job, and its speed in examples per second."""
    clock = asyncio.get_running_loop().time
    begun = clock()
    result = await compute.run(job)
    seconds = clock() - begun
    return result, job.examples / seconds if seconds else math.inf
