"""APFL: each client uses a mixture of the global model and a model of its own.

Y. Deng, M. M. Kamani, M. Mahdavi: "Adaptive Personalized Federated Learning", 2020, https://arxiv.org/abs/2003.13461. A
client does these steps for each batch, with m = alpha v + (1 - alpha) w:

    w      <- w - lr gradient(w)                              # the client's copy of the global model, which is averaged
    v      <- v - lr alpha gradient(m)                        # its own
    alpha  <- alpha - lr gradient(m) . (v - w), within [0, 1]    # equation 10

By default, alpha changes only in the first step of a round, as in the authors' program,
https://github.com/MLOPTPSU/FedTorch. If it changes in every step, it soon reaches 0 or 1, and one of the models no
longer counts.

Deviations: a client mixes its own model with the newest global model, not with its last copy. The authors' program also
pulls alpha towards 0, by 0.02 alpha in the gradient.
"""

from dataclasses import dataclass
from functools import partial
from typing import Literal

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.train import mean_loss
from p2pfl.rounds.algorithm import RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.batchwise import BY_BATCH, by_batch, step_on_a_batch
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.running_statistics import with_statistics
from p2pfl.rounds.server.settings import Evaluators, FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training

__all__ = ["APFL", "ApflSettings"]


@dataclass(frozen=True, slots=True)
class ApflSettings(FedAvgSettings):
    """The settings of apfl, in the table [course] of a course file."""

    name: str = "apfl"
    evaluate: Evaluators = "both"
    alpha: float = bounded(0.5, least=0, most=1)
    """The weight of a client's own model in the mixture; 0: the client uses the global model."""
    adapt: bool | Literal["round"] = "round"
    """When each client learns its own alpha: in the first step of a `round`; `true`: in every step; `false`: never."""


class ApflClient(Training):
    """The client's half.

    Its own model starts as the initial model. Before its first training, it uses the global model.
    """

    stateful = True

    def __init__(self, train: TrainSpec, size: int, alpha: float, adapt: bool | Literal["round"]) -> None:
        """`train`: the settings for one step; `size`: the number of trainable parameters; `adapt`: see ApflSettings."""
        self._train = train
        self._size = size
        self._alpha = alpha
        self._adapt = adapt
        self._own: Tensor | None = None

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        copy = received
        own, alpha = learner.model.initial if self._own is None else self._own, self._alpha
        losses: list[Tensor] = []
        sizes: list[float] = []
        for number, batch in enumerate(by_batch(learner, round)):
            mixed = _mixture(learner, copy, own, alpha)
            found = await batch.fit(copy, round, train=self._train, use=f"batch {number}")
            stepped = await batch.fit(mixed, round, train=self._train, use=f"personal batch {number}")
            step = mixed - stepped.params  # lr gradient(m)
            own_after = with_statistics(learner.model.layout, torch.sub(own, step, alpha=alpha), stepped.params)
            if self._adapt is True or (self._adapt == "round" and number == 0):
                slope = torch.dot(step[: self._size], (own - copy)[: self._size])
                alpha = min(max(alpha - float(slope), 0.0), 1.0)
            copy, own = found.params, own_after
            losses.append(torch.tensor(found.loss))
            sizes.append(found.num_examples)
        self._own, self._alpha = own, alpha
        return Trained(copy, len(learner.training_shard), mean_loss(losses, sizes))

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        return served if self._own is None else _mixture(learner, served, self._own, self._alpha)

    def state(self) -> RoleState:
        return {} if self._own is None else {"own": self._own, "alpha": self._alpha}

    def resume(self, state: RoleState) -> None:
        if "own" in state:
            self._own, self._alpha = as_tensor(state["own"]), float(state["alpha"])


def _mixture(learner: Learner, common: Tensor, own: Tensor, alpha: float) -> Tensor:
    """The mixed model. Its running statistics stay local, in `own`, unless it is the common model."""
    mixed = torch.lerp(common, own, alpha)
    if not alpha:
        return mixed
    return with_statistics(learner.model.layout, mixed, own)


def _apfl(learner: Learner, settings: ApflSettings) -> Strategy:
    train, size = step_on_a_batch(learner.train), learner.model.layout.trainable_numel
    local = partial(ApflClient, train, size, settings.alpha, settings.adapt)
    return Strategy(learner.parts, learner.parts, Averaging, local)


APFL = server_algorithm("apfl", ApflSettings, _apfl, remembers=True, traits=Traits(only_fits=False, requires=BY_BATCH))
"""Mixes the global model with one of the client's own. https://arxiv.org/abs/2003.13461"""
