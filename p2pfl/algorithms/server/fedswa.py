"""FedSWA, stochastic weight averaging at the server: the result is the mean of the models of the last rounds.

D. Caldarola, B. Caputo, M. Ciccone: "Improving Generalization in Federated Learning by Seeking Flat Minima", ECCV 2022,
https://arxiv.org/abs/2203.11834; after P. Izmailov, D. Podoprikhin, T. Garipov, D. Vetrov, A. G. Wilson: "Averaging
Weights Leads to Wider Optima and Better Generalization", UAI 2018, https://arxiv.org/abs/1803.05407.

Training continues from the model of federated averaging. The average is evaluated, and is the course's result.

Deviations: the clients' learning rate follows [train], not a cycle. Running statistics of a model are averaged, not
recomputed with a pass over the data.

This helps once training only fluctuates. While each round still improves the model a lot, the average lags behind, and
federated averaging is better.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.rounds.algorithm import RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.requirement import UNSET, Requirement
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Training

__all__ = ["FEDSWA", "FedSwaSettings"]


@dataclass(frozen=True, slots=True)
class FedSwaSettings(FedAvgSettings):
    """The settings of fedswa, in the table [course] of a course file."""

    name: str = "fedswa"
    swa_start: float = bounded(0.75, least=0, below=1)
    """The share of the rounds after which averaging begins."""
    swa_every: int = bounded(1, least=1)
    """After every so many rounds, the model is added to the average."""

    def is_averaged(self, round: int) -> bool:
        """Whether the model of a round, from 0, is part of the average.

        >>> settings = FedSwaSettings(rounds=10, swa_start=0.5, swa_every=2)
        >>> [round for round in range(10) if settings.is_averaged(round)]
        [5, 7, 9]
        """
        since = round - int(self.swa_start * self.rounds)
        return since >= 0 and since % self.swa_every == 0


class RunningAverage(Averaging):
    """The server's half: averages its models, once averaging has begun."""

    broadcasts_mean = True

    def __init__(self, settings: FedSwaSettings) -> None:
        self._settings = settings
        self._count = 0  # the number of models in the average
        self._trained: Tensor | None = None  # the model that training continues from, if it is not the average

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        return params if self._trained is None else self._trained

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        is_averaged = self._settings.is_averaged(round)
        self._count += is_averaged
        if self._count == 0:
            return mean
        self._trained = mean
        return torch.lerp(params, mean, 1 / self._count) if is_averaged else params

    def state(self) -> RoleState:
        return {} if self._trained is None else {"count": self._count, "trained": self._trained}

    def resume(self, state: RoleState) -> None:
        if "trained" in state:
            self._count, self._trained = int(state["count"]), as_tensor(state["trained"])


def _fedswa(learner: Learner, settings: FedSwaSettings) -> Strategy:
    return Strategy(learner.parts, learner.parts, lambda: RunningAverage(settings), Training)


_ENDS = Requirement({}, {"course.endless": UNSET}, "it averages the models of the last rounds")
FEDSWA = server_algorithm("fedswa", FedSwaSettings, _fedswa, traits=Traits(requires=(_ENDS,)))
"""Averages the models of the last rounds. Helps once training has settled. https://arxiv.org/abs/2203.11834"""
