"""GCFL+: federated averaging within clusters of clients, which the server splits when their updates pull apart.

H. Xie, J. Ma, L. Xiong, C. Yang: "Federated Graph Classification over Non-IID Graphs", NeurIPS 2021,
https://arxiv.org/abs/2106.13423. At first all clients form one cluster. A cluster splits when its mean update is small
while a single update is still large. Clients are compared by dynamic time warping between the norms of their last
gradients, and the split is the minimum cut of these similarities.

Deviations: a client measures its gradient on one more batch after its training, so any optimizer can train. The result
is the last model of each cluster; the authors' program reports each client's best test accuracy over stored models.

The server's own model is that of the largest cluster. Clients that have not trained yet get this one.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.algorithm import RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.settings import Evaluators, FedAvgSettings
from p2pfl.rounds.server.strategy import Seatwise, SingleUpdate, Strategy, Trained, Training, mean_of
from p2pfl.topology.communities import minimum_cut

__all__ = ["GCFL", "GcflSettings", "halves", "warping_distance"]


@dataclass(frozen=True, slots=True)
class GcflSettings(FedAvgSettings):
    """The settings of gcfl, in the table [course] of a course file."""

    name: str = "gcfl"
    evaluate: Evaluators = "clients"
    split_after: int = bounded(20, least=0)
    """No cluster splits in the first so many rounds."""
    settled: float = bounded(0.05, least=0)
    """A cluster splits only if the norm of its mean update is below this. Compare the metric `mean_update`."""
    apart: float = bounded(0.1, least=0)
    """A cluster splits only if the norm of a single update is above this. Compare the metric `largest_update`."""
    window: int = bounded(5, least=1)
    """The number of each client's last gradient norms that are compared."""

    @property
    def exposed(self) -> str:
        """Notes for the user about what others learn in this course."""
        return (
            "the server sees each single update and the norm of each client's gradient, and can infer training data\n"
            "the server learns which clients resemble each other; a client gets the mean of a cluster that may be small"
        )


def warping_distance(first: Sequence[float], second: Sequence[float]) -> float:
    """The Euclidean distance between two series, under the monotone alignment that makes it smallest.

    >>> warping_distance([1, 2, 2, 5], [1, 1, 2, 2])
    3.0
    """
    costs = [0.0, *[math.inf] * len(second)]
    for value in first:
        before, costs = costs, [math.inf]
        for at, other in enumerate(second):
            costs.append((value - other) ** 2 + min(before[at], before[at + 1], costs[at]))
    return math.sqrt(costs[-1])


def halves(norms: Mapping[int, Sequence[float]]) -> list[list[int]]:
    """Split at least two seats by the minimum cut between their series. The half with the lowest seat comes first."""
    distances = {(a, b): warping_distance(norms[a], norms[b]) for a, b in combinations(sorted(norms), 2)}
    largest = max(distances.values())
    return minimum_cut({pair: largest - distance for pair, distance in distances.items()})


