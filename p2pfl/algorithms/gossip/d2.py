"""D²: decentralized SGD that reaches the common optimum, even if every node has different examples.

H. Tang, X. Lian, M. Yan, C. Zhang, J. Liu: "D²: Decentralized Training over Decentralized Data", ICML 2018,
https://arxiv.org/abs/1803.07068. It is the same as the exact diffusion of K. Yuan, B. Ying, X. Zhao, A. H. Sayed:
"Exact Diffusion for Distributed Optimization and Learning", IEEE Transactions on Signal Processing 2019,
https://arxiv.org/abs/1702.05122.

x(t+1) = W (2 x(t) - x(t-1) - lr (g(t) - g(t-1))). This needs one vector c besides the model: each node sends y =
trained + c, receives x = W y, and keeps c = x - trained, which is how far its neighbours have moved it. The sum of all
c is zero.

With several local steps per round, the result of the training replaces x - lr g. The nodes then agree on a point near
the common optimum. Its distance grows with the learning rate, the number of steps, and the differences in the curvature
of the losses. Local exact diffusion, the algorithm led, has no such bias.

Deviations: `lazy`, as in exact diffusion, mixes with (I + W) / 2, whose eigenvalues are never negative. The sum of all
c changes if a message is lost at only one end of a link, or if a node continues with a neighbour's model. The mean of
all models then drifts in every round. `restart_every` sets all c to zero from time to time.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import require
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.gossip.assemble import gossip_algorithm, require_fixed, symmetric
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.payload import Payload
from p2pfl.topology.graph import Topology
from p2pfl.topology.weights import topology_weights

__all__ = ["D2", "Corrected", "D2Settings"]

_LEAST = -1 / 3  # nodes diverge unless the smallest eigenvalue of W is above this
_ROUNDING = 1e-9


@dataclass(frozen=True, slots=True)
class D2Settings(MixingSettings):
    """The settings of d2, in the table [course] of a course file."""

    name: str = "d2"
    lazy: bool = True
    """Whether a node keeps half of its own model. This converges on every graph. Without it, nodes agree sooner on some
    graphs.
    """
    restart_every: int = bounded(0, least=0)
    """After so many rounds, the corrections start again at zero, for links that lose messages at one end only; 0:
    never.
    """


class Corrected(Adapt):
    """One node's side of D²."""

    _remembered: ClassVar[tuple[str, ...]] = ("_correction",)
    _correction: Tensor | None = None  # c; None: zero

    def __init__(self, parts: Payload, *, lazy: bool = True, restart_every: int = 0) -> None:
        super().__init__(parts, restart_every=restart_every)
        self._share = 0.5 if lazy else 1.0

    def give(self, params: Tensor, trained: Tensor) -> Tensor:
        return trained if self._correction is None else trained + self._correction

    def row(self, graph: Topology, seat: int) -> dict[int, float]:
        return {other: self._share * weight for other, weight in topology_weights(graph, seat).items()}

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        self._correction = mixed - trained
        return mixed

    def restart(self) -> None:
        self._correction = None


def _steps(context: SeatContext) -> Corrected:
    settings = context.settings
    require_fixed(context, "choose a family that does not, or gradtrack")
    if not settings.lazy:
        least = _least_eigenvalue(context.topology.union)
        require(
            least > _LEAST + _ROUNDING,
            f"course.lazy is false, and the mixing matrix of {context.topology!r} has the eigenvalue {least:.3f}, "
            "where all must be above -1/3; set it to true",
        )
    return Corrected(context.learner.parts, lazy=settings.lazy, restart_every=settings.restart_every)


@lru_cache(maxsize=4)  # cached, because all nodes of a process need the same value, and it takes n³ steps
def _least_eigenvalue(graph: Topology) -> float:
    import numpy as np  # noqa: PLC0415 - only nodes that ask for it need matrices

    from p2pfl.topology.mixing import mixing_matrix  # noqa: PLC0415 - the same

    return float(np.linalg.eigvalsh(mixing_matrix(graph))[0])


# no I12: a weight can be negative for a while
D2 = gossip_algorithm("d2", D2Settings, _steps, symmetric)
"""Corrects for different data at the nodes. https://arxiv.org/abs/1803.07068"""
