"""FedOpt: the server treats the mean movement of the clients as a gradient, and applies an optimizer to it.

S. Reddi, Z. Charles, M. Zaheer, Z. Garrett, K. Rush, J. Konečný, S. Kumar, H. B. McMahan: "Adaptive Federated
Optimization", ICLR 2021, https://arxiv.org/abs/2003.00295: algorithm 2, with FedAdagrad, FedAdam and FedYogi.

T.-M. H. Hsu, H. Qi, M. Brown: "Measuring the Effects of Non-Identical Data Distribution for Federated Visual
Classification", 2019, https://arxiv.org/abs/1909.06335: FedAvgM, which is gradient descent with momentum.

As in the papers, moments have no bias correction, and v starts at tau squared. FedAvgM uses Nesterov momentum, as in
the experiments of its paper.

Deviations: clients send models instead of differences; the mean is the same. Running statistics of a model have no
gradient and are averaged. The server's learning rate may change over the rounds. A part of the model may stay at the
clients, as in `fedper`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import require
from p2pfl.learn.memory import duplicate
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.subset import Pieces
from p2pfl.rounds.algorithm import RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.gossip.partial import private_of
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.requirement import SET, Requirement, only
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Training
from p2pfl.rounds.server.wrappers.partial import shared

__all__ = [
    "FEDAVGM", "FEDOPT", "PARTIAL", "FedAvgMSettings", "FedOptSettings", "Optimizer", "ServerDescent", "adagrad",
    "adam", "descending", "momentum_sgd", "yogi",
]  # fmt: skip

_AS_PUBLISHED = -1.0  # stands for a momentum that depends on the optimizer
Memory = Mapping[str, Tensor]
"""The state of an optimizer, by name. It is empty before the first step."""
Optimizer = Callable[[Tensor, Memory], tuple[Tensor, Memory]]
"""Computes the direction to descend along and the next state, from a gradient and the state. It does not write
to them.
"""


@dataclass(frozen=True, slots=True)
class FedAvgMSettings(FedAvgSettings):
    """The table [course] of a course file: the settings of FedAvg, and those of the server's optimizer."""

    name: str = "fedavgm"
    server_lr: float = bounded(1.0, above=0)
    """The server's learning rate in the first round."""
    server_schedule: Literal["constant", "step", "cosine"] = "constant"
    """The schedule of the learning rate over the rounds: `constant`, `step` or `cosine`."""
    server_schedule_rounds: int = bounded(10, least=1)
    """`step`: the number of rounds between two drops. `cosine`: the number of rounds until the lowest rate."""
    server_schedule_factor: float = bounded(0.1, least=0)
    """`step`: the factor of each drop. `cosine`: the lowest rate, as a factor of the first one."""
    server_momentum: float = 0.9
    """The share of the last direction that is kept in the next one: beta of FedAvgM, beta_1 of the adaptive
    optimizers.
    """
    server_nesterov: bool = True
    """Whether to use Nesterov momentum, or else heavy-ball momentum."""
    private: tuple[str, ...] = ()
    """Tensors of the model that never leave a client, as patterns of their names, such as `["user.*"]`; empty: none."""

    def __post_init__(self) -> None:
        FedAvgSettings.__post_init__(self)
        momentum = self.momentum
        require(0 <= momentum < 1, f"course.server_momentum is {momentum}; it must lie in [0, 1)")

    @property
    def momentum(self) -> float:
        """The momentum that the server uses."""
        return self.server_momentum

    def rate(self, round: int) -> float:
        """The server's learning rate in a round (from 0)."""
        rates = TrainSpec(
            lr=self.server_lr,
            schedule=self.server_schedule,
            schedule_rounds=self.server_schedule_rounds,
            schedule_factor=self.server_schedule_factor,
        )
        return rates.rate(round)


@dataclass(frozen=True, slots=True)
class FedOptSettings(FedAvgMSettings):
    """The settings of fedopt, in the table [course] of a course file."""

    name: str = "fedopt"
    server_lr: float = 0.1
    server_optimizer: Literal["sgd", "adagrad", "adam", "yogi"] = "adam"
    """The server's optimizer: `sgd`, `adagrad`, `adam` or `yogi`."""
    server_momentum: float = _AS_PUBLISHED
    """The share of the last direction that is kept in the next one. -1: as in the paper, 0 for adagrad and 0.9 for the
    others.
    """
    server_nesterov: bool = False
    """Whether to use Nesterov momentum; only for sgd."""
    server_beta2: float = bounded(0.99, least=0, below=1)
    """For adam and yogi: how slowly the mean of the squared gradients changes."""
    tau: float = bounded(1e-3, above=0)
    """Added to the root in the denominator; not used by sgd. Smaller values make the steps of the parameters more
    different.
    """

    @property
    def momentum(self) -> float:
        if self.server_momentum != _AS_PUBLISHED:
            return self.server_momentum
        return 0.0 if self.server_optimizer == "adagrad" else 0.9


