"""q-FedAvg: clients with a large loss count more, so that accuracy is spread more fairly.

T. Li, M. Sanjabi, A. Beirami, V. Smith: "Fair Resource Allocation in Federated Learning", ICLR 2020,
https://arxiv.org/abs/1905.10497: algorithm 2, with L = 1 / lr.

Client k receives the model w, has the loss F_k with it, and trains to w_k. It sends

    -Delta_k = F_k^q d_k    and    h_k = q F_k^(q-1) |d_k|^2 + L F_k^q,    where d_k = L (w_k - w).

The server's next model is w - sum_k Delta_k / sum_k h_k. With q = 0, this is federated averaging.

Deviations: cohorts are drawn uniformly and the sums are weighted by `course.weights`. The objective is the same as if
clients were drawn by p_k and not weighted. Losses count as at least 1e-10. Running statistics of a model are averaged.

The steps are shorter than those of federated averaging, so the overall accuracy grows more slowly. This helps if the
clients with the worst results matter more than the mean.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.algorithms.server.fednova import Novel
from p2pfl.bounds import bounded
from p2pfl.errors import ComputeError, require
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.change import change_of
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Strategy, Trained, Training

__all__ = ["QFEDAVG", "QFedAvgSettings"]

_LEAST_LOSS = 1e-10


@dataclass(frozen=True, slots=True)
class QFedAvgSettings(FedAvgSettings):
    """The settings of qfedavg, in the table [course] of a course file."""

    name: str = "qfedavg"
    q: float = bounded(0.1, least=0)
    """The extra weight of a large loss; 0: none. Larger values make the steps smaller."""


class Reweighing(Training):
    """The client's half: scales its update by its loss."""

    def __init__(self, up: Payload, trainable: int, q: float, *, is_masked: bool = False) -> None:
        self._up = up
        self._trainable = trainable
        self._q = q
        self._is_masked = is_masked

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        before = await learner.evaluate(received, learner.training_shard, own=False)
        if not before.loss >= 0:
            raise ComputeError(f"the loss is {before.loss}; qfedavg needs a loss that is finite and not negative")
        found = await learner.fit(received, round)
        lipschitz, loss = 1 / learner.train.rate(round), max(before.loss, _LEAST_LOSS)
        update = change_of(found.params, received, is_covered=self._is_masked)
        step = update[: self._trainable].mul_(lipschitz)
        h = self._q * loss ** (self._q - 1) * torch.dot(step, step).item() + lipschitz * loss**self._q
        step.mul_(loss**self._q)
        return Trained(self._up.join(params=update, h=torch.tensor([h])), found.num_examples, found.loss)


class FairDescent(Novel):
    """The server's half: computes the step size from the clients' losses."""

    def _step_size(self, last: float) -> float:
        return 1 / last if last > 0 else 0.0  # if h underflows, all losses are practically 0


def _qfedavg(learner: Learner, settings: QFedAvgSettings) -> Strategy:
    rates = [learner.train.rate(round) for round in (0, settings.rounds - 1)]
    require(min(rates) > 0, "train.lr is 0 or falls to it, and qfedavg divides by it; raise it or its schedule_factor")
    require(
        not learner.function_takes("module") or learner.function_takes("spec"),
        "qfedavg divides by train.lr, which train.function cannot know; give it the parameter spec, and use spec.lr",
    )
    up, trainable = Payload(learner.model, h=1), learner.model.layout.trainable_numel
    return Strategy(
        learner.parts,
        up,
        lambda: FairDescent(up, trainable),
        lambda: Reweighing(up, trainable, settings.q, is_masked=settings.privacy != "plain"),
        relative=True,
    )


QFEDAVG = server_algorithm(
    "qfedavg", QFedAvgSettings, _qfedavg, traits=Traits(only_fits=False, difference=True, sends_extra_state=True)
)
"""Gives clients with a high loss more weight, for a fairer result. https://arxiv.org/abs/1905.10497"""
