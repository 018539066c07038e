"""Calls the user's own training and evaluation functions on numpy arrays. This module does not need torch.

The training function receives those of these arguments that it has parameters for, by name:

    weights  the model's arrays by name, float32, its own to write to     spec   the table [train], for this round
    params   the same memory as one vector, of shape (numel,)             seed   the seed for all random draws
    round    from 0                                                       seat   of this client

It returns the trained weights (a mapping or a vector), the number of examples, and the mean loss or metrics by name.
The number of its optimizer's steps may follow. An example:

    def fit(weights, spec):
        w, b = weights["weight"], weights["bias"]
        for _ in range(spec.epochs):
            error = x @ w.T + b - y
            w -= spec.lr * error.T @ x / len(x)
            b -= spec.lr * error.mean(0)
        return weights, len(x), float((error**2).mean())

The evaluation function receives the arrays, and then those of `spec`, `seed`, `round` and `seat` that it has parameters
for. It returns loss, accuracy (or None) and the number of examples; or the number of examples and the metrics by name.

The node's event loop awaits a coroutine function, which must seed what it draws itself.
"""

import asyncio
import inspect
import math
import operator
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from p2pfl.compute.daemons import Daemons
from p2pfl.errors import ComputeError, ConfigError, PrivacySpent
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.learn.import_path import taken
from p2pfl.learn.seeded import restart_loaders, seeded
from p2pfl.learn.specs import TrainSpec
from p2pfl.system.declarations import signature_of

__all__ = ["ArrayFunctions", "ArrayJob", "ArrayResult", "Correction", "further_parameters"]


_OF_ROUND = ("spec", "seed", "round", "seat")
_OFFERED = ("weights", "params", *_OF_ROUND)
_CORRECTION = "correction"
_LOSSES = ("loss", "train_loss")
_LARGEST_COUNT = 1 << 53  # all floats above it are whole, and their sums may not fit the integers of a message


class Correction(NamedTuple):
    """An algorithm's term for each gradient: `drift + proximal * (weights - first weights of this training)`."""

    drift: Mapping[str, Floats]  # by name; empty if there is none
    proximal: float
    lr: float | None = None  # the learning rate with which the algorithm calculates, if it does
    momentum: float = 0.0  # of the SGD that it then assumes


@dataclass(frozen=True, slots=True, eq=False)
class ArrayJob:
    """The arguments of one training or evaluation."""

    params: Floats  # not written to
    spec: TrainSpec
    seed: int
    round: int  # from 0
    seat: int | None
    correction: Correction | None = None

    @property
    def of_round(self) -> dict[str, Any]:
        """The arguments that both functions can have."""
        return {"spec": self.spec.at(self.round), "seed": self.seed, "round": self.round, "seat": self.seat}


class ArrayResult(NamedTuple):
    """The result of a training."""

    params: Floats
    num_examples: int
    metrics: dict[str, float]  # only finite ones
    steps: int | None = None
    has_broken_loss: bool = False  # whether the function has reported a loss that is not finite
    fraction: float = 0.0  # a script's weight that is not a whole number; it counts no rows, so `num_examples` is 0

    @property
    def weight(self) -> float:
        """The weight of the update in a mean. A whole number is an int."""
        return self.fraction or self.num_examples

    @property
    def loss(self) -> float | None:
        """The mean loss, if the function has reported one."""
        return next((self.metrics[name] for name in _LOSSES if name in self.metrics), None)


