"""FedMD: clients keep their models, and learn from each other's predictions on public examples.

D. Li, J. Wang: "FedMD: Heterogenous Federated Learning via Model Distillation", NeurIPS 2019 workshop on federated
learning, https://arxiv.org/abs/1910.03581. Clients send their logits for the examples of `data.public`, and the server
averages them. In the next round, each client first trains towards this mean, and then on its own examples.

Deviations: the public examples need no labels, so the models are not trained on them beforehand. Clients follow the
softmax of the mean by cross-entropy. Each round uses all public examples. A client evaluates and ends with its model
after a pass towards the newest mean, which restores the classes that it has few examples of.

The server's own model never changes.
"""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import ComputeError
from p2pfl.learn.distillation import DistilledTask, classes_of, distilling
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import SET, Requirement
from p2pfl.rounds.server.settings import Evaluators, FedAvgSettings, Weighting
from p2pfl.rounds.server.strategy import Strategy, Trained
from p2pfl.rounds.server.wrappers.apart import ModellessServer, OwnModelTraining, everything

__all__ = ["FEDMD", "NEEDS_PUBLIC", "DistillingSettings", "FedMdSettings"]

NEEDS_PUBLIC = Requirement({}, {"data.public": SET}, "it compares predictions for examples that all hosts have")
"""The requirement of algorithms that distil."""


@dataclass(frozen=True, slots=True)
class DistillingSettings(FedAvgSettings):
    """The settings of algorithms that distil on the examples of `data.public`."""

    distil_epochs: int = bounded(1, least=1)
    """Passes over the public examples in a round."""
    distil_lr: float = bounded(0.0, least=0)
    """The learning rate of these passes; 0: train.lr. The other settings are those of [train]."""


@dataclass(frozen=True, slots=True)
class FedMdSettings(DistillingSettings):
    """The settings of fedmd, in the table [course] of a course file."""

    name: str = "fedmd"
    evaluate: Evaluators = "clients"
    weights: Weighting = "equal"

    @property
    def exposed(self) -> str:
        """Notes for the user about what others learn in this course."""
        return (
            "the server sees each client's predictions for the public examples, and the clients see their mean\n"
            "predictions help to infer whether a record was trained on, and let others imitate the model"
        )


class MeanLogits(ModellessServer):
    """The server's half: passes on the mean of the clients' logits."""

    _remembered = ("_logits",)

    def __init__(self, size: int) -> None:
        super().__init__(None)
        self._logits = torch.zeros(size)

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        return self._logits

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        self._logits = mean
        return params


class Digesting(OwnModelTraining):
    """The client's half: learns the mean logits, trains on its own examples, and sends its logits."""

    def __init__(self, settings: FedMdSettings) -> None:
        self._settings = settings

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        assert learner.public is not None, "the algorithm requires them"
        start = await self._digested(learner, self.start(learner), received, round) if round else self.start(learner)
        found = await learner.fit(start, round)
        logits = (await learner.outputs(found.params, learner.public)).values
        if logits.numel() != len(received):
            raise ComputeError(f"the model has {logits.shape[1]} outputs; give it one for each class")
        self.own = found.params
        # A softmax ignores the mean of a row. Without it, logits stay within the range of a masked sum.
        return Trained((logits - logits.mean(1, keepdim=True)).flatten(), found.num_examples, found.loss)

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        return await self._digested(learner, await super().personal(learner, served), served, 0)

    async def _digested(self, learner: Learner, params: Tensor, logits: Tensor, round: int) -> Tensor:
        public = learner.public
        assert public is not None, "the algorithm requires them"
        if not logits.any():  # no round has brought logits yet
            return params
        task = DistilledTask(learner.model.task, public, logits.view(len(public), -1))
        train = distilling(learner.train, self._settings.distil_epochs, self._settings.distil_lr)
        student = replace(learner, shard=public, newer=None)
        return (await student.fit(params, round, train=train, use="distil", task=task)).params


def _fedmd(learner: Learner, settings: FedMdSettings) -> Strategy:
    assert learner.public is not None, "the algorithm requires them"
    size = len(learner.public) * classes_of(learner.model, learner.public, settings.name)
    parts = Payload(learner.model, params=size)
    return Strategy(parts, parts, lambda: MeanLogits(size), lambda: Digesting(settings), served=parts)


_TRAITS = Traits(only_fits=False, whole=False, kept=everything, requires=(NEEDS_PUBLIC,))
FEDMD = server_algorithm("fedmd", FedMdSettings, _fedmd, remembers=True, compresses=False, traits=_TRAITS)
"""Clients with any models share only their predictions for public examples. https://arxiv.org/abs/1910.03581"""
