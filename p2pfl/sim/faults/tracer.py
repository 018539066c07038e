"""Replaces training by marks in the model, which show how much each seat has contributed in each round.

In round r, seat s adds 1 to coordinate r * n + s of the model. A weighted mean of trained models then has the weight of
each seat in its coordinate: 0 if it was left out, twice as much if it was counted twice.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from torch import Tensor

from p2pfl.compute.around import ComputeDecorator
from p2pfl.compute.job import CallJob, Compute, EvaluateJob, FitJob, Job
from p2pfl.learn.evaluation.evaluate import Evaluation
from p2pfl.learn.params import model_hash
from p2pfl.learn.specs import metric_name
from p2pfl.learn.training.train import FitResult

__all__ = ["Tracer", "traces"]

_VARIATION = 1e-4  # of a mark; far below the tolerance of the checkers


def traces(params: Tensor, initial: Tensor, n: int) -> Tensor:
    """Read the weight of each seat in each round from a model, with shape (rounds, n). `initial`: the first model."""
    rounds = len(params) // n
    return (params - initial)[: rounds * n].reshape(rounds, n)


def _traced(job: FitJob, coordinate: int, *, varies: bool) -> FitResult:
    """Replaces a training: only adds the mark."""
    params = job.params.clone()
    params[coordinate] += 1 + (_VARIATION * Random(model_hash(job.params)).random() if varies else 0)
    return FitResult(params, len(job.shard), 1 / (1 + job.round), 1)


def _glanced(job: EvaluateJob) -> Evaluation:
    """Replaces an evaluation: reads only one parameter of the model."""
    own = {metric_name(path): 0.5 for path in job.own}
    return Evaluation(abs(float(job.params[0])), 0.5, len(job.shard), own)


class Tracer(ComputeDecorator):
    """The compute backend of one of `n` seats. Trainings and evaluations are replaced, but take as long."""

    def __init__(
        self,
        compute: Compute,
        seat: int,
        n: int,
        trains: Callable[[FitJob], None] = lambda job: None,
        *,
        varies: bool = False,
    ) -> None:
        """`trains`: is told of each training before it begins.

        `varies`: whether a mark depends a little on the model, as training does. A masked sum takes no update twice.
        """
        super().__init__(compute)
        self._varies = varies
        self._trains = trains
        self._seat = seat
        self._n = n

    async def _changed(self, job: Job[Any]) -> Job[Any]:
        if isinstance(job, FitJob):
            self._trains(job)
            rounds = len(job.params) // self._n  # later rounds use the same coordinates again
            coordinate = job.round % rounds * self._n + self._seat
            return CallJob(partial(_traced, job, coordinate, varies=self._varies), job.examples, job.result_bytes)
        return CallJob(partial(_glanced, job), job.examples) if isinstance(job, EvaluateJob) else job

    def __repr__(self) -> str:
        return f"<Tracer of seat {self._seat} before {self._compute!r}>"
