"""Gradient tracking: every node follows an estimate of the mean gradient of all nodes, and mixes it like its model.

A. Nedić, A. Olshevsky, W. Shi: "Achieving Geometric Convergence for Distributed Optimization over Time-Varying Graphs",
SIAM Journal on Optimization 2017, https://arxiv.org/abs/1607.03218 (DIGing). With stochastic gradients: A. Koloskova,
T. Lin, S. U. Stich: "An Improved Analysis of Gradient Tracking for Decentralized Machine Learning", NeurIPS 2021,
https://arxiv.org/abs/2202.03836.

This is adapt-then-combine: with u = -lr g, x <- W (x + s) and s <- W s + u(next) - u. Each node sends x + s and s,
which is twice the traffic of D-PSGD. It keeps c = W s - u, which is what it knows of the others' steps. The sum of all
c is zero. Unlike D², it converges on graphs that change, and for every W.

With several local steps per round, their total change replaces u. As with D², the nodes then agree on a point near the
common optimum. The algorithm led has no such bias.

Deviation: if a message is lost at only one end of a link, or a node continues with a neighbour's model, the mean of all
models would drift forever. `restart_every` resets the tracking from time to time, as in D².
"""

from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.gossip.assemble import gossip_algorithm, symmetric
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.payload import Payload

__all__ = ["GRADTRACK", "GradtrackSettings", "Tracked"]


@dataclass(frozen=True, slots=True)
class GradtrackSettings(MixingSettings):
    """The settings of gradtrack, in the table [course] of a course file."""

    name: str = "gradtrack"
    restart_every: int = bounded(0, least=0)
    """After so many rounds, the tracking starts again, for links that lose messages at one end only; 0: never."""


class Tracked(Adapt):
    """One node's side of gradient tracking. `parts`: the model, and a part `step` of the same length."""

    _remembered = ("_others",)
    _others: Tensor | None = None  # c; None: zero

    def give(self, params: Tensor, trained: Tensor) -> Tensor:
        step = trained - params
        if self._others is not None:
            step += self._others
        return self.parts.join(params=params + step, step=step)

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        parts = self.parts.split(mixed)
        self._others = parts["step"] - (trained - params)
        return parts["params"].clone()  # a view would keep both parts in memory, and cannot be sent as it is

    def shown(self, vector: Tensor) -> Tensor:
        return self.parts.split(vector)["params"]

    def restart(self) -> None:
        self._others = None


def _steps(context: SeatContext) -> Tracked:
    model = context.learner.model
    return Tracked(Payload(model, step=model.layout.numel), restart_every=context.settings.restart_every)


GRADTRACK = gossip_algorithm("gradtrack", GradtrackSettings, _steps, symmetric)
"""Follows the mean gradient of all nodes. Also works on changing graphs. https://arxiv.org/abs/1607.03218"""
