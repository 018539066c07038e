"""SCAFFOLD: control variates correct the local steps, so that clients do not drift apart.

S. P. Karimireddy, S. Kale, M. Mohri, S. J. Reddi, S. U. Stich, A. T. Suresh: "SCAFFOLD: Stochastic Controlled Averaging
for Federated Learning", ICML 2020, https://arxiv.org/abs/1910.06378. Algorithm 1, with option II:

    client    y <- y - lr (g_i(y) - c_i + c), K times from x;   c_i+ = c_i - c + (x - y) / (K lr);   sends y, c_i+ - c_i
    server    x <- x + server_lr mean(y - x);   c <- c + |S|/N mean(c_i+ - c_i)

The control variates c and c_i cover only the trainable part of the model. The running statistics of batch normalisation
are averaged.

Deviations: unless `course.weights` is `equal`, both means are weighted by the clients' examples, and |S|/N is the
cohort's share of all examples. This minimises the loss over all examples, as federated averaging does, and not the
paper's mean of the clients' losses. A client takes back an update that has not counted, so that c stays the mean of
all c_i. Once a client has missed three turns, c and all c_i begin again at zero, and N counts the remaining clients.
"""

from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.bounds import bounded
from p2pfl.rounds.algorithm import AVERAGING, Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import ABOVE_ZERO, Requirement, Values, only
from p2pfl.rounds.server.change import change_of
from p2pfl.rounds.server.settings import FedAvgSettings, Weighting
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training

__all__ = ["SCAFFOLD", "ScaffoldSettings"]


@dataclass(frozen=True, slots=True)
class ScaffoldSettings(FedAvgSettings):
    """The settings of scaffold, in the table [course] of a course file."""

    name: str = "scaffold"
    weights: Weighting = "examples"
    """`examples`: an update counts by its client's number of examples. `equal`, as in the paper: all updates count the
    same.
    """
    server_lr: float = bounded(1.0, above=0)
    """The server's step towards the mean; 1: all the way. With `server_optimizer`, as in `fedavg`."""


class Controlling(Averaging):
    """The server's half: keeps the control variate c."""

    _remembered = ("_control",)

    def __init__(self, parts: Payload, server_lr: float, size: int) -> None:
        """`size`: the length of a control variate."""
        self._parts = parts
        self._server_lr = server_lr
        self._control = torch.zeros(size)

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        return self._parts.join(params=params, control=self._control)

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        found = self._parts.split(mean)
        self._control = torch.add(self._control, found["control"], alpha=share)
        return torch.lerp(params, found["params"], self._server_lr)

    def rescale(self, factor: float) -> None:
        self._control = self._control * factor


class Controlled(Training):
    """The client's half: keeps its own control variate c_i."""

    stateful = True
    _remembered = ("_control",)

    def __init__(self, parts: Payload, size: int, *, is_masked: bool = False) -> None:
        self._parts = parts
        self._is_masked = is_masked
        self._control = torch.zeros(size)

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        params, of_all = self._parts.split(received).values()
        correction = of_all - self._control
        size = len(correction)
        drift = functional.pad(correction, (0, len(params) - size))
        found = await learner.fit(params, round, drift=drift)
        change = torch.zeros(size)
        if found.steps:
            way = found.steps * learner.train.rate(round)
            change = change_of(found.params, params, is_covered=self._is_masked)[:size].div_(-way).sub_(of_all)
        self._control = self._control + change
        return Trained(self._parts.join(params=found.params, control=change), found.num_examples, found.loss)


def _rule(learner: Learner, settings: ScaffoldSettings) -> Strategy:
    size = learner.model.layout.trainable_numel
    parts = Payload(learner.model, control=size)
    central = partial(Controlling, parts, settings.own_step(), size)
    local = partial(Controlled, parts, size, is_masked=settings.privacy != "plain")
    return Strategy(parts, parts, central, local, summed=("control",))


_REQUIRES = (
    Requirement(
        {},
        {"train.optimizer": only("sgd"), "train.momentum": only(0)},
        "the mean gradient of a round must follow from how far the model has moved",
    ),
    Requirement({}, {"train.lr": ABOVE_ZERO}, "it divides by the learning rate"),
    Requirement(
        {"train.schedule": Values(lambda name: name != "constant", "another than constant")},
        {"train.schedule_factor": ABOVE_ZERO},
        "scaffold divides by the learning rate",
    ),
)
_TRAITS = Traits(sends_extra_state=True, requires=_REQUIRES, invariants=AVERAGING)
SCAFFOLD = server_algorithm("scaffold", ScaffoldSettings, _rule, remembers=True, traits=_TRAITS)
"""Corrects the direction of each client. Helps if clients have different data. https://arxiv.org/abs/1910.06378"""
