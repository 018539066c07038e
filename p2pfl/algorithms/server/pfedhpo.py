"""pFedHPO: learns which training settings suit each client, from random features of its data.

A. Cheng, Z. Wang, Y. Li, J. Cheng: "HPN: Personalized Federated Hyperparameter Optimization", 2023,
https://arxiv.org/abs/2304.05195.

The first quarter of the rounds is federated averaging with [train], and the server stores the model of each round. Each
client sends the mean z of random Fourier features of its inputs. In the next half, the clients train a random stored
model, each with an arm that it draws from p = softmax(W z). The server's model stays, and W learns by REINFORCE:

    W += mean_i advantage_i (onehot(arm_i) - p_i) z_i'

The last quarter begins again from the first model, and each client trains with its most likely arm.

Deviations: the three courses are phases of one. The network has a single layer, and chooses among the listed values. A
client's reward is the share of its held-out loss that its own training removes, not the gain of the aggregated model.
Its advantage is the reward less a running mean of its earlier ones, scaled to a mean square of 1 in each round.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from random import Random

import torch
from torch import Tensor

from p2pfl.data.dataset import Shard
from p2pfl.errors import require
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.algorithm import RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import Requirement, only
from p2pfl.rounds.server.arms import EQUAL_ROUNDS, ArmSettings, trained_by, try_arm
from p2pfl.rounds.server.strategy import Seatwise, SingleUpdate, Strategy, Trained, Training, mean_of
from p2pfl.system.offload import offload

__all__ = ["PFEDHPO", "PFedHpoSettings", "data_features"]

_FEATURES = 32
_BATCH = 256  # examples whose features are computed at once
_MEMORY = 0.8  # of the running mean of a client's rewards


@dataclass(frozen=True, slots=True)
class PFedHpoSettings(ArmSettings):
    """The settings of pfedhpo, in the table [course] of a course file."""

    name: str = "pfedhpo"

    @property
    def search(self) -> range:
        """The rounds in which the network learns, counted from 0."""
        quarter = max(self.rounds // 4, 1)
        return range(quarter, max(self.rounds - quarter, quarter))

    @property
    def exposed(self) -> str:
        """Notes for the user about what others learn in this course."""
        return (
            "the server sees each update and each client's gain on held-out examples, and can infer training data\n"
            "the server gets means of random features of each client's inputs, which show the means of the data"
        )


def data_features(shard: Shard, seed: int) -> Tensor:
    """The mean of random Fourier features of a client's inputs. Clients with similar inputs get similar means."""
    width = _inputs(shard, 0, 1).shape[1]
    generator = torch.Generator().manual_seed(seed_of(seed, "features", 0, 0))
    directions = torch.randn(width, _FEATURES, generator=generator) / math.sqrt(width)
    phases = 2 * math.pi * torch.rand(_FEATURES, generator=generator)
    sums = [(_inputs(shard, at, _BATCH) @ directions + phases).cos().sum(0) for at in range(0, len(shard), _BATCH)]
    return torch.stack(sums).sum(0) / len(shard)


def _inputs(shard: Shard, start: int, count: int) -> Tensor:
    """Some inputs of a client, as rows. Raises ConfigError unless they are arrays of real numbers."""
    x, _ = shard.dataset.batch(shard.indices[start : start + count])
    fits = isinstance(x, Tensor) and x.is_floating_point()
    require(fits, "course.name is pfedhpo, which needs tables, images or arrays; take fedex with course.personal")
    return x.reshape(len(x), -1).float()


