"""pFedMe: each client has a personal model that stays near its local model. The server averages the local models.

C. T. Dinh, N. H. Tran, T. D. Nguyen: "Personalized Federated Learning with Moreau Envelopes", NeurIPS 2020,
https://arxiv.org/abs/2006.08848. In a round, the personal model `theta` and the local model `w` start from the received
model. For each batch of a client:

    theta  from `inner_steps` steps of gradient(theta) + pull (theta - w), on this batch
    w      <- w - outer_lr pull (w - theta)

The server moves from its model towards the mean of the clients' `w`, by `server_lr` (beta). The last theta is the
client's personal model.

Deviations: `theta` continues from batch to batch, as in the authors' program. A client's local rounds are the batches
of [train]. In the paper, all clients train in every round, and only the sampled ones send their models. Here, only the
sampled clients train. The others keep the personal model of their last training; before that, they use the server's
model.
"""

from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import require
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.batchwise import PLAIN_SGD
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.requirement import UNSET, Requirement
from p2pfl.rounds.server.settings import Evaluators, FedAvgSettings, Weighting
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training

__all__ = ["PFEDME", "PFedMeSettings"]


@dataclass(frozen=True, slots=True)
class PFedMeSettings(FedAvgSettings):
    """The table [course] of a course file. `train.lr` is the learning rate of the personal model."""

    name: str = "pfedme"
    evaluate: Evaluators = "both"
    weights: Weighting = "equal"
    pull: float = bounded(1.0, above=0)
    """lambda: how strongly the personal model is pulled towards the local one. The paper uses 15, with a small
    train.lr.
    """
    inner_steps: int = bounded(5, least=1)
    """K: the number of steps of the personal model on each batch."""
    outer_lr: float = bounded(0.5, above=0)
    """eta: after each batch, the local model moves by `outer_lr * pull` of its distance to the personal one."""
    server_lr: float = bounded(1.0, above=0)
    """beta: how far the server moves towards the mean; 1: all the way. With `server_optimizer`, as in `fedavg`."""

    def __post_init__(self) -> None:
        FedAvgSettings.__post_init__(self)
        way = self.outer_lr * self.pull
        require(way <= 1, f"course.outer_lr times course.pull is {way:g}, and must be at most 1; lower course.outer_lr")


class Nearing(Averaging):
    """The server's half: moves towards the mean of the local models."""

    def __init__(self, server_lr: float) -> None:
        self._server_lr = server_lr

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        return torch.lerp(params, mean, self._server_lr)


class Enveloped(Training):
    """The client's half. Before its first training, it uses the server's model."""

    stateful = True
    _remembered = ("_theta",)
    _theta: Tensor | None = None

    def __init__(self, train: TrainSpec) -> None:
        """`train`: the settings for the personal model; the local model is computed along with it."""
        self._train = train

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        found = await learner.fit(received, round, train=self._train, memory=torch.empty(0))
        self._theta = found.params
        own = found.params if found.memory is None else found.memory
        return Trained(own, found.num_examples, found.loss)

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        return served if self._theta is None else self._theta


def _pfedme(learner: Learner, settings: PFedMeSettings) -> Strategy:
    way = settings.outer_lr * settings.pull
    train = replace(learner.train, proximal=settings.pull, repeat=settings.inner_steps, follow=way)
    local = partial(Enveloped, train)
    return Strategy(learner.parts, learner.parts, partial(Nearing, settings.own_step()), local)


_REQUIRES = (PLAIN_SGD, Requirement({}, {"train.function": UNSET}, "it trains two models as one"))
PFEDME = server_algorithm(
    "pfedme", PFedMeSettings, _pfedme, remembers=True, traits=Traits(only_fits=False, requires=_REQUIRES)
)
"""Each client trains its own model, and the global one follows these. https://arxiv.org/abs/2006.08848"""
