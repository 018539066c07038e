"""FedDF: the server averages the models of each architecture, and distils the ensemble of all clients into each mean.

T. Lin, L. Kong, S. U. Stich, M. Jaggi: "Ensemble Distillation for Robust Model Fusion in Federated Learning", NeurIPS
2020, https://arxiv.org/abs/2006.07242. The teacher is the softmax of the mean logits of all updates of a round, for the
examples of `data.public`. An architecture is the model of [model], or that of one table of [nodes].

Deviations: the server trains with the settings of [train] for a fixed number of passes. The paper takes Adam, and stops
by a validation set. An architecture without an update in a round is distilled from its last model.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.aggregators.single import SingleUpdate
from p2pfl.algorithms.personal.fedmd import NEEDS_PUBLIC, DistillingSettings
from p2pfl.learn.distillation import DistilledTask, classes_of, distilling
from p2pfl.learn.evaluation.outputs import outputs_for
from p2pfl.learn.model import Model
from p2pfl.learn.params import is_finite
from p2pfl.learn.training.train import Fit, fit_plainly
from p2pfl.rounds.algorithm import RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.strategy import Seatwise, Strategy, Training, mean_of
from p2pfl.rounds.server.wrappers.apart import everything

__all__ = ["FEDDF", "FedDfSettings"]


@dataclass(frozen=True, slots=True)
class FedDfSettings(DistillingSettings):
    """The settings of feddf, in the table [course] of a course file."""

    name: str = "feddf"

    @property
    def exposed(self) -> str:
        """Notes for the user about what others learn in this course."""
        return (
            "the server sees and runs each client's model, and can infer training data\n"
            "a client gets the mean of the models of its architecture, which may be those of few clients"
        )


def _model_of(learner: Learner, seat: int) -> Model:
    return learner.model if learner.variety is None else learner.variety.models.get(seat, learner.model)


class Fusing(Seatwise):
    """The server's half. The server's own model is that of [model]; this half keeps those of the tables of [nodes]."""

    def __init__(self, learner: Learner, settings: FedDfSettings) -> None:
        self._learner = learner
        self._train = distilling(learner.train, settings.distil_epochs, settings.distil_lr)
        tables = learner.tables.varied.items()
        self._models = {name: _model_of(learner, seats[0][0]) for name, seats in tables}
        self._others = {name: model.initial for name, model in self._models.items()}

    def serve_to(self, params: Tensor, seat: int) -> Tensor:
        return self._others.get(self._learner.tables.name_of(seat), params)

    def absorb_each(self, params: Tensor, updates: Mapping[int, SingleUpdate], round: int) -> Tensor:
        learner, public = self._learner, self._learner.public
        assert public is not None, "the algorithm requires them"
        each = (outputs_for(update.vector, _model_of(learner, seat), public).values for seat, update in updates.items())
        sound = [logits for logits in each if is_finite(logits)]  # finite weights may still overflow
        fused = {}
        for name, model in {"": learner.model, **self._models}.items():
            own = [update for seat, update in updates.items() if learner.tables.name_of(seat) == name]
            fused[name] = mean_of(own) if own else self._others.get(name, params)
            if sound:
                task = DistilledTask(model.task, public, torch.stack(sound).mean(0))
                seed = seed_of(learner.seed, "distil", round, learner.seat)
                fused[name] = fit_plainly(Fit(fused[name], model, public, self._train, seed, round, task=task)).params
        self._others = {name: fused[name] for name in self._models}
        return fused[""]

    def state(self) -> RoleState:
        return {f"model{place}": self._others[name] for place, name in enumerate(sorted(self._others))}

    def resume(self, state: RoleState) -> None:
        self._others = {name: as_tensor(state[f"model{place}"]) for place, name in enumerate(sorted(self._others))}


def _feddf(learner: Learner, settings: FedDfSettings) -> Strategy:
    assert learner.public is not None, "the algorithm requires them"
    classes_of(learner.model, learner.public, settings.name)
    return Strategy(
        learner.parts,
        learner.parts,
        lambda: Fusing(learner, settings),
        Training,
        parts_of=lambda seat: Payload(_model_of(learner, seat)),
    )


_TRAITS = Traits(
    only_fits=False,
    needs_each_update=True,
    kept=everything,
    requires=(NEEDS_PUBLIC,),
    invariants=("I1", "I2", "I9", "I10"),
)
FEDDF = server_algorithm("feddf", FedDfSettings, _feddf, traits=_TRAITS)
"""The server distils all clients' models into one of each architecture. https://arxiv.org/abs/2006.07242"""
