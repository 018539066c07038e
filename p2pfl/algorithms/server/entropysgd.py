"""Entropy-SGD at the clients: looks for a wide region of good models instead of a single best one.

P. Chaudhari, A. Choromanska, S. Soatto, Y. LeCun, C. Baldassi, C. Borgs, J. Chayes, L. Sagun, R. Zecchina:
"Entropy-SGD: Biasing Gradient Descent Into Wide Valleys", ICLR 2017, https://arxiv.org/abs/1611.01838. `x` is the
received model, and `x'` and `mu` start there. For each batch, a client computes (Algorithm 1, stochastic gradient
Langevin dynamics):

    x'  <- x' - lr (gradient(x') + pull (x' - x)) + sqrt(lr) noise N(0, 1)
    mu  <- mu + alpha (x' - mu)

Its update is `mu`, as if the paper's eta gamma were 1: the whole way from `x`. The server averages.

`mu` is about one step behind `x'`, so federated averaging is slightly better in few rounds. Entropy-SGD helps in long
runs with models that overfit.
"""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.train import mean_loss
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.batchwise import BY_BATCH, by_batch, step_on_a_batch
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training

__all__ = ["ENTROPYSGD", "EntropySgdSettings"]


@dataclass(frozen=True, slots=True)
class EntropySgdSettings(FedAvgSettings):
    """The settings of entropysgd, in the table [course] of a course file."""

    name: str = "entropysgd"
    pull: float = bounded(0.03, least=0)
    """gamma: how strongly the search is pulled towards the received model. A weaker pull searches a wider region."""
    growth: float = bounded(1.0, above=0)
    """The factor by which the pull changes in each round: 1.01 narrows the search."""
    noise: float = bounded(1e-4, least=0)
    """epsilon: the strength of the noise in the Langevin dynamics."""
    alpha: float = bounded(0.75, above=0, most=1)
    """The weight of the newest point in the running average."""


class Wandering(Training):
    """The client's half: searches around the received model, and sends the average of the points on its way."""

    def __init__(self, step: TrainSpec, settings: EntropySgdSettings) -> None:
        """`step`: the settings for a single step."""
        self._step = step
        self._settings = settings

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        settings, step = self._settings, self._step
        pull = settings.pull * settings.growth**round
        deviation = settings.noise * math.sqrt(step.rate(round))
        chance = torch.Generator().manual_seed(seed_of(learner.seed, "langevin", round, learner.seat))
        size = learner.model.layout.trainable_numel
        at = mean = received
        losses: list[Tensor] = []
        sizes: list[float] = []
        for number, batch in enumerate(by_batch(learner, round)):
            found = await batch.fit(at, round, drift=(at - received).mul_(pull), train=step, use=f"batch {number}")
            at = found.params.clone()
            at[:size].add_(torch.randn(size, generator=chance), alpha=deviation)
            mean = torch.lerp(mean, at, settings.alpha)
            losses.append(torch.tensor(found.loss))
            sizes.append(found.num_examples)
        return Trained(mean, len(learner.training_shard), mean_loss(losses, sizes))


def _entropysgd(learner: Learner, settings: EntropySgdSettings) -> Strategy:
    step = step_on_a_batch(learner.train)
    return Strategy(learner.parts, learner.parts, Averaging, lambda: Wandering(step, settings))


ENTROPYSGD = server_algorithm(
    "entropysgd", EntropySgdSettings, _entropysgd, traits=Traits(only_fits=False, requires=BY_BATCH)
)
"""Looks for wide minima, where nearby models are good, too. https://arxiv.org/abs/1611.01838"""
