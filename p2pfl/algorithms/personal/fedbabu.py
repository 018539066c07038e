"""FedBABU: only the body of the model is trained and averaged.

The head keeps its initial values until clients fine-tune.

J. Oh, S. Kim, S.-Y. Yun: "FedBABU: Toward Enhanced Representation for Federated Image Classification", ICLR 2022,
https://arxiv.org/abs/2106.06042. Clients fine-tune for 5 epochs, as in the authors' notebook.
"""

from dataclasses import dataclass

from torch import Tensor

from p2pfl.algorithms.personal.fedper import FedPerSettings, head_of
from p2pfl.algorithms.personal.fedrep import fit_frozen
from p2pfl.learn.subset import Frozen, Pieces, frozen
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training
from p2pfl.rounds.server.wrappers.partial import Sharing

__all__ = ["FEDBABU", "FedBabuSettings"]


@dataclass(frozen=True, slots=True)
class FedBabuSettings(FedPerSettings):
    """The table [course] of a course file. `private` names the head."""

    name: str = "fedbabu"
    layers: int = 1
    """The number of layers in the head, counted from the last."""
    finetune_epochs: int = 5
    """Before each evaluation and at the end, each site trains body and head for so many epochs on its own
    examples.
    """


class BodyTraining(Training):
    """The client's half: trains the body. All clients use the initial head."""

    def __init__(self, shared: Pieces, body: Frozen) -> None:
        """`shared`: the entries of the body; `body`: a model in which only these are trained."""
        self._shared = shared
        self._body = body

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        found = await fit_frozen(learner, self._body, await self.personal(learner, received), round)
        return Trained(self._shared.take(found.params), found.num_examples, found.loss)

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        return self._shared.put(learner.model.initial, served)


def _fedbabu(learner: Learner, settings: FedBabuSettings) -> Strategy:
    model = learner.model
    head = head_of(model, settings)
    names = {entry.name for entry in model.layout.entries} - head
    shared, body = Pieces(model.layout, names), frozen(model, head)
    parts = Payload(model, params=shared.numel).of_tensors(names)
    return Strategy(
        parts, parts, lambda: Sharing(shared, Averaging()), lambda: BodyTraining(shared, body), served=parts
    )


FEDBABU = server_algorithm(
    "fedbabu", FedBabuSettings, _fedbabu, traits=Traits(only_fits=False, whole=False, kept=head_of)
)
"""Trains everything but the last layer. Clients tune the whole model at the end. https://arxiv.org/abs/2106.06042"""