class Splitting(Seatwise):
    """The server's half. A cluster without an update keeps its model."""

    def __init__(self, settings: GcflSettings, trainable: int) -> None:
        """`trainable`: the number of trainable parameters. Running statistics count in no norm."""
        self._settings = settings
        self._trainable = trainable
        self._models: list[Tensor] = []  # by cluster; empty before the first update
        self._cluster: dict[int, int] = {}  # by seat
        self._norms: dict[int, list[float]] = {}  # by seat: those of its last gradients
        self._metrics: dict[str, float] = {}

    def serve_to(self, params: Tensor, seat: int) -> Tensor:
        return self._models[self._cluster[seat]] if seat in self._cluster else params

    def absorb_each(self, params: Tensor, updates: Mapping[int, SingleUpdate], round: int) -> Tensor:
        self._models = self._models or [params]
        self._cluster = dict.fromkeys(updates, self._largest()) | self._cluster
        for seat, update in updates.items():
            self._norms[seat] = [*self._norms.get(seat, ()), float(update.vector[-1])][-self._settings.window :]
        trained = {seat: SingleUpdate(vector[:-1], weight) for seat, (vector, weight) in updates.items()}
        sizes = [self._split(cluster, trained, round) for cluster in sorted({self._cluster[seat] for seat in trained})]
        self._metrics = dict(zip(("mean_update", "largest_update"), map(max, zip(*sizes, strict=True)), strict=True))
        for cluster in range(len(self._models)):
            if own := [trained[seat] for seat in self._members(cluster) if seat in trained]:
                self._models[cluster] = mean_of(own)
        return self._models[self._largest()]

    def _split(self, cluster: int, trained: Mapping[int, SingleUpdate], round: int) -> tuple[float, float]:
        """Split a cluster if that is due. Returns the norms of its mean update and of its largest one."""
        settings, members, start = self._settings, self._members(cluster), self._models[cluster]
        models = torch.stack([trained[seat].vector for seat in members if seat in trained])
        changes = (models - start)[:, : self._trainable]
        mean, largest = float(changes.mean(0).norm()), float(changes.norm(dim=1).max())
        known = len(members) > 2 and all(len(self._norms[seat]) == settings.window for seat in members)
        if known and round >= settings.split_after and mean < settings.settled and largest > settings.apart:
            _, leaving = halves({seat: self._norms[seat] for seat in members})
            self._cluster |= dict.fromkeys(leaving, len(self._models))
            self._models.append(start)
            self._norms |= {seat: [] for seat in members}
        return mean, largest

    def _members(self, cluster: int) -> list[int]:
        return sorted(seat for seat, own in self._cluster.items() if own == cluster)

    def _largest(self) -> int:
        return max(range(len(self._models)), key=lambda cluster: len(self._members(cluster)))

    def figures(self) -> dict[str, float]:
        metrics, self._metrics = self._metrics, {}
        return {"clusters": max(len(self._models), 1), **metrics}

    def state(self) -> RoleState:
        if not self._models:
            return {}
        seats = sorted(self._cluster)
        norms = [[*self._norms[seat], *[math.nan] * self._settings.window][: self._settings.window] for seat in seats]
        members = torch.tensor([[seat, self._cluster[seat]] for seat in seats])
        return {"models": torch.stack(self._models), "members": members, "norms": torch.tensor(norms)}

    def resume(self, state: RoleState) -> None:
        if state:
            self._models = list(as_tensor(state["models"]))
            self._cluster = dict(as_tensor(state["members"]).tolist())
            rows = zip(self._cluster, as_tensor(state["norms"]), strict=True)
            self._norms = {seat: row[~row.isnan()].tolist() for seat, row in rows}


class NormTelling(Training):
    """The client's half: adds the norm of the gradient at the trained model to its update."""

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        found, own = await learner.fit(received, round), learner.train
        step = TrainSpec(
            steps=1, lr=1.0, batch_size=own.batch_size, label_smoothing=own.label_smoothing, precision=own.precision,
            limit_seconds=own.limit_seconds, tier=own.tier,
        )  # fmt: skip
        stepped = await learner.fit(found.params, round, train=step, use="gradient")
        norm = (found.params - stepped.params)[: learner.model.layout.trainable_numel].norm()
        return Trained(torch.cat((found.params, norm[None])), found.num_examples, found.loss)


def _gcfl(learner: Learner, settings: GcflSettings) -> Strategy:
    trainable = learner.model.layout.trainable_numel
    return Strategy(learner.parts, Payload(learner.model, norm=1), lambda: Splitting(settings, trainable), NormTelling)


GCFL = server_algorithm(
    "gcfl", GcflSettings, _gcfl, traits=Traits(only_fits=False, needs_each_update=True, sends_extra_state=True)
)
"""Splits the clients into clusters when their updates pull apart. https://arxiv.org/abs/2106.13423"""
