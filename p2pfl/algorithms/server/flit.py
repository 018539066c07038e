"""FLIT and FLIT+: clients give more weight to examples that they fit badly, above all if the received model did better.

W. Zhu, J. Luo, A. White: "Federated Learning of Molecular Properties with Graph Neural Networks in a Heterogeneous
Setting", Patterns 2022, https://arxiv.org/abs/2109.07258. For each example, l is its loss and g that of the received
model:

    phi   = l + max(0, l - g)
    omega = 0.8 omega + 0.2 mean(phi)                     # begins each round as the mean of the first batch
    loss  = mean((1 - exp(-phi / omega) + 1e-7)^focus l)

FLIT+ adds virtual adversarial training: v is the loss against the model's own prediction, after the worst change of
each row of features. phi gains `vat` times the same term for v, and v is added to l. The server averages.

The terms are those of single examples; FederatedScope takes the means of a batch. g and v are computed in evaluation
mode, because dropout would drown the small step that finds the worst change.
"""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.bounds import bounded
from p2pfl.data.dataset import Batch, Shard
from p2pfl.errors import ConfigError, require
from p2pfl.learn.model import Model
from p2pfl.learn.tasks.task import LOSSES, Task, WrappedTask
from p2pfl.modules.paths import tensor_paths
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.requirement import UNSET, Requirement, only
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training

__all__ = ["FLIT", "FlitSettings"]

_KEPT, _TINY = 0.8, 1e-7
_PROBE, _RADIUS = 1e-3, 2.5  # the norms of the power step, and of the worst change
_Predict = Callable[[Batch], Tensor]


@dataclass(frozen=True, slots=True)
class FlitSettings(FedAvgSettings):
    """The settings of flit, in the table [course] of a course file."""

    name: str = "flit"
    focus: float = bounded(0.5, least=0)
    """gamma: how much more the examples with a large loss count; 0: all count the same."""
    vat: float = bounded(0.0, least=0)
    """Above 0, train against the worst small change of the features too, with this weight in the focus. FLIT+ has 0.5;
    with `focus = 0` it is FedVAT."""
    against_received: bool = True
    """Whether examples count more if the received model fits them better. Without this, it is FedFocal."""


class _Predicting(nn.Module):
    """A module as a task calls it, so that `functional_call` can lend it other weights."""

    def __init__(self, module: nn.Module, task: Task) -> None:
        super().__init__()
        self.module, self._task = module, task

    def forward(self, batch: Batch) -> Tensor:
        outputs: Tensor = self._task.outputs(self.module, batch)
        return outputs


