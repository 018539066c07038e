"""PowerGossip: neighbours exchange a low-rank approximation of the difference of their models.

T. Vogels, S. P. Karimireddy, M. Jaggi: "Practical Low-Rank Communication Compression in Decentralized Deep Learning",
NeurIPS 2020, https://arxiv.org/abs/2008.01425 (with one power iteration per round).

For each parameter that is a matrix, both ends of a link have the same basis v with r orthonormal columns. In a round, i
sends X_i v and j sends X_j v. Both then know the difference d = (X_j - X_i) v, and compute

    X_i <- X_i + w_ij d v^T,        and the next basis, from the other side, is d made orthonormal

So v turns towards the largest difference of both models from round to round. In odd rounds, the same is done with X^T.
d v^T is a projection of the difference, so the step is never too large, and there is no gamma to tune. Parameters that
are not matrices, or not larger than their factors, are sent unchanged.

It helps if traffic is expensive. With the default rank of 1, it sends a sixteenth of the bytes of D-PSGD, but needs
many more rounds on nodes with skewed digits: after 30 rounds, its accuracy is 0.35, and that of D-PSGD is 0.65. With a
rank of 4, it is 0.63 for a seventh of the bytes.

A basis is what both ends have learned from each other in the last round. If one end has missed that, for example after
a lost message, both start again with a random basis from a common seed. One number in each message tells which basis
was used.

Deviation: a difference of zero gives no basis, so a new one is drawn. The paper keeps the last one.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import RemoteProtocolError
from p2pfl.learn.compression.sparsify import Matrix, matrices, outside
from p2pfl.learn.model import Model
from p2pfl.learn.params import is_finite
from p2pfl.rounds.algorithm import RoleState, SeatContext, Traits, as_tensor, below
from p2pfl.rounds.gossip.assemble import OWN_FORMAT, gossip_algorithm, require_fixed, symmetric
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.payload import Payload
from p2pfl.wire.tensor import Tensors

__all__ = ["POWERGOSSIP", "Iterated", "PowerGossipSettings"]

_BASIS = "basis-"  # followed by a seat


@dataclass(frozen=True, slots=True)
class PowerGossipSettings(MixingSettings):
    """The settings of powergossip, in the table [course] of a course file."""

    name: str = "powergossip"
    rank: int = bounded(1, least=1)
    """The rank of the difference that is sent for each matrix in a round."""


class _Sides(Payload):
    """Messages for even and for odd rounds.

    They contain products with one side of the matrices, all other parameters, and a flag whether the basis was learned.
    """

    def __init__(self, model: Model, matrices: tuple[Matrix, ...], rank: int) -> None:
        numel = model.layout.numel
        self.others = outside(matrices, numel)
        rest = int(self.others.sum())
        sent = [rest + rank * sum(matrix.sides[side] for matrix in matrices) for side in (0, 1)]
        self.each = tuple(Payload(model, params=length, learned=1) for length in sent)
        super().__init__(model)
        self.schema, self.schemas = self.each[0].schema, (self.each[0].schema, self.each[1].schema)

    def tensors(self, vector: Tensor) -> Tensors:
        return next(parts for parts in self.each if parts.numel == len(vector)).tensors(vector)

    def vector(self, tensors: Tensors, *, finite: bool = True) -> Tensor:
        fitting = next((parts for parts in self.each if parts.schema == tensors.schema), self.each[0])
        return fitting.vector(tensors, finite=finite)


class Iterated(Adapt):
    """One node's side of PowerGossip."""

    apart = True

    def __init__(self, learner: Learner, rank: int) -> None:
        self._matrices = matrices(learner.model.layout, rank)
        self._sent = _Sides(learner.model, self._matrices, rank)
        super().__init__(self._sent)
        self._seed, self._seat, self._rank = learner.seed, learner.seat, rank
        self._weights: Mapping[int, float] = {}
        self._trained = learner.model.initial  # the trained model of this round
        self._learned: dict[int, Tensor] = {}  # by seat: the basis for the next round
        self._apart: float | None = None

    def give(self, params: Tensor, trained: Tensor) -> Tensor:
        """Return zeros of the right length, because each neighbour gets a different vector; see `to`."""
        self._trained = trained
        return torch.zeros(self._sent.each[self._round % 2].numel)

    def to(self, shared: Tensor, seat: int) -> Tensor:
        """The products X v of all matrices, all other parameters, and a flag whether v was learned."""
        bases = self._bases(seat)
        products = [self._side(m.of(self._trained)) @ v for m, v in zip(self._matrices, bases, strict=True)]
        flag = torch.tensor([float(seat in self._learned)])
        return torch.cat([*(product.reshape(-1) for product in products), self._trained[self._sent.others], flag])

    def received(self, row: Mapping[int, float], heard: Collection[int]) -> dict[int, float]:
        """Return no weights, because received vectors are not mixed directly. `take` uses the weights."""
        self._weights = row
        return {}

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        taken, learned, squares = trained.clone(), {}, []
        for seat, theirs in sorted(heard.items()):
            ours = self.to(mixed, seat)
            if theirs.shape != ours.shape or theirs[-1] != ours[-1] or not is_finite(theirs):
                continue
            low, high = (theirs, ours) if seat < self._seat else (ours, theirs)
            difference = (high - low)[:-1]  # computed the same way at both ends, so that the result is identical
            if difference[: self._products].any():
                learned[seat] = self._orthonormal(difference)
            sign = 1.0 if seat > self._seat else -1.0
            self._add(taken, difference, seat, sign * self._weights[seat])
            squares.append(float(difference.square().sum()))
        self._learned = learned
        self._apart = (sum(squares) / len(squares)) ** 0.5 if squares else None
        return taken

    def check(self, vector: Tensor) -> None:
        if vector[-1] not in (0, 1):
            raise RemoteProtocolError(f"the basis flag is {float(vector[-1]):g}; it must be 0 or 1")

    def distance(self, shared: Tensor, heard: Mapping[int, Tensor]) -> float | None:
        """The distance within the exchanged subspace. Differences outside of it are unknown."""
        return self._apart

    def restart(self) -> None:
        self._learned = {}

    def state(self) -> RoleState:
        return {f"{_BASIS}{seat}": basis for seat, basis in self._learned.items()}

    def resume(self, state: RoleState) -> None:
        self._learned = {int(seat): as_tensor(basis) for seat, basis in below(_BASIS, state).items()}
        self._round = int(state["round"])

    @property
    def _products(self) -> int:
        return self._rank * sum(matrix.sides[self._round % 2] for matrix in self._matrices)

    def _side(self, matrix: Tensor) -> Tensor:
        return matrix if self._round % 2 == 0 else matrix.T

    def _bases(self, seat: int) -> Iterator[Tensor]:
        """The bases for the link to this seat in this round, of shape (side, rank) for each matrix."""
        lengths = [self._rank * matrix.sides[1 - self._round % 2] for matrix in self._matrices]
        flat = self._learned.get(seat)
        if flat is not None:
            yield from (each.view(-1, self._rank) for each in torch.split(flat, lengths))
            return
        low, high = sorted((self._seat, seat))
        rng = torch.Generator().manual_seed(seed_of(self._seed, "power", low, high, self._round))
        for length in lengths:
            yield torch.linalg.qr(torch.randn(length // self._rank, self._rank, generator=rng)).Q

    def _orthonormal(self, difference: Tensor) -> Tensor:
        """Make the products in a difference orthonormal, as one flat vector."""
        lengths = [self._rank * matrix.sides[self._round % 2] for matrix in self._matrices]
        products = torch.split(difference[: self._products], lengths)
        return torch.cat([torch.linalg.qr(each.view(-1, self._rank)).Q.reshape(-1) for each in products])

    def _add(self, vector: Tensor, difference: Tensor, seat: int, weight: float) -> None:
        """Move `vector` along a difference, multiplied by `weight`."""
        vector[self._sent.others] += weight * difference[self._products :]
        at = 0
        for matrix, basis in zip(self._matrices, self._bases(seat), strict=True):
            end = at + self._rank * matrix.sides[self._round % 2]
            step = self._side(difference[at:end].view(-1, self._rank) @ (weight * basis).T)
            matrix.put(vector, matrix.of(vector) + step)
            at = end


def _steps(context: SeatContext) -> Iterated:
    require_fixed(context)
    return Iterated(context.learner, context.settings.rank)


POWERGOSSIP = gossip_algorithm(
    "powergossip",
    PowerGossipSettings,
    _steps,
    symmetric,
    traits=Traits(splits=False, requires=(OWN_FORMAT,)),
)
"""Sends differences as small matrices. https://arxiv.org/abs/2008.01425"""