class ArrayFunctions:
    """The user's functions for one model. Those that block run on a thread of their own, one call at a time."""

    def __init__(
        self,
        fit: Callable[..., Any] | None,
        score: Callable[..., Any] | None,
        layout: ArrayLayout,
        *,
        corrects: bool = False,
        is_script: bool = False,
    ) -> None:
        """`corrects`: whether `fit` has a parameter `correction`, and applies it.
        `is_script`: whether it stands for a script with a `Group`, whose model may fill the memory. It then gets
        `params` without a copy, to read, and hands over a new vector. Its weight need not be a number of examples.

        Raises ConfigError if `fit` has a required parameter that is not offered.
        """
        self.layout = layout
        self.evaluates = score is not None
        self.corrects = corrects
        self.begun: Callable[[ArrayJob], None] = lambda job: None
        """Is called before each training."""
        self.observed: Callable[[ArrayJob, ArrayResult], None] = lambda job, result: None
        """Is called after each training that has returned a result."""
        self._is_script = is_script
        self._fit, self._score = fit, score
        offered = (*_OFFERED, _CORRECTION) if corrects else _OFFERED
        self._names = () if fit is None else taken("the training function", fit, offered)
        self._score_names = () if score is None else further_parameters(score, _OF_ROUND)
        self._thread = Daemons(1)

    async def train(self, job: ArrayJob) -> ArrayResult:
        """Train. Raises ComputeError if the function fails, and ConfigError if its result has the wrong form."""
        assert self._fit is not None, "only seats with a function train"
        self.begun(job)
        flat = job.params if self._is_script else await self._on_thread(job.params.copy)
        offered = {"weights": self.layout.views(flat), "params": flat, _CORRECTION: job.correction, **job.of_round}
        try:
            found = await self._call(self._fit, job.seed, (), {name: offered[name] for name in self._names})
        except PrivacySpent:  # of a script with RecordNoise; the server goes on without this client
            raise
        except Exception as error:  # the user's own function may raise anything
            raise ComputeError(f"local training failed: {error!r}") from error
        result = await self._on_thread(lambda: self._result(flat, found))
        self.observed(job, result)
        return result

    async def evaluate(self, job: ArrayJob) -> tuple[int, dict[str, float]]:
        """The number of examples, and the finite metrics by name. Raises ComputeError if the function fails."""
        if self._score is None:
            return 0, {}
        weights, offered = self.layout.views(await self._on_thread(job.params.copy)), job.of_round
        keywords = {name: offered[name] for name in self._score_names}
        try:
            return _rating(await self._call(self._score, job.seed, (weights,), keywords))
        except Exception as error:  # as above
            raise ComputeError(f"the evaluation failed: {error!r}") from error

    def close(self) -> None:
        """Release the thread. A call that has begun may still run to its end."""
        self._thread.shutdown(wait=False)

    async def _call(
        self, function: Callable[..., Any], seed: int, arguments: tuple[Any, ...], keywords: dict[str, Any]
    ) -> Any:
        def blocking() -> Any:
            restart_loaders()
            with seeded(seed):
                return function(*arguments, **keywords)

        if inspect.iscoroutinefunction(function):
            return await function(*arguments, **keywords)
        return await self._on_thread(blocking)

    async def _on_thread[ResultT](self, work: Callable[[], ResultT]) -> ResultT:
        # run_in_executor, because an event loop with a virtual clock waits for it
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    def _count_or_fraction(self, weight: Any) -> tuple[int, float]:
        if not (self._is_script and isinstance(weight, float)):
            return operator.index(weight), 0.0
        if weight.is_integer() and weight <= _LARGEST_COUNT:
            return int(weight), 0.0
        return 0, float(weight)

    def _result(self, flat: Floats, found: Any) -> ArrayResult:
        """`flat`: the vector that the function could write to."""
        match found:
            case (trained, num_examples, told, *steps) if len(steps) <= 1:
                if self._is_script:
                    flat = trained
                else:
                    self.layout.write(flat, trained)
                reported = told if isinstance(told, Mapping) else {"loss": told}
                count, fraction = self._count_or_fraction(num_examples)
                result = ArrayResult(flat, count, _finite(reported), *steps)._replace(fraction=fraction)
                has_loss = any(reported.get(name) is not None for name in _LOSSES) and result.weight > 0
                return result._replace(has_broken_loss=has_loss and result.loss is None)
        raise ConfigError(
            f"the training function returned a {type(found).__name__}; return (weights, num_examples, loss)"
        )


def further_parameters(function: Callable[..., Any], offered: tuple[str, ...]) -> tuple[str, ...]:
    """The offered names that a function has as parameters after its first one."""
    try:
        _, *further = (*signature_of(function).parameters, "")
    except ValueError:  # a built-in function
        return ()
    return tuple(name for name in further if name in offered)


def _rating(found: Any) -> tuple[int, dict[str, float]]:
    match found:
        case (loss, accuracy, count):
            return operator.index(count), _finite({"accuracy": accuracy, "loss": loss})
        case (count, Mapping() as metrics):
            return operator.index(count), _finite(metrics)
    raise ConfigError(
        f"the evaluation function returned a {type(found).__name__}; return (loss, accuracy, num_examples) or "
        "(num_examples, metrics)"
    )


def _finite(metrics: Mapping[str, Any]) -> dict[str, float]:
    numbers = {name: float(value) for name, value in metrics.items() if value is not None}
    return {name: value for name, value in numbers.items() if math.isfinite(value)}
