"""QGM, quasi-global momentum: decentralized SGD with a momentum that follows the mixed models, not the local gradients.

T. Lin, S. P. Karimireddy, S. U. Stich, M. Jaggi: "Quasi-Global Momentum: Accelerating Decentralized Deep Learning on
Heterogeneous Data", ICML 2021, https://arxiv.org/abs/2102.04761 (QG-DSGDm).

Each node adds momentum times m to every gradient in training, and then mixes. After that, m <- momentum m + (1 -
momentum) d, where d = (x - x(next)) / (lr steps) is the direction in which the model has moved. So m is similar on all
nodes. A momentum of local gradients would pull each node towards its own examples. Nodes send no more than in D-PSGD.
It requires plain SGD, because Adam divides by the size of the gradients, and m is not scaled in this way.

Deviations: with several local steps, d is the mean of one step. A node that has not trained in a round keeps its m.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.learn.training.train import FitResult
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.gossip.assemble import gossip_algorithm
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import Requirement, only

__all__ = ["QGM", "Heavy", "QgmSettings"]


@dataclass(frozen=True, slots=True)
class QgmSettings(MixingSettings):
    """The settings of qgm, in the table [course] of a course file."""

    name: str = "qgm"
    momentum: float = bounded(0.9, least=0, below=1)
    """The share of m that is kept in a round, and that is added to gradients: mu and beta in the paper."""


class Heavy(Adapt):
    """One node's side of quasi-global momentum."""

    _remembered = ("_buffer",)
    _buffer: Tensor | None = None  # m; None: zero

    def __init__(self, parts: Payload, momentum: float) -> None:
        super().__init__(parts)
        self._momentum = momentum
        self._length = 0.0  # of the last training: the learning rate times the number of steps; 0: there was none

    async def fit(self, learner: Learner, params: Tensor, round: int) -> FitResult:
        self._length = 0.0
        drift = None if self._buffer is None else self._momentum * self._buffer
        fitted = await learner.fit(params, round, drift=drift)
        self._length = learner.train.rate(round) * fitted.steps
        return fitted

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        if self._length:
            moved = (params - mixed).mul_((1 - self._momentum) / self._length)
            self._buffer = moved if self._buffer is None else moved.add_(self._buffer, alpha=self._momentum)
        return mixed

    def restart(self) -> None:
        self._buffer = None


_PLAIN = Requirement(
    {}, {"train.optimizer": only("sgd"), "train.momentum": only(0)}, "it has a momentum of its own, course.momentum"
)
_TRAITS = Traits(requires=(_PLAIN,), invariants=("I10", "I12", "I12 in sum"))
QGM = gossip_algorithm("qgm", QgmSettings, lambda at: Heavy(at.learner.parts, at.settings.momentum), traits=_TRAITS)
"""Momentum that follows all nodes, without more traffic. https://arxiv.org/abs/2102.04761"""