class FocusedTask(WrappedTask):
    """The task of one local training. Its outputs are the loss of each example, and phi."""

    def __init__(self, model: Model, received: Tensor, settings: FlitSettings) -> None:
        super().__init__(model.task)
        self.separable = False  # omega depends on the whole batch
        self.carried = {"omega": torch.full((1,), -1.0)}  # negative before the first step
        self._settings = settings
        self._as_targets = _as_targets(model.task) if settings.vat else lambda outputs: outputs
        views = model.layout.views(received.clone() if model.writes else received)
        paths = tensor_paths(model.module)
        pairs = zip(model.layout.entries, views, strict=True)
        self._received = {f"module.{paths[entry.name]}": view for entry, view in pairs}
        self._seed = 0  # of the latest batch

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        self._seed = seed or 0
        return super().batch(shard, rows, seed)

    def outputs(self, module: nn.Module, batch: Batch) -> tuple[Tensor, Tensor]:
        settings, own = self._settings, _Predicting(module, self.inner)
        losses = phi = self._each(own(batch), batch)
        with ExitStack() as modes:
            for layer in module.modules():
                modes.callback(setattr, layer, "training", layer.training)
                layer.training = False
            lent = {name: view.to(losses.device) for name, view in self._received.items()}
            received = partial(torch.func.functional_call, own, lent)
            if settings.against_received:
                with torch.no_grad():
                    before = self._each(received(batch), batch)
                phi = losses + (losses - before).relu()
            if settings.vat:
                unsteady = term = self._unsteadiness(own, batch)
                if settings.against_received:
                    term = unsteady + (unsteady - self._unsteadiness(received, batch).detach()).relu()
                losses, phi = losses + unsteady, phi + settings.vat * term
        return losses, phi

    def loss(self, outputs: tuple[Tensor, Tensor], batch: Batch) -> Tensor:
        losses, phi = outputs
        omega, mean = float(self.carried["omega"]), float(phi.detach().mean())
        omega = float(self.carried["omega"].fill_(mean if omega < 0 else _KEPT * omega + (1 - _KEPT) * mean))
        return ((1 - torch.exp(-phi / (omega + _TINY)) + _TINY) ** self._settings.focus * losses).mean()

    def _each(self, outputs: Tensor, batch: Batch) -> Tensor:
        """(examples,) the loss of each."""
        if not isinstance(outputs, Tensor) or len(outputs) != len(batch.targets):
            raise ConfigError("flit needs a model that returns one tensor with a row for each example; use fedavg")
        rows = zip(torch.split(outputs, 1), torch.split(batch.targets, 1), strict=True)
        return torch.stack([self.inner.loss(row, replace(batch, targets=target, weight=1)) for row, target in rows])

    def _unsteadiness(self, predict: _Predict, batch: Batch) -> Tensor:
        """(examples,) v. One power step from a random direction finds the worst change."""
        inputs = batch.inputs
        x = inputs["x"] if isinstance(inputs, Mapping) else inputs
        with torch.no_grad():
            said = replace(batch, targets=self._as_targets(predict(batch)))

        def changed(direction: Tensor, norm: float) -> Tensor:
            moved = x + norm * direction
            outputs = predict(replace(batch, inputs={**inputs, "x": moved} if isinstance(inputs, Mapping) else moved))
            return self._each(outputs, said)

        start = _unit(torch.randn(x.shape, generator=torch.Generator().manual_seed(self._seed)).to(x.device))
        (slope,) = torch.autograd.grad(changed(start.requires_grad_(), _PROBE).sum(), start)
        return changed(_unit(slope), _RADIUS)


def _unit(rows: Tensor) -> Tensor:
    return functional.normalize(rows.flatten(1), dim=1, eps=1e-20).view_as(rows)


def _as_targets(task: Task) -> Callable[[Tensor], Tensor]:
    """The function that makes targets of a model's own outputs. Raises ConfigError for a loss of the user."""
    known: dict[object, Callable[[Tensor], Tensor]] = {
        LOSSES["cross_entropy"]: partial(torch.softmax, dim=1),
        LOSSES["bce"]: torch.sigmoid,
        LOSSES["mse"]: lambda outputs: outputs,
    }
    own = "course.vat is set, but only a built-in loss can compare the model with its own prediction"
    require(task.criterion in known, f"{own}; leave out course.vat or model.loss")
    return known[task.criterion]


class Focusing(Training):
    """The client's half."""

    def __init__(self, settings: FlitSettings) -> None:
        self._settings = settings

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        found = await learner.fit(received, round, task=FocusedTask(learner.model, received, self._settings))
        return Trained(found.params, found.num_examples, found.loss)


def _flit(learner: Learner, settings: FlitSettings) -> Strategy:
    joint = "course.name is 'flit', which weighs single examples, but the loss of data.task is not a mean over them"
    require(learner.model.task.separable, f"{joint}; use fedavg")
    if settings.vat:
        _as_targets(learner.model.task)
        if learner.shard is not None:
            _require_features(learner.shard)
    return Strategy(learner.parts, learner.parts, Averaging, lambda: Focusing(settings))


def _require_features(shard: Shard) -> None:
    dataset = shard.dataset
    if dataset.store is None:
        numbers = dataset.x.is_floating_point()
    else:
        numbers = any(each.name == "x" and each.holds == "numbers" and each.shape for each in dataset.store.fields)
    sentence = f"course.vat is set, but {dataset.name} has no features x of real numbers that could be changed"
    require(numbers, f"{sentence}; leave it out")


_OWN_STEP = Requirement(
    {},
    {"train.function": UNSET, "train.accumulate": only(1), "train.tier": only("auto", "plain")},
    "it weighs each example against the others of its batch, with a loss of its own",
)
FLIT = server_algorithm("flit", FlitSettings, _flit, traits=Traits(only_fits=False, requires=(_OWN_STEP,)))
"""Clients focus on the examples that they fit badly. Made for molecules. https://arxiv.org/abs/2109.07258"""
