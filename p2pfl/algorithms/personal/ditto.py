"""Ditto: each client trains its own model in addition to the global one, and keeps it near the global model.

T. Li, S. Hu, A. Beirami, V. Smith: "Ditto: Fair and Robust Federated Learning Through Personalization", ICML 2021,
https://arxiv.org/abs/2012.04221. The global model is that of federated averaging (Algorithm 1).
"""

from dataclasses import dataclass, replace

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.settings import Evaluators, FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, PersonalModelTraining, Strategy, Trained

__all__ = ["DITTO", "Ditto", "DittoSettings"]


@dataclass(frozen=True, slots=True)
class DittoSettings(FedAvgSettings):
    """The settings of ditto, in the table [course] of a course file."""

    name: str = "ditto"
    evaluate: Evaluators = "both"
    pull: float = bounded(0.1, least=0)
    """lambda: how strongly a client's own model is pulled towards the global one; 0: not at all."""
    personal_epochs: int = bounded(0, least=0)
    """The number of epochs for the own model in each round; 0: the same as for the global model."""


class Ditto(PersonalModelTraining):
    """The client's half.

    Its own model starts as the initial model. Before its first training, it uses the global model.
    """

    def __init__(self, train: TrainSpec) -> None:
        """`train`: the settings for the own model; `train.proximal` is the pull."""
        self._train = train

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        own = await self.personal(learner, learner.model.initial)
        # The proximal term pulls towards the start of the training: pull (v - w) = pull (v - start) + pull (start - w).
        drift = (own - received).mul_(self._train.proximal)
        mine = await learner.fit(own, round, drift=drift, train=self._train, use="personal")
        trained = await super().train(learner, received, round)
        self.own = mine.params
        return trained


def _ditto(learner: Learner, settings: DittoSettings) -> Strategy:
    train = replace(learner.train, proximal=settings.pull)
    if settings.personal_epochs:
        train = replace(train, epochs=settings.personal_epochs, steps=0)
    return Strategy(learner.parts, learner.parts, Averaging, lambda: Ditto(train))


DITTO = server_algorithm("ditto", DittoSettings, _ditto, remembers=True, traits=Traits(only_fits=False))
"""Each client also trains its own model, pulled towards the global one. https://arxiv.org/abs/2012.04221"""