def momentum_sgd(momentum: float, *, nesterov: bool = False) -> Optimizer:
    """Gradient descent with momentum: v <- momentum v + g.

    Moves along v, or along momentum v + g with Nesterov's rule, as torch.
    """

    def step(gradient: Tensor, memory: Memory) -> tuple[Tensor, Memory]:
        if not momentum:
            return gradient, {}
        velocity = torch.add(gradient, memory["v"], alpha=momentum) if memory else gradient
        direction = torch.add(gradient, velocity, alpha=momentum) if nesterov else velocity
        return direction, {"v": velocity}

    return step


def adagrad(momentum: float, tau: float) -> Optimizer:
    """v <- v + g^2; see _adaptive."""
    return _adaptive(momentum, tau, torch.add)


def adam(momentum: float, beta2: float, tau: float) -> Optimizer:
    """v <- beta2 v + (1 - beta2) g^2; see _adaptive."""
    return _adaptive(momentum, tau, lambda v, squares: torch.lerp(v, squares, 1 - beta2))


def yogi(momentum: float, beta2: float, tau: float) -> Optimizer:
    """v <- v - (1 - beta2) g^2 sign(v - g^2); see _adaptive."""
    return _adaptive(momentum, tau, lambda v, squares: v - (1 - beta2) * squares * torch.sign(v - squares))


def _adaptive(momentum: float, tau: float, grown: Callable[[Tensor, Tensor], Tensor]) -> Optimizer:
    """An adaptive optimizer: m <- momentum m + (1 - momentum) g.

    Moves along m / (sqrt(v) + tau). `grown`: computes v from g^2.
    """

    def step(gradient: Tensor, memory: Memory) -> tuple[Tensor, Memory]:
        if not memory:
            memory = {"m": torch.zeros_like(gradient), "v": torch.full_like(gradient, tau**2)}
        m = torch.lerp(memory["m"], gradient, 1 - momentum)
        v = grown(memory["v"], gradient.square())
        return m / (v.sqrt() + tau), {"m": m, "v": v}

    return step


_OPTIMIZERS: Mapping[str, Callable[[Any], Optimizer]] = {  # each function takes the settings
    "sgd": lambda settings: momentum_sgd(settings.momentum, nesterov=settings.server_nesterov),
    "adagrad": lambda settings: adagrad(settings.momentum, settings.tau),
    "adam": lambda settings: adam(settings.momentum, settings.server_beta2, settings.tau),
    "yogi": lambda settings: yogi(settings.momentum, settings.server_beta2, settings.tau),
}


class ServerDescent(Averaging):
    """The server's half: descends along the pseudo-gradient.

    This is the server's model minus the mean of the clients' models.
    """

    def __init__(self, trainable: int, optimizer: Optimizer, rate: Callable[[int], float]) -> None:
        """`trainable`: the number of parameters with gradients, which come first; `rate`: the learning rate by round
        (from 0).
        """
        self._trainable = trainable
        self._optimizer = optimizer
        self._rate = rate
        self._memory: Memory = {}

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        before, after = params[: self._trainable], duplicate(mean)
        gradient = before - mean[: self._trainable]
        direction, self._memory = self._optimizer(gradient, self._memory)
        torch.add(before, direction, alpha=-self._rate(round), out=after[: self._trainable])
        return after

    def state(self) -> RoleState:
        return dict(self._memory)

    def resume(self, state: RoleState) -> None:
        self._memory = {name: as_tensor(value) for name, value in state.items()}


def _fedopt(learner: Learner, settings: FedOptSettings) -> Strategy:
    return descending(learner, settings, _OPTIMIZERS[settings.server_optimizer](settings))


def _fedavgm(learner: Learner, settings: FedAvgMSettings) -> Strategy:
    return descending(learner, settings, _OPTIMIZERS["sgd"](settings))


def descending(
    learner: Learner, settings: FedAvgMSettings, optimizer: Optimizer, local: Callable[[], Training] = Training
) -> Strategy:
    """A strategy whose server applies `optimizer` and whose clients use `local`.

    The private part of the model stays at the clients.
    """
    layout, names = learner.model.layout, settings.private
    private = private_of(learner.model, settings.name, names) if names else frozenset[str]()
    trained = {entry.name for entry in layout.entries[: layout.trainable]}
    trainable = Pieces(layout, trained - private).numel

    def central() -> ServerDescent:
        return ServerDescent(trainable, optimizer, settings.rate)

    if private:
        return shared(learner.model, private, local, central)
    return Strategy(learner.parts, learner.parts, central, local)


PARTIAL = Requirement(
    {"course.private": SET}, {"course.evaluate": only("clients", "none")}, "the server does not have the whole model"
)
_NESTEROV = Requirement({"course.server_nesterov": SET}, {"course.server_optimizer": only("sgd")}, "others have none")
FEDOPT = server_algorithm(
    "fedopt", FedOptSettings, _fedopt, traits=Traits(only_fits=True, requires=(PARTIAL, _NESTEROV))
)
"""The server uses Adam, Yogi, Adagrad or SGD. Often the fastest on skewed data. https://arxiv.org/abs/2003.00295"""
FEDAVGM = server_algorithm("fedavgm", FedAvgMSettings, _fedavgm, traits=Traits(only_fits=True, requires=(PARTIAL,)))
"""The server uses momentum. https://arxiv.org/abs/1909.06335"""
