"""Jobs, which are pure functions with their arguments, and the interface of the computes that run them."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Protocol

from torch import Tensor

from p2pfl.data.dataset import Shard
from p2pfl.learn.evaluation.evaluate import Evaluation, evaluate
from p2pfl.learn.evaluation.outputs import Outputs, outputs_for
from p2pfl.learn.model import Model
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.accelerator import Accelerator
from p2pfl.learn.training.backends import fit_one
from p2pfl.learn.training.batches import Work, step_rows
from p2pfl.learn.training.placement import evaluate_there
from p2pfl.learn.training.private import PrivateSteps, clipped_sum
from p2pfl.learn.training.train import Fit, FitResult

__all__ = [
    "CallJob",
    "CipherJob",
    "ClippedSumJob",
    "Compute",
    "EvaluateJob",
    "FeaturesJob",
    "FitJob",
    "Job",
    "OutputsJob",
]


class Job[ResultT_co](Protocol):
    """A computation that can run anywhere: it depends only on its own data, and has no side effects."""

    @property
    def examples(self) -> int:
        """The cost: the number of forward-and-backward passes over single examples. An evaluation counts a third.

        This is an upper limit: if `train.steps` counts batches, short last batches count as full ones.
        """

    @property
    def result_bytes(self) -> int:
        """The memory for its result, in bytes."""
        ...

    def __call__(self) -> ResultT_co: ...


@dataclass(frozen=True, slots=True, eq=False)
class FitJob(Fit):
    """Local training of one client."""

    @property
    def examples(self) -> int:
        if self.spec.steps:
            return self.spec.steps * self._per_batch
        return self._passes * self.spec.epochs * len(self.shard)

    @property
    def result_bytes(self) -> int:
        return self.params.nbytes + (0 if self.memory is None else self.memory.nbytes)

    def within(self, examples: float) -> FitJob:
        """The same training with fewer batches, so that it costs at most `examples`. It has at least one batch."""
        if self.examples <= examples:
            return self
        fitting = max(1, math.floor(examples / self._per_batch + 1e-9))  # 0.3 * 100 is slightly less than 30
        most = Work.of(len(self.shard), self.spec, self.model.least).steps
        return replace(self, spec=replace(self.spec, steps=min(fitting, most)))

    @property
    def _passes(self) -> int:
        climbing = 2 if self.spec.sam_rho > 0 else 1  # SAM needs a second pass, at the point that it climbs to
        return climbing * self.spec.repeat

    @property
    def _per_batch(self) -> int:
        return self._passes * min(self.spec.batch_size, len(self.shard))

    def __call__(self) -> FitResult:
        return fit_one(self)


@dataclass(frozen=True, slots=True, eq=False)
class EvaluateJob:
    """Computes loss, accuracy and the user's own metrics of a model on a shard."""

    params: Tensor
    model: Model
    shard: Shard
    own: tuple[str, ...] = ()  # see MetricsSpec
    accelerator: Accelerator | None = None  # evaluates there; None: on the CPU
    round: int = 0  # after which the model is evaluated; only a site's own code is told
    result_bytes: ClassVar[int] = 0

    @property
    def examples(self) -> int:
        return len(self.shard) // 3

    def __call__(self) -> Evaluation:
        if self.accelerator is not None:
            return evaluate_there(self.params, self.model, self.shard, self.own, self.accelerator)
        return evaluate(self.params, self.model, self.shard, own=self.own)


@dataclass(frozen=True, slots=True, eq=False)
class OutputsJob:
    """Computes the outputs of a model for a shard, without gradients."""

    params: Tensor
    model: Model
    shard: Shard
    features: str = ""  # see `outputs_for`
    seed: int | None = None  # with one, the examples are shuffled, and the model runs as in a training
    result_bytes: ClassVar[int] = 0

    @property
    def examples(self) -> int:
        return len(self.shard) // 3

    def __call__(self) -> Outputs:
        if self.seed is None:
            return outputs_for(self.params, self.model, self.shard, self.features)
        shard = self.shard.shifted()
        steps = step_rows(shard, TrainSpec(batch_size=512), self.seed, self.model.least)
        batches = (self.model.task.batch(shard, rows, seed) for rows, seed in steps)
        return outputs_for(self.params, self.model, shard, self.features, (batches, self.seed))


@dataclass(frozen=True, slots=True, eq=False)
class FeaturesJob(OutputsJob):
    """Computes only the features and the targets. They are always tensors, so a worker can send them."""

    def __call__(self) -> Outputs:
        return OutputsJob.__call__(self)._replace(values=None)


@dataclass(frozen=True, slots=True, eq=False)
class ClippedSumJob:
    """Adds the clipped gradients of all examples of a shard. The result has no noise, so it stays in this process."""

    params: Tensor
    model: Model
    shard: Shard
    steps: PrivateSteps

    @property
    def examples(self) -> int:
        return len(self.shard)

    @property
    def result_bytes(self) -> int:
        return self.params.nbytes

    def __call__(self) -> Tensor:
        return clipped_sum(self.params, self.model, self.shard, self.steps)


@dataclass(frozen=True, slots=True, eq=False)
class CallJob[ResultT]:
    """Any other computation. It is never sent to another process."""

    call: Callable[[], ResultT]
    examples: int
    result_bytes: int = 0

    def __call__(self) -> ResultT:
        return self.call()


class CipherJob[ResultT](CallJob[ResultT]):
    """Work on ciphertexts. It uses keys and secret random numbers, but no model, so it can run on another thread."""


class Compute(Protocol):
    """Runs jobs."""

    @property
    def parallel(self) -> int:
        """The number of jobs that run at the same time."""
        ...

    @property
    def examples_per_second(self) -> float | None:
        """The speed with one job, if it is known beforehand; see `Job.examples`."""
        ...

    async def run[ResultT](self, job: Job[ResultT]) -> ResultT:
        """Run a job, and give its result or raise its error.

        A cancelled call gets no result, but a job that has started may still run to its end. Raises RuntimeError after
        `close`.
        """

    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        """Run many jobs, and give their results in order, with an error in place of each failed one.

        Jobs of one call may be computed together. Raises RuntimeError after `close`.
        """

    async def close(self) -> None:
        """Accept no more jobs, and release the workers after the accepted jobs. May be called several times."""