class PolicyLearning(Seatwise):
    """The server's half."""

    def __init__(self, down: Payload, up: Payload, search: range, seed: int) -> None:
        self._down, self._up, self._search, self._seed = down, up, search, seed
        self._weights = torch.zeros(down.sizes["theta"], _FEATURES + 1)
        self._stored: list[Tensor] = []  # emptied when the last phase has its first update
        self._features: dict[int, Tensor] = {}  # by seat
        self._baselines: dict[int, float] = {}  # by seat
        self._centre, self._scale = torch.zeros(_FEATURES), 1.0  # of the features

    def _code(self, seat: int) -> Tensor:
        """The input of the network: a client's standardised features, and a 1."""
        return torch.cat(((self._features.get(seat, self._centre) - self._centre) / self._scale, torch.ones(1)))

    def theta(self, seat: int) -> Tensor:
        """The probability of each arm for a client."""
        return (self._weights @ self._code(seat)).softmax(0)

    def broadcast_to(self, params: Tensor, seat: int, round: int) -> Tensor:
        theta, stored = self.theta(seat), self._stored or [params]
        if round < self._search.start:
            theta = torch.zeros_like(theta)
        elif round in self._search:
            params = Random(seed_of(self._seed, "stored", round, 0)).choice(stored)
        else:
            params, theta = stored[0], torch.eye(len(theta))[theta.argmax()]
        return self._down.join(params=params, theta=theta, describe=torch.tensor(float(seat not in self._features)))

    def absorb_each(self, params: Tensor, updates: Mapping[int, SingleUpdate], round: int) -> Tensor:
        parts = {seat: self._up.split(update.vector) for seat, update in updates.items()}
        if round in self._search:
            self._reinforce(parts)
        if new := {seat: part["features"].clone() for seat, part in parts.items() if seat not in self._features}:
            self._describe(self._features | new)
        if round in self._search:
            return params
        self._stored = [*self._stored, params.clone()] if round < self._search.start else []
        return mean_of(SingleUpdate(parts[seat]["params"], update.weight) for seat, update in updates.items())

    def _describe(self, features: dict[int, Tensor]) -> None:
        self._features, rows = features, torch.stack(list(features.values()))
        self._centre = rows.mean(0)
        self._scale = float((rows - self._centre).square().sum(1).mean().sqrt()) or 1.0

    def _reinforce(self, parts: Mapping[int, Mapping[str, Tensor]]) -> None:
        gains = {seat: float(part["gain"].clamp(-1, 1)) for seat, part in parts.items()}
        advantages = {seat: gain - self._baselines.get(seat, gain) for seat, gain in gains.items()}
        self._baselines |= {seat: gains[seat] - _MEMORY * advantage for seat, advantage in advantages.items()}
        size = math.sqrt(sum(each**2 for each in advantages.values()) / len(parts)) or 1.0
        steps = [
            advantage / size * torch.outer(parts[seat]["tried"] - self.theta(seat), self._code(seat))
            for seat, advantage in advantages.items()
        ]
        self._weights = self._weights + torch.stack(steps).mean(0)

    def state(self) -> RoleState:
        if not self._features:
            return {}
        seats = [[seat, self._baselines.get(seat, math.nan)] for seat in self._features]
        return {
            "weights": self._weights,
            "seats": torch.tensor(seats, dtype=torch.float64),
            "features": torch.stack(list(self._features.values())),
            **({"stored": torch.stack(self._stored)} if self._stored else {}),
        }

    def resume(self, state: RoleState) -> None:
        if state:
            seats = {int(seat): baseline for seat, baseline in as_tensor(state["seats"]).tolist()}
            self._weights = as_tensor(state["weights"])
            self._stored = list(as_tensor(state["stored"])) if "stored" in state else []
            self._baselines = {seat: baseline for seat, baseline in seats.items() if not math.isnan(baseline)}
            self._describe(dict(zip(seats, as_tensor(state["features"]), strict=True)))


class DescribedTraining(Training):
    """The client's half: trains with an arm that it draws, or with [train] if it gets no probabilities."""

    def __init__(self, down: Payload, up: Payload, trains: Sequence[TrainSpec]) -> None:
        self._down, self._up, self._trains = down, up, trains

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        params, theta, describe = self._down.split(received).values()
        tried, features, shard = torch.zeros(len(theta)), torch.zeros(_FEATURES), learner.at(round).shard
        if describe.item() and shard is not None:
            features = await offload(len(shard) * len(params), data_features, shard, learner.seed)
        if theta.any():
            draw = Random(seed_of(learner.seed, "configuration", round, learner.seat))
            (arm,) = draw.choices(range(len(theta)), theta.tolist())
            result = await try_arm(learner, params, round, self._trains[arm])
            trained, gain, tried[arm] = result.trained, result.gain, 1.0
        else:
            trained, gain = await super().train(learner, params, round), 0.0
        update = self._up.join(params=trained.vector, tried=tried, gain=torch.tensor(gain), features=features)
        return trained._replace(vector=update)


def _pfedhpo(learner: Learner, settings: PFedHpoSettings) -> Strategy:
    if learner.shard is not None:
        _inputs(learner.shard, 0, 1)
    trains = [trained_by(learner.train, configuration) for configuration in settings.configurations]
    down = Payload(learner.model, theta=len(trains), describe=1)
    up = Payload(learner.model, tried=len(trains), gain=1, features=_FEATURES)
    return Strategy(
        down, up, lambda: PolicyLearning(down, up, settings.search, learner.seed),
        lambda: DescribedTraining(down, up, trains),
    )  # fmt: skip


_PHASES = Requirement(
    {},
    {"course.patience": only(0)},
    "it trains the final model in the last quarter of its rounds",
)
_TRAITS = Traits(
    only_fits=False,
    needs_each_update=True,
    sends_extra_state=True,
    invariants=("I1", "I2", "I9", "I10"),
    requires=(*EQUAL_ROUNDS, _PHASES),
)
PFEDHPO = server_algorithm("pfedhpo", PFedHpoSettings, _pfedhpo, compresses=False, traits=_TRAITS)
"""Learns training settings for each client from features of its data. https://arxiv.org/abs/2304.05195"""
