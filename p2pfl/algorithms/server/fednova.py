"""FedNova: normalises updates, so that clients with more local steps do not count more.

J. Wang, Q. Liu, H. Liang, G. Joshi, H. V. Poor: "Tackling the Objective Inconsistency Problem in Heterogeneous
Federated Optimization", NeurIPS 2020, https://arxiv.org/abs/2007.07481.

Client i moves by -lr sum_k a_ik g_ik. It sends this movement divided by the sum of its a_ik, and the sum itself. For
plain SGD, the sum is the number of steps. The server moves by the mean of the first times the mean of the second, which
is tau_eff. a_i includes `train.momentum` and `train.proximal`, alone (section 4.1) or together. Weight decay is part of
the objective, and clipping is part of the gradient.

Deviations: running statistics of a model have no gradient and are averaged. The means are over the cohort of a round.
With a proximal term, tau_eff is also the mean of the sums of a_ik. The authors' program uses the mean number of steps,
which is larger, so its server moves a little further in the same direction.

FedNova helps in long runs, and if the number of local steps does not follow from the number of examples, for example if
some `nodes` train longer than others. If all clients train for the same number of epochs, federated averaging favours
clients with many examples, because they take more steps. In few rounds on skewed data, it can therefore be better than
FedNova.
"""

from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from p2pfl.learn.memory import duplicate
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.algorithm import AVERAGING, Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import Requirement, only
from p2pfl.rounds.server.change import change_of
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training

__all__ = ["FEDNOVA", "FedNovaSettings", "reach"]


@dataclass(frozen=True, slots=True)
class FedNovaSettings(FedAvgSettings):
    """The settings of fednova, in the table [course] of a course file."""

    name: str = "fednova"


def reach(spec: TrainSpec, lr: float, steps: int) -> float:
    """The distance that a client moves in `steps` steps if all gradients are 1, in units of -lr.

    This is the sum of its a_i.

    >>> reach(TrainSpec(), 0.1, 5)
    5.0
    >>> reach(TrainSpec(momentum=0.5), 0.1, 3)  # 1, then 1.5, then 1.75
    4.25
    """
    if not (spec.momentum or spec.proximal):
        return float(steps)  # which need not be whole; see MeasuredSteps
    velocity = way = 0.0
    for _ in range(steps):
        velocity = spec.momentum * velocity + 1 - lr * spec.proximal * way
        way += velocity
    return way


class Normalizing(Training):
    """The client's half: sends its movement per step, and the number of steps."""

    def __init__(self, up: Payload, trainable: int, *, is_masked: bool = False) -> None:
        self._up = up
        self._trainable = trainable
        self._is_masked = is_masked

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        found = await learner.fit(received, round)
        way = float(found.steps)  # a script's are measured, with its own momentum
        if not learner.is_script:
            way = reach(learner.train, learner.train.rate(round), found.steps)
        update = change_of(found.params, received, is_covered=self._is_masked)
        if way:
            update[: self._trainable].div_(way)
        return Trained(self._up.join(params=update, reach=torch.tensor([way])), found.num_examples, found.loss)


class Novel(Averaging):
    """The server's half: moves along the mean direction of the clients, by their mean distance."""

    def __init__(self, up: Payload, trainable: int) -> None:
        self._up = up
        self._trainable = trainable

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        update, last = self._up.split(mean).values()
        after = duplicate(update)
        after[: self._trainable].mul_(self._step_size(last.item()))
        return after.add_(params)

    def _step_size(self, last: float) -> float:
        """The factor of the mean update, from the mean of the number that follows each update: here tau_eff."""
        return last


def _fednova(learner: Learner, settings: FedNovaSettings) -> Strategy:
    up, trainable = Payload(learner.model, reach=1), learner.model.layout.trainable_numel
    local = partial(Normalizing, up, trainable, is_masked=settings.privacy != "plain")
    return Strategy(learner.parts, up, lambda: Novel(up, trainable), local, relative=True)


_SGD = Requirement({}, {"train.optimizer": only("sgd")}, "it cannot count the steps of other optimizers")
_TRAITS = Traits(difference=True, sends_extra_state=True, requires=(_SGD,), invariants=AVERAGING)
FEDNOVA = server_algorithm("fednova", FedNovaSettings, _fednova, traits=_TRAITS)
"""Makes up for clients that take different numbers of steps. https://arxiv.org/abs/2007.07481"""
