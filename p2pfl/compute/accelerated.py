"""Runs the jobs of another compute on an accelerator."""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from p2pfl.compute.around import ComputeDecorator
from p2pfl.compute.cohort import CohortCompute
from p2pfl.compute.job import Compute, EvaluateJob, FitJob, Job
from p2pfl.errors import ConfigError
from p2pfl.learn.training.accelerator import Accelerator, DeviceUsage
from p2pfl.learn.training.backends import tier_of

__all__ = ["Accelerated", "assigned"]


_TOGETHER = 10  # small models need this many times the weights of a large one, because a CPU batches them well too


def assigned(jobs: Sequence[Job[Any]], accelerator: Accelerator, least: int, *, together: bool) -> list[Job[Any]]:
    """The same jobs, with the accelerator for those that gain from it.

    These are the jobs of models with at least `least` weights, frozen ones included. If the jobs are computed
    `together`, they are also the trainings of many clients with a smaller model.
    """
    models = {job.model for job in jobs if isinstance(job, FitJob | EvaluateJob)}
    large = {model for model in models if sum(weight.numel() for weight in model.module.parameters()) >= least}
    small = [job for job in jobs if together and isinstance(job, FitJob) and job.model not in large]
    clients, trained = Counter(job.model for job in small), set(large)
    for model, spec in {job.model: job.spec for job in small}.items():
        many = clients[model] * model.layout.numel >= _TOGETHER * least
        with suppress(ConfigError):  # the jobs raise it themselves
            if many and tier_of(model, spec).name in ("cohort", "functional"):
                trained.add(model)
    return [
        replace(job, accelerator=accelerator)
        if isinstance(job, FitJob | EvaluateJob) and job.model in (trained if isinstance(job, FitJob) else large)
        else job
        for job in jobs
    ]


class Accelerated(ComputeDecorator):
    """Lets trainings and evaluations run on an accelerator. The other compute decides when."""

    def __init__(self, compute: Compute, accelerator: Accelerator, least: int = 0) -> None:
        """`least`: see `assigned`."""
        super().__init__(compute)
        self._accelerator = accelerator
        self._least = least
        self._together = isinstance(compute, CohortCompute)

    async def run[ResultT](self, job: Job[ResultT]) -> ResultT:
        return await self._compute.run(self._sent((job,))[0])

    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        return await self._compute.run_all(self._sent(jobs))

    @property
    def usages(self) -> list[DeviceUsage]:
        """The use of the device; empty if no job has run there."""
        usage = self._accelerator.usage
        return [] if usage is None else [usage]

    def _sent[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[Job[ResultT]]:
        return assigned(jobs, self._accelerator, self._least, together=self._together)

    def __repr__(self) -> str:
        small = f", models below {self._least:,} weights on the CPU" if self._least else ""
        small += " unless many train together" if small and self._together else ""
        return f"<{repr(self._compute).strip('<>')} on {self._accelerator!r}{small}>"
