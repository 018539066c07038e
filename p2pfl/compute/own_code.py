"""Runs the jobs of a seat with the site's own code, which has the model and the data."""

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, cast

import torch

from p2pfl.compute.array_functions import ArrayFunctions, ArrayJob, ArrayResult, Correction
from p2pfl.compute.job import EvaluateJob, FitJob, Job
from p2pfl.data.dataset import Shard
from p2pfl.errors import ComputeError, P2pflError, TrainingDiverged
from p2pfl.learn.bare_model import BareModel
from p2pfl.learn.evaluation.evaluate import Evaluation
from p2pfl.learn.params import model_hash
from p2pfl.learn.seeded import secret_seed
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.batches import Work
from p2pfl.learn.training.train import FitResult

__all__ = ["OwnCompute"]


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class OwnCompute:
    """Hands the vectors of trainings and evaluations to the user's functions, in place of computing them."""

    functions: ArrayFunctions
    seat: int
    spec: TrainSpec  # of this seat, for evaluations
    shard: Shard | None  # stands for all examples of the site
    corrects: bool = False  # whether the algorithm is known to add a term to each gradient
    secret: bytes = b""  # mixed into the seeds of evaluations
    trained: Callable[[int, ArrayResult], None] = lambda round, result: None
    """Gets each training's round, from 0, and its result. If it raises an error, the training has failed."""
    evaluated: Callable[[int], None] = lambda num_examples: None
    """The same for the number of examples of each evaluation."""

    parallel: ClassVar[int] = 1
    examples_per_second: ClassVar[float] = math.inf  # so that no training is cut short, or repeated to measure it

    async def run[ResultT](self, job: Job[ResultT]) -> ResultT:
        if isinstance(job, EvaluateJob) and isinstance(job.model, BareModel):
            return cast("ResultT", await self._evaluate(job))
        if isinstance(job, FitJob) and isinstance(job.model, BareModel) and job.shard is self.shard and not job.task:
            return cast("ResultT", await self._train(job))
        raise ComputeError("the algorithm chooses examples or changes the model, but only your own code has them")

    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        results: list[Any] = []
        for job in jobs:
            try:
                results.append(await self.run(job))
            except P2pflError as error:
                results.append(error)
        return results

    async def close(self) -> None:
        self.functions.close()

    async def _train(self, job: FitJob) -> FitResult:
        if job.private is not None:
            raise ComputeError("privacy.unit is 'example', but your own code trains without clipping and noise")
        correction = self._correction(job)
        spec = replace(job.spec, proximal=0.0, follow=0.0) if self._pulls(job) else job.spec
        found = await self.functions.train(
            ArrayJob(job.params.numpy(), spec, job.seed, job.round, self.seat, correction)
        )
        params = torch.from_numpy(found.params)
        if not await asyncio.to_thread(job.model.is_sound, params):
            raise TrainingDiverged
        self.trained(job.round, found)
        steps = Work.of(found.num_examples, spec).steps if found.steps is None else found.steps
        return FitResult(params, found.weight, math.nan if found.loss is None else found.loss, steps)

    def _pulls(self, job: FitJob) -> bool:
        """Whether p2pfl adds the job's proximal term. The site's code applies the settings of [train] itself."""
        is_the_algorithms = job.spec.proximal != self.spec.proximal
        return self.corrects or (is_the_algorithms and self.functions.corrects)

    def _correction(self, job: FitJob) -> Correction | None:
        if job.drift is None and not (self._pulls(job) or job.by_step_length):
            return None
        if not self.functions.corrects:
            raise ComputeError("the algorithm corrects every gradient, which needs a torch module in group.rounds")
        drift = {} if job.drift is None else self.functions.layout.views(job.drift.numpy())
        proximal = job.spec.proximal if self._pulls(job) else 0.0
        return Correction(drift, proximal, job.lr if job.by_step_length else None, job.spec.momentum)

    async def _evaluate(self, job: EvaluateJob) -> Evaluation:
        if not self.functions.evaluates:
            return Evaluation(math.nan, None, 0)
        seed = secret_seed(self.secret, 0, await asyncio.to_thread(model_hash, job.params))
        asked = ArrayJob(job.params.numpy(), self.spec, seed, job.round, self.seat)
        count, metrics = await self.functions.evaluate(asked)
        self.evaluated(count)
        return Evaluation(metrics.pop("loss", math.nan), metrics.pop("accuracy", None), count, metrics)

    def __repr__(self) -> str:
        return "<your own code>"
