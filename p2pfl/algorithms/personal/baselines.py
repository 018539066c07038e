"""Baselines for comparison with federated learning: clients that train alone, and training on all data in one place.

`local`: nothing is shared, and each client trains its own model. The server's model never changes.

`pooled`: in each round, one random client trains on the whole training data with the settings of [train]. This is
centralized training, but with the roles and the evaluation of a course. Every node must be able to read all data.
"""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from p2pfl.data.dataset import Shard
from p2pfl.errors import require
from p2pfl.rounds.algorithm import AVERAGING, Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.compatibility_table import VARIED
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import SET, UNSET, Requirement, only
from p2pfl.rounds.server.round_rules import RoundRules
from p2pfl.rounds.server.settings import Evaluators, FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training
from p2pfl.rounds.server.wrappers.apart import NOTHING, ModellessServer, OwnModelTraining, everything, served_by

__all__ = ["LOCAL", "POOLED", "LocalSettings", "PooledSettings"]


@dataclass(frozen=True, slots=True)
class LocalSettings(FedAvgSettings):
    """The settings of local, in the table [course] of a course file."""

    name: str = "local"
    evaluate: Evaluators = "clients"


class Holding(ModellessServer):
    """The server's half of `local`: sends nothing, and keeps its model unchanged."""

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        return torch.full((NOTHING,), 1 / (round + 1))  # clients refuse a second masked sum from the same vector


class Alone(OwnModelTraining):
    """The client's half of `local`: continues from its own model, and sends nothing."""

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        found = await learner.fit(self.start(learner), round)
        self.own = found.params
        return Trained(torch.zeros(NOTHING), found.num_examples, found.loss)


@dataclass(frozen=True, slots=True)
class PooledSettings(FedAvgSettings):
    """The table [course] of a course file. Each round asks one client, and ignores `fraction`."""

    name: str = "pooled"

    @property
    def rules(self) -> RoundRules:
        one = 1e-9  # rounds up to one client, even if there are a million
        return replace(super(PooledSettings, self).rules, fraction=one, over_selection=0.0)


class Pooling(Training):
    """The client's half of `pooled`: trains on all training data."""

    def __init__(self, pool: Shard | None) -> None:
        self._pool = pool

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        return await super().train(replace(learner, shard=self._pool), received, round)


def _local(learner: Learner, _: LocalSettings) -> Strategy:
    nothing = Payload(learner.model, params=NOTHING)
    served = served_by(learner)
    return Strategy(nothing, nothing, lambda: Holding(served), Alone, served, comparable=False)


def _pooled(learner: Learner, _: PooledSettings) -> Strategy:
    pool = None if learner.shard is None else _pool(learner.shard)
    return Strategy(learner.parts, learner.parts, Averaging, lambda: Pooling(pool))


def _pool(shard: Shard) -> Shard:
    """The whole training data. Raises ConfigError if the clients together hold different data."""
    everything = shard.dataset.train
    scattered = len(shard) < len(everything)
    require(scattered, "course.name is pooled, but a client alone has all the data that its node can read; take fedavg")
    return everything


LOCAL = server_algorithm(
    "local",
    LocalSettings,
    _local,
    remembers=True,
    traits=Traits(whole=False, comparable_updates=False, kept=everything),
)
"""To compare with: each client trains alone."""
_REQUIRES = (
    Requirement({}, {"topology.open": UNSET}, "it trains on the examples of a fixed set of clients"),
    Requirement({}, {VARIED: UNSET}, "it mixes the examples of all seats"),
    Requirement({}, {"partition.holdout": only(0)}, "it would train on what clients hold out"),
    Requirement({}, {"partition.shift": only("none"), "partition.concepts": only(1)}, "it would train without that"),
    Requirement({}, {"course.privacy": only("plain")}, "each round has the update of one client"),
    Requirement({"course.robust": SET}, {"course.robust.byzantine": UNSET}, "each round has the update of one client"),
)
POOLED = server_algorithm(
    "pooled", PooledSettings, _pooled, traits=Traits(only_fits=False, requires=_REQUIRES, invariants=AVERAGING)
)
"""To compare with: all data are in one place."""
