"""Per-FedAvg: trains a global model that adapts well to each client with a single step on its examples.

A. Fallah, A. Mokhtari, A. Ozdaglar: "Personalized Federated Learning with Theoretical Guarantees: A Model-Agnostic
Meta-Learning Approach", NeurIPS 2020, https://arxiv.org/abs/2002.07948. For each batch D of a client, with the next two
batches D' and D'':

    v  = gradient(w - inner_lr gradient(w; D); D')
    w  <- w - lr v                                                               # first-order
    w  <- w - lr (v - inner_lr (gradient(w + delta v; D'') - gradient(w - delta v; D'')) / (2 delta))  # Hessian-free

A client uses the global model after one step of `inner_lr` on all of its examples.

Deviations: after the last batch of a round, the first one is used again. Updates are weighted by the clients' examples.
In the paper, all clients have the same weight, as with `weights = "equal"`.
"""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.train import mean_loss
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.batchwise import BY_BATCH, by_batch, step_on_a_batch
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.settings import Evaluators, FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training

__all__ = ["PERFEDAVG", "PerFedAvgSettings"]


@dataclass(frozen=True, slots=True)
class PerFedAvgSettings(FedAvgSettings):
    """The table [course] of a course file. `train.lr` is the learning rate of the global model, beta."""

    name: str = "perfedavg"
    evaluate: Evaluators = "both"
    inner_lr: float = bounded(0.1, above=0)
    """alpha: the learning rate of the step that adapts the model to a client."""
    delta: float = bounded(0.0, least=0)
    """The step size of the Hessian-free variant, as a factor of the gradient, such as 0.01; 0: the first-order variant,
    which costs half as much.
    """


class Meta(Training):
    """The client's half: trains the global model so that one step adapts it well."""

    def __init__(self, step: TrainSpec, size: int, inner_lr: float, delta: float) -> None:
        """`step`: the settings for one step of the global model; `size`: the number of trainable parameters."""
        self._step = step
        self._size = size
        self._inner_lr = inner_lr
        self._delta = delta
        self._adapt = replace(step, lr=inner_lr, schedule="constant")
        self._unit = replace(step, lr=1.0, schedule="constant")

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        params, lr = received, self._step.rate(round)
        losses: list[Tensor] = []
        sizes: list[float] = []
        batches = list(by_batch(learner, round))
        for number, batch in enumerate(batches):
            second, third = (batches[(number + ahead) % len(batches)] for ahead in (1, 2))
            adapted = await batch.fit(params, round, train=self._adapt, use=f"adapt {number}")
            slope = await self._gradient(second, adapted.params, round, number)
            if self._delta:
                ahead = await self._gradient(third, params + self._delta * slope, round, number)
                behind = await self._gradient(third, params - self._delta * slope, round, number)
                slope -= (self._inner_lr / (2 * self._delta)) * (ahead - behind)
            params = torch.cat((params[: self._size] - lr * slope[: self._size], adapted.params[self._size :]))
            losses.append(torch.tensor(adapted.loss))
            sizes.append(adapted.num_examples)
        return Trained(params, len(learner.training_shard), mean_loss(losses, sizes))

    async def _gradient(self, batch: Learner, params: Tensor, round: int, number: int) -> Tensor:
        found = await batch.fit(params, round, train=self._unit, use=f"gradient {number}")
        return params - found.params

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        whole = replace(self._adapt, batch_size=max(len(learner.training_shard), 1))
        return (await learner.fit(served, 0, train=whole, use="adapt")).params


def _perfedavg(learner: Learner, settings: PerFedAvgSettings) -> Strategy:
    step, size = step_on_a_batch(learner.train), learner.model.layout.trainable_numel
    return Strategy(
        learner.parts, learner.parts, Averaging, lambda: Meta(step, size, settings.inner_lr, settings.delta)
    )


_TRAITS = Traits(
    only_fits=False, requires=BY_BATCH, invariants=("I1", "I2", "I10")
)  # no I9: each client adapts the final model
PERFEDAVG = server_algorithm("perfedavg", PerFedAvgSettings, _perfedavg, traits=_TRAITS)
"""Trains a global model that a single step adapts to a client. https://arxiv.org/abs/2002.07948"""
