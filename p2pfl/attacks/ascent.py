"""A server that finds members of the training set: it pushes the model away from examples; members are learned again.

M. Nasr, R. Shokri, A. Houmansadr: "Comprehensive Privacy Analysis of Deep Learning: Passive and Active White-box
Inference Attacks against Centralized and Federated Learning", S&P 2019, https://arxiv.org/abs/1812.00910, section on
gradient ascent by the global attacker. Deviation: all suspects are pushed at the same time. The score is how small
their loss is again after each round, while the paper trains a classifier on many more features.
"""

from dataclasses import replace

import torch
from torch import Tensor

from p2pfl.attacks.gradients import gradient_of
from p2pfl.attacks.membership import by_loss
from p2pfl.data.dataset import Shard
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.strategy import Averaging, Strategy, averaging

__all__ = ["Ascent", "ascending"]


class Ascent(Averaging):
    """The attacking server's side of federated averaging. `scores`: (suspects,), higher for members."""

    def __init__(self, learner: Learner, suspects: Shard, rate: float) -> None:
        """`rate`: the step size of the ascent on the suspects' mean loss at the start of each round."""
        self.scores = torch.zeros(len(suspects), dtype=torch.float64)
        self._model = learner.model
        self._suspects = suspects
        self._rate = rate

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        part = self._suspects.shifted()
        gradient = gradient_of(self._model, params, *part.dataset.batch(part.indices))
        pushed = params.clone()
        for view, slope in zip(self._model.layout.views(pushed), gradient, strict=False):  # buffers have none
            view.add_(slope, alpha=self._rate)
        return pushed

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        self.scores += by_loss(self._model, mean, self._suspects)
        return mean


def ascending(learner: Learner, ascent: Ascent) -> Strategy:
    """Federated averaging with this server's side; use it in `server_algorithm` instead of `averaging`."""
    return replace(averaging(learner), central=lambda: ascent)
