"""FedProto: clients keep their models, and share only a prototype of each class.

Y. Tan, G. Long, L. Liu, T. Zhou, Q. Lu, J. Jiang, C. Zhang: "FedProto: Federated Prototype Learning across
Heterogeneous Clients", AAAI 2022, https://arxiv.org/abs/2105.00243. A prototype is the mean input of a model's last
layer over the examples of a class. The server averages the prototypes of each class, weighted by numbers of examples.
Clients train their models so that examples move towards the prototype of their class (Algorithm 1, with the mean
squared distance of the authors' program).

Deviations: all clients have the same kind of model. They predict with their models' outputs, not with the nearest
prototype. A class without examples in a round keeps its prototype.

The server's own model never changes.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.algorithms.personal.fedrep import fit_frozen
from p2pfl.errors import require
from p2pfl.learn.prototypes import Prototyped, prototyped
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.algorithm import RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, PersonalModelTraining, Strategy, Trained
from p2pfl.rounds.server.wrappers.finetuned import fit_newcomer

__all__ = ["FEDPROTO", "FedProtoSettings"]


@dataclass(frozen=True, slots=True)
class FedProtoSettings(FedAvgSettings):
    """The settings of fedproto, in the table [course] of a course file."""

    name: str = "fedproto"
    evaluate: str = "clients"
    pull: float = 1.0
    """lambda: how strongly examples are pulled towards the prototype of their class."""

    def __post_init__(self) -> None:
        FedAvgSettings.__post_init__(self)
        require(self.pull >= 0, f"course.pull is {self.pull}; it must not be negative")


class Meeting(Averaging):
    """The server's half: averages the prototypes."""

    def __init__(self, classes: int, width: int) -> None:
        self._prototypes = torch.zeros(classes, width)
        self._known = torch.zeros(classes)

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        return torch.cat((self._prototypes.flatten(), self._known))

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        sums, shares = mean.tensor_split((self._prototypes.numel(),))
        there = shares > 0
        fresh = sums.view_as(self._prototypes) / shares.where(there, 1)[:, None]
        self._prototypes = torch.where(there[:, None], fresh, self._prototypes)
        self._known = torch.where(there, 1.0, self._known)
        return params

    def state(self) -> RoleState:
        return {"prototypes": self._prototypes, "known": self._known}

    def resume(self, state: RoleState) -> None:
        self._prototypes, self._known = as_tensor(state["prototypes"]), as_tensor(state["known"])


class Showing(PersonalModelTraining):
    """The client's half.

    It sends the sum and the number of examples of each class, both divided by the number of all examples.
    """

    def __init__(self, model: Prototyped) -> None:
        self._model = model
        super().__init__()

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        model = self._model
        prototypes, known = received.tensor_split((model.classes * model.width,))
        start = model.pack(learner.model.initial if self.own is None else self.own, prototypes, known)
        found = await fit_frozen(learner, model.pulled, start, round)
        own, _ = model.unpack(found.params)
        up = torch.cat((await self._sums(learner, own), _shares(learner, model.classes)))
        self.own = own
        return Trained(up, found.num_examples, found.loss)

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        return await fit_newcomer(learner, served) if self.own is None else self.own

    async def _sums(self, learner: Learner, params: Tensor) -> Tensor:
        model, step = self._model, TrainSpec(lr=1.0, batch_size=512, accumulate=1_000_000)
        start = model.pack(params, torch.zeros(model.classes * model.width), torch.ones(model.classes))
        found = await fit_frozen(learner, model.gathering, start, 0, train=step, use="prototypes")
        return model.unpack(found.params)[1].flatten()


def _shares(learner: Learner, classes: int) -> Tensor:
    """The share of each class in the client's examples."""
    assert learner.shard is not None, "only seats with examples train"
    labels = learner.shard.labels
    return torch.bincount(labels, minlength=classes) / max(len(labels), 1)


def _fedproto(learner: Learner, settings: FedProtoSettings) -> Strategy:
    model = prototyped(learner.model, settings.pull)
    parts = Payload(learner.model, params=model.classes * model.width, classes=model.classes)
    return Strategy(parts, parts, lambda: Meeting(model.classes, model.width), lambda: Showing(model), comparable=False)


FEDPROTO = server_algorithm(
    "fedproto", FedProtoSettings, _fedproto, remembers=True, traits=Traits(more=True, whole=False, alike=False)
)
"""Clients keep their models, and share what the classes look like to them. https://arxiv.org/abs/2105.00243"""
