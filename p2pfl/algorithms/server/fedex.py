"""FedEx: tunes the settings of local training during the course.

Clients try several settings, and the server learns which are good.

M. Khodak, R. Tu, T. Li, L. Li, M.-F. Balcan, V. Smith, A. Talwalkar: "Federated Hyperparameter Tuning: Challenges,
Baselines, and Connections to Weight-Sharing", NeurIPS 2021, https://arxiv.org/abs/2106.04502: algorithm 2.

The server keeps a distribution theta over k configurations. In each round, client i draws a configuration c_i and
trains with it. s_i is the loss of the trained model on the client's held-out examples. The server changes theta by an
exponentiated gradient step:

    g[c]  = sum_i n_i (s_i - baseline) 1{c_i = c} / (theta[c] sum_i n_i)
    theta = theta * exp(-eta g), normalised,    eta = sqrt(2 log k) / max |g|

This is the aggressive step size of the paper. The baseline is the mean s of the previous round; the first round uses
its own mean.

Deviations: clients are weighted by their training examples, not by their held-out ones. If a client more than doubles
the loss, or the loss is not finite, it counts as doubled, and the client returns the model unchanged. Each client draws
its configuration by itself from the theta that it receives, and sends its part of the sums.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from itertools import product
from random import Random

import msgspec
import torch
from torch import Tensor

from p2pfl.errors import ConfigError, require
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.algorithm import AVERAGING, RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training

__all__ = ["FEDEX", "FedExSettings"]

_RATES = (0.01, 0.03, 0.1, 0.3, 1.0)
_WORST = 2.0  # the highest loss that counts, relative to the loss before training
_LEAST = 1e-12  # the lowest probability to divide by
Configuration = Mapping[str, int | float]


@dataclass(frozen=True, slots=True)
class FedExSettings(FedAvgSettings):
    """The settings of fedex, in the table [course] of a course file."""

    name: str = "fedex"
    over: dict[str, tuple[int | float, ...]] = field(default_factory=dict)
    """Values for settings of [train]. Clients try all combinations: `{ lr = [0.1, 0.3], epochs = [1, 3] }`. Empty:
    learning rates from 0.01 to 1. Clients evaluate them on their held-out examples (partition.holdout), or on their
    training examples if that is 0.
    """

    def __post_init__(self) -> None:
        FedAvgSettings.__post_init__(self)
        known = [each.name for each in fields(TrainSpec)]
        for name, values in self.over.items():
            require(name in known, f"course.over has {name!r}, which [train] does not; take one of {', '.join(known)}")
            require(bool(values), f"course.over.{name} is empty; list what is to be tried, or leave it out")

    @property
    def configurations(self) -> list[Configuration]:
        """All combinations of values."""
        over = self.over or {"lr": _RATES}
        return [dict(zip(over, values, strict=True)) for values in product(*over.values())]


class Exploring(Training):
    """The client's half: trains with a random configuration, and reports its loss."""

    def __init__(self, down: Payload, up: Payload, trains: Sequence[TrainSpec]) -> None:
        self._down = down
        self._up = up
        self._trains = trains

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        params, theta = self._down.split(received).values()
        draw = Random(seed_of(learner.seed, "configuration", round, learner.seat))
        (which,) = draw.choices(range(len(theta)), theta.tolist())
        now = learner.at(round)
        assert now.shard is not None, "only seats with examples train"
        held = now.validation or now.shard
        before = (await learner.evaluate(params, held, own=False)).loss
        found = await learner.fit(params, round, train=self._trains[which])
        after = (await learner.evaluate(found.params, held, own=False)).loss
        tried = torch.zeros(len(theta))
        tried[which] = 1.0
        if after <= _WORST * before:
            update = self._up.join(params=found.params, tried=tried, losses=tried * after)
            return Trained(update, found.num_examples, found.loss)
        return Trained(
            self._up.join(params=params, tried=tried, losses=tried * _WORST * before), len(now.shard), before
        )


class Learning(Averaging):
    """The server's half: learns the distribution over configurations."""

    def __init__(self, down: Payload, up: Payload, configurations: Sequence[Configuration]) -> None:
        self._down = down
        self._up = up
        self._configurations = configurations
        self._logits = torch.zeros(len(configurations), dtype=torch.float64)
        self._baseline: float | None = None

    @property
    def theta(self) -> Tensor:
        """The probability of each configuration."""
        return self._logits.softmax(0)

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        return self._down.join(params=params, theta=self.theta.float())

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        after, tried, losses = self._up.split(mean).values()
        loss = losses.sum().item()
        baseline = loss if self._baseline is None else self._baseline
        gradient = (losses - baseline * tried).double() / self.theta.clamp_min(_LEAST)
        if (steepest := gradient.abs().max().item()) > 0:
            self._logits = self._logits - math.sqrt(2 * math.log(len(tried))) / steepest * gradient
        self._baseline = loss
        return after.clone()

    def figures(self) -> dict[str, float]:
        likely = int(self._logits.argmax())
        values = {f"likely_{name}": float(value) for name, value in self._configurations[likely].items()}
        return {**values, "likelihood": self.theta[likely].item()}

    def state(self) -> RoleState:
        return {"logits": self._logits, **({} if self._baseline is None else {"baseline": self._baseline})}

    def resume(self, state: RoleState) -> None:
        self._logits = as_tensor(state["logits"])
        self._baseline = float(state["baseline"]) if "baseline" in state else None


def _trained_by(train: TrainSpec, configuration: Configuration) -> TrainSpec:
    """Training settings with the values of a configuration. Raises ConfigError for invalid values."""
    try:
        return msgspec.convert({**msgspec.to_builtins(train), **configuration}, TrainSpec, strict=True)
    except msgspec.ValidationError as error:
        raise ConfigError(f"course.over: {error}") from error


def _fedex(learner: Learner, settings: FedExSettings) -> Strategy:
    configurations = settings.configurations
    trains = [_trained_by(learner.train, configuration) for configuration in configurations]
    count = len(configurations)
    down, up = Payload(learner.model, theta=count), Payload(learner.model, tried=count, losses=count)
    return Strategy(down, up, lambda: Learning(down, up, configurations), lambda: Exploring(down, up, trains))


_TRAITS = Traits(more=True, invariants=AVERAGING)
FEDEX = server_algorithm("fedex", FedExSettings, _fedex, compresses=False, traits=_TRAITS)
"""Tries several training settings during the course, and learns which are good. https://arxiv.org/abs/2106.04502"""
