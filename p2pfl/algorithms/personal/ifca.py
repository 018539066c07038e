"""IFCA: clients form a few clusters, each with its own model. Each client tries all models and joins the best cluster.

A. Ghosh, J. Chung, D. Yin, K. Ramchandran: "An Efficient Framework for Clustered Federated Learning", NeurIPS 2020,
https://arxiv.org/abs/2006.04088, in the variant with model averaging. The server sends the models of all clusters. A
client trains the one with the lowest loss on its examples. The server averages within each cluster.

The server's own model is that of the cluster whose updates had the most weight in the last round.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import RemoteProtocolError, require
from p2pfl.learn.model import Model
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import Requirement, only
from p2pfl.rounds.server.settings import Evaluators, FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training
from p2pfl.wire.tensor import Tensors

__all__ = ["IFCA", "IfcaSettings", "beginnings"]


@dataclass(frozen=True, slots=True)
class IfcaSettings(FedAvgSettings):
    """The settings of ifca, in the table [course] of a course file."""

    name: str = "ifca"
    evaluate: Evaluators = "clients"
    clusters: int = bounded(2, least=1)
    """The number of models. The first is the initial model, the others are drawn by seed."""


class Chosen(Payload):
    """One model, and the one-hot number of its cluster.

    A received vector has the models of all clusters, with zeros for the others.
    """

    def __init__(self, model: Model, clusters: int) -> None:
        super().__init__(model, cluster=clusters)

    def vector(self, tensors: Tensors, *, finite: bool = True) -> Tensor:
        params, cluster = self.split(super().vector(tensors, finite=finite)).values()
        if sorted(cluster.tolist()) != [0.0] * (len(cluster) - 1) + [1.0]:
            raise RemoteProtocolError("received an update that does not belong to exactly one cluster")
        return torch.cat((torch.outer(cluster, params).flatten(), cluster))

    def packed(self, tensors: Tensors) -> Tensor:
        return super().vector(tensors, finite=False)


class Clustering(Averaging):
    """The server's half. A cluster without an update keeps its model."""

    _remembered = ("_models",)

    def __init__(self, models: Tensor) -> None:
        """`models`: a tensor of shape (clusters, layout.numel)."""
        self._models = models

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        return self._models.flatten()

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        count, numel = self._models.shape
        sums, weights = mean[: count * numel].view(count, numel), mean[count * numel :]
        self._models = torch.stack([
            total / weight if weight > 0 else model
            for total, weight, model in zip(sums, weights, self._models, strict=True)
        ])  # fmt: skip
        return self._models[weights.argmax()].clone()

    def serve(self, params: Tensor) -> Tensor:
        return self._models.flatten()


class Choosing(Training):
    """The client's half: trains the model that fits its examples best."""

    def __init__(self, clusters: int) -> None:
        self._clusters = clusters

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        models = received.chunk(self._clusters)
        mine = await self._nearest(learner, models)
        found = await learner.fit(models[mine], round)
        cluster = torch.zeros(self._clusters)
        cluster[mine] = 1.0
        return Trained(torch.cat((found.params, cluster)), found.num_examples, found.loss)

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        models = served.chunk(self._clusters)
        return models[await self._nearest(learner, models)]

    @staticmethod
    async def _nearest(learner: Learner, models: Sequence[Tensor]) -> int:
        """The index of the model with the lowest loss on the training examples; the first one if several are equal."""
        losses = [(await learner.evaluate(model, learner.training_shard, own=False)).loss for model in models]
        return min(range(len(losses)), key=losses.__getitem__)


def beginnings(learner: Learner, count: int) -> Tensor:
    """Create several initial models, as a tensor of shape (count, layout.numel).

    The first is the initial model, the others are drawn by seed.

    Raises ConfigError if the layers of the module cannot be initialised again.
    """
    model = learner.model
    others = [model.redrawn(seed_of(learner.seed, "beginning", which)) for which in range(1, count)]
    drawn = all(not torch.equal(model.initial, other) for other in others)
    require(
        drawn, "model.name is a module whose layers have no reset_parameters, and several models would be one; add it"
    )
    return torch.stack([model.initial, *others])


def _ifca(learner: Learner, settings: IfcaSettings) -> Strategy:
    count = settings.clusters
    models, down = beginnings(learner, count), Payload(learner.model, params=count * learner.model.layout.numel)
    up = Chosen(learner.model, count)
    return Strategy(down, up, lambda: Clustering(models), lambda: Choosing(count), served=down, comparable=False)


_LAST = Requirement({}, {"course.keep": only("last")}, "it has many models at a time")
_PLAIN = Requirement({}, {"course.privacy": only("plain")}, "the sum of a cluster with one client is its model")
_TRAITS = Traits(
    only_fits=False,
    sends_extra_state=True,
    comparable_updates=False,
    requires=(_LAST, _PLAIN),
    invariants=("I1", "I2", "I10", "I12"),
)
IFCA = server_algorithm("ifca", IfcaSettings, _ifca, compresses=False, traits=_TRAITS)
"""Finds groups of clients, and trains a model for each. https://arxiv.org/abs/2006.04088"""
