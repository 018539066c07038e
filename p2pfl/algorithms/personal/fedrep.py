"""FedRep: clients train the body of the model together, and each keeps its own head.

In every round, the head is trained first.

L. Collins, H. Hassani, A. Mokhtari, S. Shakkottai: "Exploiting Shared Representations for Personalized Federated
Learning", ICML 2021, https://arxiv.org/abs/2102.07078.

Deviation: running statistics of normalisation layers in the body are updated in both phases.
"""

from dataclasses import dataclass, replace

from torch import Tensor

from p2pfl.algorithms.personal.fedper import FedPerSettings, head_of
from p2pfl.bounds import bounded
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.subset import Frozen, frozen
from p2pfl.learn.training.train import FitResult
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.strategy import Strategy, Trained, Training
from p2pfl.rounds.server.wrappers.partial import shared

__all__ = ["FEDREP", "FedRepSettings", "HeadThenBody", "fit_frozen"]


@dataclass(frozen=True, slots=True)
class FedRepSettings(FedPerSettings):
    """The table [course] of a course file. The body is trained with the settings of [train]."""

    name: str = "fedrep"
    layers: int = 1
    """The number of layers in the head, counted from the last."""
    head_epochs: int = bounded(5, least=1)
    """The number of epochs in which a round trains the head, before the body."""


class HeadThenBody(Training):
    """A client's training: first the head with a frozen body, then the body with a frozen head."""

    def __init__(self, body: Frozen, head: Frozen, head_train: TrainSpec) -> None:
        """`body`, `head`: models in which only this part is trained; `head_train`: the settings for the head."""
        self._body = body
        self._head = head
        self._head_train = head_train

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        head = await fit_frozen(learner, self._head, received, round, train=self._head_train, use="head")
        found = await fit_frozen(learner, self._body, head.params, round)
        return Trained(found.params, found.num_examples, found.loss)


async def fit_frozen(
    learner: Learner, part: Frozen, params: Tensor, round: int, *, train: TrainSpec | None = None, use: str = "fit"
) -> FitResult:
    """Train only this part of a model. `params` is the whole model; see Learner.fit."""
    found = await replace(learner, model=part.model).fit(part.enter(params), round, train=train, use=use)
    return replace(found, params=part.leave(found.params))


def _fedrep(learner: Learner, settings: FedRepSettings) -> Strategy:
    model = learner.model
    private = head_of(model, settings)
    body = frozen(model, private)
    head = frozen(model, frozenset(entry.name for entry in model.layout.entries) - private)
    train = replace(learner.train, epochs=settings.head_epochs, steps=0)
    return shared(model, private, lambda: HeadThenBody(body, head, train))


_TRAITS = Traits(only_fits=False, whole=False, kept=head_of, invariants=("I1", "I2", "I10", "I12"))
FEDREP = server_algorithm("fedrep", FedRepSettings, _fedrep, remembers=True, traits=_TRAITS)
"""The last layers stay at the client, and are trained first. For many clients with few classes each.
https://arxiv.org/abs/2102.07078
"""
