"""Ditto in gossip: each node also trains a model that never leaves it, and keeps it near its gossip model.

T. Li, S. Hu, A. Beirami, V. Smith: "Ditto: Fair and Robust Federated Learning Through Personalization", ICML 2021,
https://arxiv.org/abs/2012.04221. Deviation: there is no global model, so the pull goes towards the model with which the
node begins a round. What the node sends is the same as without Ditto.
"""

from __future__ import annotations

from dataclasses import replace

from torch import Tensor

from p2pfl.learn.training.train import FitResult
from p2pfl.rounds.gossip.settings import DpsgdSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.learner import Learner

__all__ = ["GossipDitto"]


class GossipDitto(Adapt):
    """The mixing strategy of D-PSGD with a personal model. A node that catches up with others keeps this model."""

    _remembered = ("personal",)
    personal: Tensor | None = None
    """None before the first training."""

    def __init__(self, learner: Learner, settings: DpsgdSettings) -> None:
        super().__init__(learner.parts, "self" if settings.missing == "self" else "renormalise")
        self._train = replace(learner.train, proximal=settings.pull)
        if settings.personal_epochs:
            self._train = replace(self._train, epochs=settings.personal_epochs, steps=0)

    async def fit(self, learner: Learner, params: Tensor, round: int) -> FitResult:
        own = params if self.personal is None else self.personal
        # The proximal term pulls towards the start of the training, and the drift moves that point to `params`.
        drift = (own - params).mul_(self._train.proximal)
        mine = await learner.fit(own, round, drift=drift, train=self._train, use="personal")
        fitted = await super().fit(learner, params, round)
        self.personal = mine.params
        return fitted
