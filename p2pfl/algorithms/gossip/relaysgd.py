"""RelaySGD: nodes of a tree relay models instead of mixing them, so that every model has the same weight everywhere.

T. Vogels, L. He, A. Koloskova, S. P. Karimireddy, T. Lin, S. U. Stich, M. Jaggi: "RelaySum for Decentralized Deep
Learning on Heterogeneous Data", NeurIPS 2021, https://arxiv.org/abs/2110.04175 (RelaySGD/Model).

In each round, a node sends to each neighbour j the sum of its own trained model and of what its other neighbours sent
in the last round, with the number of models in this sum. Then it adds all sums received in this round and its own
model, and divides by their number. So the model of a node d hops away counts as much as its own, d - 1 rounds late,
whatever the examples are.

Because models count late, training is slower than with a server by the factor 1 + the mean delay: 1.7 on a star of 9, 3
on a chain of 9, and 21 on a chain of 64. On the default tree, `shallow-tree`, it is at most 4, as two nodes are at most
4 hops apart. Its nodes multiply `train.lr` by this factor if the course leaves it out. With another tree, your own
learning rate or a script, the rate is unchanged, as in the paper: choose a larger one than for D-PSGD.

Deviation: the paper always divides by n, and uses the first model for missing ones. Here, as in its code for links that
lose messages, the sum is divided by the number of models in it. A model that does not arrive in a round is left out of
the relayed sums and of the average.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache

import torch
from torch import Tensor

from p2pfl.errors import RemoteProtocolError
from p2pfl.learn.params import is_finite
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.train import FitResult
from p2pfl.rounds.algorithm import RoleState, SeatContext, Traits, as_tensor, below
from p2pfl.rounds.gossip.assemble import gossip_algorithm, require_fixed
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import Requirement, only
from p2pfl.topology.graph import Topology

__all__ = ["RELAYSGD", "Relayed", "RelaysgdSettings", "slowness"]

_FROM = "from-"  # followed by a seat
_FAMILY = "shallow-tree"


@dataclass(frozen=True, slots=True)
class RelaysgdSettings(MixingSettings):
    """The settings of relaysgd, in the table [course] of a course file."""

    name: str = "relaysgd"


class Relayed(Adapt):
    """One node's side of RelaySGD. `parts`: a sum of models, and the part `count`, which is their number."""

    apart = True
    averages = False

    def __init__(
        self, parts: Payload, n: int, neighbors: Collection[int] | None = None, lr_factor: float = 1.0
    ) -> None:
        """`n`: the number of seats in the tree. `neighbors`: those of this node; None: all senders."""
        super().__init__(parts)
        self._most = n - 1
        self._neighbors = neighbors
        self._factor = lr_factor
        self._heard: dict[int, Tensor] = {}  # by seat: the vectors received in the last round

    async def fit(self, learner: Learner, params: Tensor, round: int) -> FitResult:
        if self._factor == 1:
            return await learner.fit(params, round)
        return await learner.fit(params, round, train=replace(learner.train, lr=self._factor * learner.train.lr))

    def give(self, params: Tensor, trained: Tensor) -> Tensor:
        return self.parts.join(params=trained, count=torch.ones(1))

    def to(self, shared: Tensor, seat: int) -> Tensor:
        return sum((vector for other, vector in sorted(self._heard.items()) if other != seat), start=shared)

    def row(self, graph: Topology, seat: int) -> dict[int, float]:
        return dict.fromkeys(graph.neighbors(seat), 1.0)

    def own(self, row: Mapping[int, float]) -> float:
        return 1.0

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        self._heard = {seat: vector for seat, vector in heard.items() if is_finite(vector)}
        return self.shown(mixed)

    def check(self, vector: Tensor) -> None:
        count = float(vector[-1])
        if not (count.is_integer() and 1 <= count <= self._most):
            raise RemoteProtocolError(f"received a sum of {count:g} models; it must have 1 to {self._most}")

    def shown(self, vector: Tensor) -> Tensor:
        parts = self.parts.split(vector)
        return parts["params"] / parts["count"]

    def restart(self) -> None:
        self._heard = {}

    def state(self) -> RoleState:
        return {f"{_FROM}{seat}": vector for seat, vector in self._heard.items()}

    def resume(self, state: RoleState) -> None:
        self._heard = {int(seat): as_tensor(vector) for seat, vector in below(_FROM, state).items()}
        if self._neighbors is not None and set(self._heard) != set(self._neighbors):
            # the state is from another tree, for example an earlier default; its sums would count models twice
            self.restart()


def _steps(context: SeatContext) -> Relayed:
    require_fixed(context, "choose one tree")
    tree = context.topology.union
    has_own_rate = context.learner.is_script or context.learner.train.lr != TrainSpec().lr
    factor = 1.0 if has_own_rate or tree.family != _FAMILY else slowness(tree)
    return Relayed(Payload(context.learner.model, count=1), tree.n, tree.neighbors(context.seat), factor)


@lru_cache(maxsize=4)  # all nodes of a process need the same value
def slowness(tree: Topology) -> float:
    """The factor by which training is slower than with a server: 1 + the mean delay over all pairs of seats.

    The delay is one round less than the number of hops. Each edge is used by all pairs with one seat on each of its
    sides.
    """
    sizes, hops = [1] * tree.n, 0  # of the subtrees
    for seat in reversed(tree.distances(0)):
        if (parent := tree.parent(seat)) is not None:
            sizes[parent] += sizes[seat]
            hops += 2 * sizes[seat] * (tree.n - sizes[seat])
    return (hops + tree.n) / tree.n**2


def _needs(topology: Topology) -> str | None:
    return None if topology.is_tree else "the graph must be a tree, such as a chain, a star or a hierarchy"


_ALIKE = Requirement({}, {"course.weights": only("auto", "equal")}, "its sums count each model once")
_TRAITS = Traits(splits=False, requires=(_ALIKE,))
RELAYSGD = gossip_algorithm("relaysgd", RelaysgdSettings, _steps, _needs, _FAMILY, traits=_TRAITS)
"""Passes models on along a tree, so each node's data count alike. https://arxiv.org/abs/2110.04175"""
