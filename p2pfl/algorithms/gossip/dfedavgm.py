"""DFedAvgM, decentralized federated averaging with momentum: several local heavy-ball steps, then one average.

T. Sun, D. Li, B. Wang: "Decentralized Federated Averaging", IEEE Transactions on Pattern Analysis and Machine
Intelligence 2023, https://arxiv.org/abs/2104.11375.

The local steps are y(k+1) = y(k) - lr g(y(k)) + momentum (y(k) - y(k-1)), starting from y(0) = y(-1) = x. Then x <- W y
over all nodes. The momentum is local, and starts at zero in every round.

Deviation: messages are not quantized.
"""

from dataclasses import dataclass, replace

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import require
from p2pfl.learn.training.train import FitResult
from p2pfl.rounds.algorithm import SeatContext, Traits
from p2pfl.rounds.gossip.assemble import gossip_algorithm
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import Requirement, only

__all__ = ["DFEDAVGM", "DfedavgmSettings", "Rolling"]


@dataclass(frozen=True, slots=True)
class DfedavgmSettings(MixingSettings):
    """The settings of dfedavgm, in the table [course] of a course file."""

    name: str = "dfedavgm"
    momentum: float = bounded(0.9, least=0, below=1)
    """The momentum of the local steps: theta in the paper."""


class Rolling(Adapt):
    """One node's side of DFedAvgM."""

    def __init__(self, parts: Payload, momentum: float) -> None:
        super().__init__(parts)
        self._momentum = momentum

    async def fit(self, learner: Learner, params: Tensor, round: int) -> FitResult:
        return await learner.fit(params, round, train=replace(learner.train, momentum=self._momentum))


def _steps(context: SeatContext) -> Rolling:
    train, momentum = context.learner.train, context.settings.momentum
    if not context.learner.is_script:  # the momentum of a script's optimizer is checked at its first step
        require(
            train.momentum in (0, momentum),
            f"train.momentum is {train.momentum}, and course.momentum {momentum}; leave the first out",
        )
    return Rolling(context.learner.parts, momentum)


_SGD = Requirement({}, {"train.optimizer": only("sgd")}, "its momentum is that of SGD")
_TRAITS = Traits(requires=(_SGD,), invariants=("I10", "I12", "I12 in sum"))
DFEDAVGM = gossip_algorithm("dfedavgm", DfedavgmSettings, _steps, traits=_TRAITS)
"""Momentum within each node. https://arxiv.org/abs/2104.11375"""
