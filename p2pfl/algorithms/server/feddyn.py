"""FedDyn: the regularisation of each client's loss changes in every round, so that all clients reach a common minimum.

D. A. E. Acar, Y. Zhao, R. Matas Navarro, M. Mattina, P. N. Whatmough, V. Saligrama: "Federated Learning Based on
Dynamic Regularization", ICLR 2021, https://arxiv.org/abs/2111.04263. Algorithm 1:

    client    w_k = argmin F_k(w) - <g_k, w> + alpha/2 |w - w_t|^2;   g_k <- g_k - alpha (w_k - w_t);   sends w_k
    server    h <- h - alpha |S|/N mean(w_k - w_t);   w_t+1 = mean(w_k) - h / alpha

g_k and h cover only the trainable part of the model. The running statistics of batch normalisation are averaged.

Deviations: the clients approach the minimum with the local steps of [train]. With `course.weights = "examples"`, both
means are weighted, and |S|/N is the cohort's share of all examples. A client takes back an update that has not
counted. Once a client has missed three turns, h and all g_k begin again at zero, and N counts the remaining clients.
"""

from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.bounds import bounded
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.requirement import Requirement, only
from p2pfl.rounds.server.settings import FedAvgSettings, Weighting
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training

__all__ = ["FEDDYN", "FedDynSettings"]


@dataclass(frozen=True, slots=True)
class FedDynSettings(FedAvgSettings):
    """The settings of feddyn, in the table [course] of a course file."""

    _lags = True

    name: str = "feddyn"
    weights: Weighting = "equal"
    """`equal`, as in the paper: all updates count the same. `examples`: an update counts by its client's number of
    examples.
    """
    alpha: float = bounded(0.01, above=0)
    """The strength of the regularisation."""


class Balancing(Averaging):
    """The server's half: corrects the mean of the models by h."""

    _remembered = ("_memory",)

    def __init__(self, alpha: float, size: int) -> None:
        """`size`: the number of trainable parameters, which come first."""
        self._alpha = alpha
        self._memory = torch.zeros(size)  # h
        self._takes_turns = False

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        size = len(self._memory)
        change = (mean - params)[:size]
        self._memory = torch.sub(self._memory, change, alpha=self._alpha * share)
        due = self._memory * (change != 0) if self._takes_turns else self._memory
        absorbed = mean.clone()
        absorbed[:size].sub_(due, alpha=1 / self._alpha)
        return absorbed

    def take_turns(self) -> None:
        self._takes_turns = True

    def rescale(self, factor: float) -> None:
        self._memory = self._memory * factor


class Regularised(Training):
    """The client's half: trains with the regularised loss, and updates g_k."""

    stateful = True
    _remembered = ("_gradient",)

    def __init__(self, train: TrainSpec, size: int) -> None:
        """`train`: the training settings, with alpha as the proximal factor."""
        self._train = train
        self._gradient = torch.zeros(size)  # g_k: the gradient of F_k at the end of the last training

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        size = len(self._gradient)
        drift = functional.pad(self._gradient.neg(), (0, len(received) - size))
        found = await learner.fit(received, round, drift=drift, train=self._train)
        self._gradient = torch.sub(self._gradient, (found.params - received)[:size], alpha=self._train.proximal)
        return Trained(found.params, found.num_examples, found.loss)


def _rule(learner: Learner, settings: FedDynSettings) -> Strategy:
    train = replace(learner.train, proximal=settings.alpha)
    size = learner.model.layout.trainable_numel
    parts = learner.parts
    central = partial(Balancing, settings.alpha, size)
    return Strategy(parts, parts, central, partial(Regularised, train, size), summed=("memory", "gradient"))


_PULL = Requirement({}, {"train.proximal": only(0)}, "course.alpha is the pull of this algorithm")
_TRAITS = Traits(requires=(_PULL,), invariants=("I1", "I2", "I9", "I10"))
FEDDYN = server_algorithm("feddyn", FedDynSettings, _rule, remembers=True, traits=_TRAITS)
"""Adjusts the loss of each client. Helps if clients have different data. https://arxiv.org/abs/2111.04263"""
