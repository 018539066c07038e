"""The halves of algorithms whose clients never send their models, so that each may have another architecture."""

from collections.abc import Collection

import torch
from torch import Tensor

from p2pfl.learn.model import Model
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.strategy import Averaging, PersonalModelTraining
from p2pfl.rounds.server.wrappers.finetuned import fit_newcomer

__all__ = ["NOTHING", "ModellessServer", "OwnModelTraining", "everything", "served_by"]

NOTHING = 1
"""The length of an empty message, because a tensor has at least one number."""


def everything(model: Model, settings: object) -> Collection[str]:
    """The names of all tensors of a model; see Traits.kept."""
    return [entry.name for entry in model.layout.entries]


def served_by(learner: Learner) -> Payload:
    """The parts that a server sends for evaluations: its untrained model if all seats have that one, else nothing."""
    return learner.parts if learner.variety is None else Payload(learner.model, params=NOTHING)


class ModellessServer(Averaging):
    """A server's half whose own model never changes."""

    def __init__(self, served: Payload | None) -> None:
        """`served`: see `served_by`. None: clients make their final models from what the server broadcasts."""
        self._served = served

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        return params

    def serve(self, params: Tensor) -> Tensor:
        if self._served is None:
            return self.broadcast(params, 0)
        return params if self._served.numel == len(params) else torch.zeros(NOTHING)


class OwnModelTraining(PersonalModelTraining):
    """A client's half that trains a model of its own from the start."""

    def start(self, learner: Learner) -> Tensor:
        """The model with which this client begins a round."""
        return learner.model.initial if self.own is None else self.own

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        return await fit_newcomer(learner, learner.model.initial) if self.own is None else self.own
