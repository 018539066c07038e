"""FedBuff and FedAsync: asynchronous federated learning, in which the server does not wait for slow clients.

FedBuff: J. Nguyen, K. Malik, H. Zhan, A. Yousefpour, M. Rabbat, M. Malek, D. Huba: "Federated Learning with Buffered
Asynchronous Aggregation", AISTATS 2022, https://arxiv.org/abs/2106.06639. FedAsync: C. Xie, S. Koyejo, I. Gupta:
"Asynchronous Federated Optimization", 2019, https://arxiv.org/abs/1903.03934. The events that end a round or send the
next model are those of FederatedScope: Y. Xie et al., VLDB 2023, https://arxiv.org/abs/2204.05011.

A round is one aggregation, and its number is the version of the model. A round has K updates d_i. Client i has n_i
examples and began s_i versions ago, so its update keeps s(s_i) of its weight:

    fedbuff     x <- x + server_lr sum_i(n_i s(s_i) d_i) / sum_i(n_i)        d_i = what training has added
    fedasync    x <- (1 - a) x + a y,  a = min(1, mixing s(s_1) n_1 / n)     y = the model of a single client

Here n is the mean of n_i over all updates so far.

Deviations: each client is asked at most once per round, so it sends at most one update per round, and then waits for
the next round. When a server pauses or crashes, it asks for the missing updates again, starting from the newest model.
Both papers give all updates the same weight, as `course.weights = "equal"` does; n_i and n are then 1. The FedAsync
paper keeps clients near the received model, as `train.proximal = 0.005` does; with few local steps, this has almost no
effect.

Both help if some clients take much longer than others. They save time, not work. FedAsync needs clients with similar
data. With skewed data, each new model is pulled towards the classes of one client, and federated averaging gets further
with the same work. `course.concurrency = 2` avoids this, because the updates are then hardly stale, but only few
clients train at a time.
"""

import math
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.requirement import SET, UNSET, Requirement
from p2pfl.rounds.server.asynchronous import OF_ROUNDS, AsyncRoundEnd, AsyncServer, AsyncSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training, averaging

__all__ = ["FEDASYNC", "FEDBUFF", "FedAsyncSettings", "FedBuffSettings"]


@dataclass(frozen=True, slots=True)
class FedBuffSettings(AsyncSettings):
    """The table [course] of a course file. `deadline_seconds` limits the training of one client."""

    name: str = "fedbuff"
    rounds: int = 80
    """The maximum number of aggregations. With 8 clients, 80 rounds of 4 updates take about as much work as 30 rounds
    of fedavg.
    """
    goal: int = bounded(4, least=1)
    """The number of updates that ends a round."""
    time_seconds: float = bounded(0.0, least=0)
    """A round also ends after this time, if it has an update by then; 0: no limit."""
    broadcast: Literal["after_receiving", "after_aggregating"] = "after_receiving"
    """When the server asks further clients to train: `after_receiving` an update, or `after_aggregating` the updates of
    a round.
    """
    server_lr: float = bounded(1.0, above=0, below=math.inf)
    """How far the model moves along the mean of the updates. With `server_optimizer`, as in `fedavg`."""

    @property
    def pace(self) -> AsyncRoundEnd:
        return AsyncRoundEnd(self.goal, self.time_seconds or math.inf, self.broadcast == "after_receiving")


@dataclass(frozen=True, slots=True)
class FedAsyncSettings(AsyncSettings):
    """The table [course] of a course file. `deadline_seconds` limits the training of one client."""

    name: str = "fedasync"
    rounds: int = 240
    """The maximum number of updates. With 8 clients, 240 updates take as much work as 30 rounds of fedavg."""
    mixing: float = bounded(0.6, above=0, most=1)
    """The share of a client's model in the next model, if it is not stale and the client has an average number of
    examples.
    """


class Buffering(AsyncServer):
    """The server of FedBuff."""

    _settings: FedBuffSettings

    def _step(self, mean: Tensor, discount: float, share: float) -> Tensor:
        return torch.add(self.params, mean, alpha=self._settings.own_step() * discount)


class FedAsyncServer(AsyncServer):
    """The server of FedAsync."""

    _settings: FedAsyncSettings

    def _step(self, mean: Tensor, discount: float, share: float) -> Tensor:
        times_the_usual = share * self._clients.total if self._clients.rules.by_examples else 1.0
        return torch.lerp(self.params, mean, min(1.0, self._settings.mixing * discount * times_the_usual))


class Adding(Training):
    """A client that sends the difference that its training has made to the model."""

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        found = await learner.fit(received, round)
        return Trained(found.params - received, found.num_examples, found.loss)


def _additions(learner: Learner, _: FedBuffSettings) -> Strategy:
    return Strategy(learner.parts, learner.parts, Averaging, Adding, relative=True)


def _models(learner: Learner, _: FedAsyncSettings) -> Strategy:
    return averaging(learner)


_ALONE = (
    Requirement({}, {"course.diagnose": UNSET}, "each round has a single update"),
    Requirement({"course.robust": SET}, {"course.robust.byzantine": UNSET}, "each round has a single update"),
)
FEDBUFF = server_algorithm(
    "fedbuff", FedBuffSettings, _additions, server=Buffering, traits=Traits(difference=True, requires=OF_ROUNDS)
)
"""Asynchronous: makes a new model as soon as some updates are there. For devices of different speed.
https://arxiv.org/abs/2106.06639
"""
FEDASYNC = server_algorithm(
    "fedasync", FedAsyncSettings, _models, server=FedAsyncServer, traits=Traits(requires=(*OF_ROUNDS, *_ALONE))
)
"""Asynchronous: each single update makes a new model. For clients with similar data.
https://arxiv.org/abs/1903.03934
"""
