"""Counts the floating-point operations of training."""

import asyncio
import logging
from collections.abc import Sequence
from functools import partial
from typing import Any

from p2pfl.compute.around import ComputeDecorator, Watched
from p2pfl.compute.job import Compute, FitJob, Job
from p2pfl.learn.model import Model
from p2pfl.learn.training.flops import sketched_flops, training_flops

__all__ = ["FlopMeter"]

log = logging.getLogger("p2pfl.compute")

_LARGE = 1 << 18  # numbers in a model or in a batch; with more, counting would block the event loop


class FlopMeter:
    """Counts the operations of all trainings on the observed computes: the number of examples times the cost of one.

    The cost of one example is measured once per model, and assumed to be the same for any batch size.
    """

    def __init__(self, before: float | None = 0.0, behind: Compute | None = None) -> None:
        """`before`: the count from an earlier part of the run. None: it could not be counted completely.

        `behind`: the compute that runs the jobs, if the observed ones only pass them on.
        """
        self._behind = behind
        self.flops: float | None = before
        """The count so far. None if it is unknown, for example because a user's function trains."""
        self._per_example: dict[Model, float | None] = {}
        # measuring large models takes time, and the first results of a round arrive together
        self._looking = asyncio.Lock()

    def on(self, compute: Compute) -> Compute:
        """Wrap a compute, to count its trainings."""
        return Watched(compute, partial(self._note_all, compute))

    async def _note_all(self, compute: Compute, done: Sequence[tuple[Job[Any], Any]]) -> None:
        for job, result in done:
            if not isinstance(result, Exception):
                await self.note(job, compute)

    async def note(self, job: Job[object], compute: Compute | None = None) -> None:
        """Count a job that a compute has finished."""
        if not isinstance(job, FitJob) or self.flops is None:
            return
        if job.spec.function:
            self.flops = None
            return
        if job.model not in self._per_example:
            async with self._looking:
                if job.model not in self._per_example:  # another task may have measured it while this one waited
                    count = partial(_count, job, _has_used_a_device(self._behind or compute))
                    small = max(job.model.layout.numel, job.spec.batch_size * job.shard.dataset.x[:1].numel()) < _LARGE
                    self._per_example[job.model] = count() if small else await asyncio.to_thread(count)
        counted = self._per_example[job.model]
        if counted is None or self.flops is None:
            self.flops = None
        else:
            self.flops += job.examples * counted

    def __repr__(self) -> str:
        return f"<FlopMeter {self.flops}>"


def _has_used_a_device(compute: Compute | None) -> bool:
    if getattr(compute, "usages", None):
        return True
    return isinstance(compute, ComputeDecorator) and _has_used_a_device(compute._compute)


def _count(job: FitJob, sketch: bool) -> float | None:
    try:
        if sketch:  # a batch that suits a device may take minutes on the CPU, and more memory than the host has
            return sketched_flops(job.model, job.shard.dataset)
        return training_flops(job.model, job.shard.dataset, job.spec.batch_size)
    except Exception as error:  # noqa: BLE001 - an error in this count must not end a run
        log.warning("the operations of %r cannot be counted: %s", job.model, error)
        return None
