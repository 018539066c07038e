"""FedProto: clients keep their models, and share only a prototype of each class.

Y. Tan, G. Long, L. Liu, T. Zhou, Q. Lu, J. Jiang, C. Zhang: "FedProto: Federated Prototype Learning across
Heterogeneous Clients", AAAI 2022, https://arxiv.org/abs/2105.00243. A prototype is the mean input of a model's last
layer over the examples of a class. The server averages the prototypes of each class, weighted by numbers of examples.
Clients train their models so that examples move towards the prototype of their class (Algorithm 1, with the mean
squared distance of the authors' program).

Clients may have different models, if the inputs of their last layers have one width.

Deviations: clients predict with their models' outputs, unless `predict` is `prototype`. A class without examples in a
round keeps its prototype.

The server's own model never changes.
"""

from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import require
from p2pfl.learn.prototypes import LinearHead, PulledTask, class_sums
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.settings import Evaluators, FedAvgSettings
from p2pfl.rounds.server.strategy import Strategy, Trained
from p2pfl.rounds.server.wrappers.apart import ModellessServer, OwnModelTraining, everything, served_by

__all__ = ["FEDPROTO", "FedProtoSettings"]


@dataclass(frozen=True, slots=True)
class FedProtoSettings(FedAvgSettings):
    """The settings of fedproto, in the table [course] of a course file."""

    name: str = "fedproto"
    evaluate: Evaluators = "clients"
    pull: float = bounded(1.0, least=0)
    """lambda: how strongly examples are pulled towards the prototype of their class."""
    predict: Literal["outputs", "prototype"] = "outputs"
    """`outputs`: by the model's last layer. `prototype`: by the nearest prototype, as in the paper. The last layer of
    a client's final model then computes that."""


class Meeting(ModellessServer):
    """The server's half: averages the prototypes."""

    _remembered = ("_prototypes", "_known")

    def __init__(self, classes: int, width: int, served: Payload | None) -> None:
        super().__init__(served)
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


class Showing(OwnModelTraining):
    """The client's half.

    It sends the sum and the number of examples of each class, both divided by the number of all examples.
    """

    def __init__(self, head: LinearHead, settings: FedProtoSettings) -> None:
        self._head = head
        self._settings = settings

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        head, model = self._head, learner.model
        task = PulledTask(model.task, head, *self._parts(received), self._settings.pull)
        if learner.train.function:
            found = await replace(learner, model=task.in_loss(model)).fit(self.start(learner), round)
        else:
            found = await learner.fit(self.start(learner), round, task=task)
        seed = seed_of(learner.seed, "prototypes", 0, learner.seat)
        outputs = await learner.features(found.params, learner.training_shard, head.name, seed)
        assert outputs.features is not None, "they were asked for"
        sums = class_sums(outputs.features, outputs.targets, head.classes, model.least)
        self.own = found.params
        return Trained(torch.cat((sums.flatten(), _shares(learner, head.classes))), found.num_examples, found.loss)

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        own = await super().personal(learner, served)
        if self._settings.predict == "outputs":
            return own
        return self._head.nearest(learner.model, own, *self._parts(served))

    def _parts(self, received: Tensor) -> tuple[Tensor, Tensor]:
        """The prototypes, and a 1 for each class that has one."""
        prototypes, known = received.tensor_split((self._head.classes * self._head.width,))
        return prototypes.view(self._head.classes, -1), known


def _shares(learner: Learner, classes: int) -> Tensor:
    """The share of each class in the client's examples."""
    labels = learner.training_shard.labels
    return torch.bincount(labels, minlength=classes) / max(len(labels), 1)


def _fedproto(learner: Learner, settings: FedProtoSettings) -> Strategy:
    require(
        not learner.function_takes("module"),
        "course.name is fedproto, which adds to the loss, but a train.function with module computes its own; leave out "
        "train.function, or take params and model, and use model.loss",
    )
    head, variety = LinearHead.of(learner.model), learner.variety
    if variety is not None:
        table, general = f"nodes.{variety.tables.name_of(learner.seat)}", LinearHead.of(variety.general)
        require(
            variety.same_classes, f"{table} has other classes than [data], but prototypes are by class; set data.labels"
        )
        shapes = f"the last layer of {table} has {head.width} inputs and {head.classes} outputs"
        fits = (head.width, head.classes) == (general.width, general.classes)
        require(fits, f"{shapes}, but prototypes need those of [model]; give it {general.width} and {general.classes}")
    parts = Payload(learner.model, params=head.classes * head.width, classes=head.classes)
    served = served_by(learner) if settings.predict == "outputs" else None
    if served is None:  # refuses a layer without a bias before the first round
        head.nearest(learner.model, learner.model.initial, torch.zeros(head.classes, 1), torch.ones(head.classes))
    central, local = partial(Meeting, head.classes, head.width, served), partial(Showing, head, settings)
    return Strategy(parts, parts, central, local, served or parts, comparable=False)


_TRAITS = Traits(only_fits=False, sends_extra_state=True, whole=False, comparable_updates=False, kept=everything)
FEDPROTO = server_algorithm("fedproto", FedProtoSettings, _fedproto, remembers=True, traits=_TRAITS)
"""Clients keep their models, and share what the classes look like to them. https://arxiv.org/abs/2105.00243"""
