"""Local training by the user's own function, which `train.function` names.

The function is called with those of these arguments that it has parameters for, by name:

    params  (layout.numel,) float32, which it may change     shard   the client's examples
    model   a p2pfl.learn.model.Model                        spec    the table [train], for this round
    seed    for all its random numbers                       round   from 0
    drift   added to every gradient, for algorithms that correct drift; None if there is none
    weights the same memory as params, as numpy arrays by name       x, y    the examples as numpy arrays

If the model cannot train on a single example, and the last batch would have only one, `spec.drop_last` is set.

The function returns a FitResult; or the trained vector (or its arrays by name), the number of examples and the mean
loss. An example:

    def fit(params, model, shard, spec, seed):
        losses = []
        with model.using(params, training=True, seed=seed) as weights:
            optimizer = torch.optim.RMSprop(weights, lr=spec.lr)
            for x, y in batches(shard, spec, seed):
                loss = model.loss(model.module(x), y)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                losses.append(loss.item())
        return params, len(shard), sum(losses) / len(losses)

With `--compute.device`, params, drift, the model and its batches are on the device: see `params.device`. But a function
that takes numpy arrays trains on the CPU.

If the algorithm calculates with the length of the steps, an optimizer of torch must be SGD with `spec.lr` and
`spec.momentum`; see checked_steps.py.

Equal arguments must give equal bytes, or a run cannot be repeated. While the function runs, the default generators of
torch, numpy and Python are seeded with `seed`. The function has to seed any other generator itself.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import fields, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pfl.errors import ConfigError
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.import_path import load_callable, loaded_once, taken
from p2pfl.learn.seeded import restart_loaders, seeded
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.tasks.flat_losses import flat_losses
from p2pfl.learn.training.batches import Work
from p2pfl.learn.training.checked_steps import CheckedSteps
from p2pfl.learn.training.train import Fit, FitResult
from p2pfl.learn.training.transfers import copy_on

__all__ = ["fit_by_own", "own_function", "takes_arrays"]

_OFFERED = ("params", "model", "shard", "spec", "seed", "round", "drift", "weights", "x", "y")


class _WatchedSpec(TrainSpec):
    """Training settings that note whether a function has read `proximal`."""

    is_read = False

    @classmethod
    def of(cls, spec: TrainSpec) -> _WatchedSpec:
        watched = cls(**{each.name: getattr(spec, each.name) for each in fields(spec)})
        vars(watched).clear()  # the checks of the settings have read it
        return watched

    def __getattribute__(self, name: str) -> Any:
        if name == "proximal":
            vars(self)["is_read"] = True
        return super().__getattribute__(name)


@loaded_once  # run a file once, not for every client
def own_function(path: str) -> tuple[Callable[..., Any], tuple[str, ...]]:
    """The function that `train.function` names, and its parameters. Raises ConfigError if it cannot be called."""
    function = load_callable("train.function", path)
    return function, taken(f"train.function {path!r}", function, _OFFERED)


def takes_arrays(path: str) -> bool:
    """Whether a function takes numpy arrays, which are in host memory."""
    return not {"weights", "x", "y"}.isdisjoint(own_function(path)[1])


def fit_by_own(work: Fit) -> FitResult:
    """Train a client by the user's function. If this returns no step count, `steps` is that counted, or of the spec.

    Raises ConfigError if the result has the wrong form or the optimizer does not suit the algorithm, and any exception
    of the function.
    """
    path = work.spec.function
    function, names = own_function(path)
    if work.drift is not None and "drift" not in names:
        raise ConfigError(
            f"train.function {path!r} has no parameter drift, which this algorithm needs; add it to gradients"
        )
    if work.task is not None:
        raise ConfigError(f"train.function {path!r} computes the loss, which this algorithm changes; leave it out")
    if work.memory is not None:
        raise ConfigError(
            f"train.function {path!r} cannot keep an optimizer's state between rounds, as course.carry asks for; set "
            "course.carry to false"
        )
    vector = copy_on(work.params, work.device)
    offered = {name: value for name, value in _offered(work, vector, names).items() if name in names}
    if work.spec.proximal and "spec" in names:
        offered["spec"] = _WatchedSpec.of(offered["spec"])
    restart_loaders()
    checked = CheckedSteps(vector, work.lr, work.spec.momentum, path)
    watching = checked if work.by_step_length else nullcontext()
    with seeded(work.seed), flat_losses(work.shard.dataset.y, vector.device), watching:
        found = function(**offered)
    if not isinstance(found, FitResult):
        found = _result(path, found, work, vector, checked.count)
    if work.spec.proximal and found.num_examples and not ("spec" in names and offered["spec"].is_read):
        raise ConfigError(
            f"train.function {path!r} does not read spec.proximal, so the pull of this course has no effect; add "
            "spec.proximal * (weights - first weights) to gradients"
        )
    params = found.params
    if params.shape != work.params.shape or params.dtype != torch.float32:
        raise ConfigError(
            f"train.function {path!r} returns no float32 vector of shape {tuple(work.params.shape)}; return the params"
        )
    if work.by_step_length:
        checked.require_of([params, *work.model.layout.views(params.detach().contiguous())])
    return FitResult(params.detach(), found.num_examples, found.loss, found.steps)


def _offered(work: Fit, vector: Tensor, names: tuple[str, ...]) -> dict[str, Any]:
    """The arguments that a function can have. Arrays of examples are made only if it takes them."""
    offered = {name: getattr(work, name) for name in ("model", "shard", "seed", "round", "drift")}
    offered["spec"] = work.spec.at(work.round)
    if Work.of(len(work.shard), work.spec, work.model.least).joined:  # `batches` does not know the model
        offered["spec"] = replace(offered["spec"], drop_last=True)
    offered["params"] = vector
    if "weights" in names:
        offered["weights"] = ArrayLayout(work.model.layout.schema).views(vector.numpy())
    if "x" in names or "y" in names:
        shard = work.shard.shifted()
        x, y = shard.dataset.batch(shard.indices)
        offered |= {"x": x.numpy(), "y": y.numpy()}
    return offered


def _result(path: str, found: Any, work: Fit, vector: Tensor, counted: int) -> FitResult:
    steps = counted or Work.of(len(work.shard), work.spec, work.model.least).steps
    match found:
        case (Mapping() | np.ndarray() as trained, num_examples, loss) if operator.index(num_examples) >= 0:
            vector = vector.cpu()
            ArrayLayout(work.model.layout.schema).write(vector.numpy(), trained)
            return FitResult(vector, operator.index(num_examples), float(loss), steps)
        case (Tensor() as params, int(num_examples), int() | float() | Tensor() as loss) if num_examples >= 0:
            return FitResult(params, num_examples, float(loss), steps)
    raise ConfigError(
        f"train.function {path!r} returns a {type(found).__name__}; return (params, num_examples, loss) or a FitResult"
    )
