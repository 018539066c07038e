"""LED, local exact diffusion: reaches the common optimum, even with several local steps per round.

S. A. Alghunaim: "Local Exact-Diffusion for Decentralized Optimization and Learning", 2023,
https://arxiv.org/abs/2302.00620.

D² corrects the model once per round. LED corrects every gradient by h, an estimate of how far the node's mean gradient
differs from that of all nodes:

    phi <- x, then K times   phi <- phi - lr (g(phi) - h);      x <- W phi;      h <- h + (x - phi) / (lr K)

With one step per round, this is D². It helps if nodes have different examples and communication is expensive, and the
more local steps there are. D-PSGD, D² and gradient tracking then stop at a different point than the common optimum.

Deviations: in the paper, h has the unit of models; here it has the unit of gradients, so that it stays correct while
the learning rate falls. W is (I + W) / 2 of the usual weights, whose eigenvalues are never negative. Nodes that take
more steps than others count more, as in D-PSGD. `restart_every` works as in D², for links that lose messages at one end
only.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor

from p2pfl.algorithms.gossip.d2 import Corrected
from p2pfl.bounds import bounded
from p2pfl.learn.training.train import FitResult
from p2pfl.rounds.algorithm import SeatContext, Traits
from p2pfl.rounds.gossip.assemble import gossip_algorithm, require_fixed, symmetric
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.requirement import Requirement, only

__all__ = ["LED", "LedSettings", "Steered"]


@dataclass(frozen=True, slots=True)
class LedSettings(MixingSettings):
    """The settings of led, in the table [course] of a course file."""

    name: str = "led"
    restart_every: int = bounded(0, least=0)
    """After so many rounds, the corrections start again at zero, for links that lose messages at one end only; 0:
    never.
    """


class Steered(Corrected):
    """One node's side of local exact diffusion. Its correction is h."""

    _remembered = ("_correction", "_length", "_owed")
    _length = 0.0  # of the last training: the learning rate times the number of steps
    # Without a step, a node corrects its model as in D². Otherwise the corrections would not add up to zero.
    _owed: Tensor | None = None

    async def fit(self, learner: Learner, params: Tensor, round: int) -> FitResult:
        self._enter(round)
        drift = None if self._correction is None else -self._correction
        fitted = await learner.fit(params, round, drift=drift)
        self._length = learner.train.rate(round) * fitted.steps
        return fitted

    def give(self, params: Tensor, trained: Tensor) -> Tensor:
        return trained if self._owed is None else trained + self._owed

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        self._owed = None if self._length else mixed - trained
        if self._length:
            moved = (mixed - trained).div_(self._length)
            self._correction = moved if self._correction is None else moved.add_(self._correction)
        return mixed

    def restart(self) -> None:
        super().restart()
        self._owed = None


def _steps(context: SeatContext) -> Steered:
    require_fixed(context, "choose a family that does not, or gradtrack")
    return Steered(context.learner.parts, restart_every=context.settings.restart_every)


_PLAIN = Requirement({}, {"train.optimizer": only("sgd"), "train.momentum": only(0)}, "it is for plain SGD")
LED = gossip_algorithm("led", LedSettings, _steps, symmetric, traits=Traits(requires=(_PLAIN,)))
"""Corrects for different data, with several local steps in a round. https://arxiv.org/abs/2302.00620"""
