"""Stages that send fewer numbers: some of the coordinates, or low-rank factors."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from p2pfl.learn.compression.pipeline import Payload, Stage, StageResult, TransformState, pack, packed_bytes
from p2pfl.learn.params import Entry, Layout
from p2pfl.wire.tensor import Schema, TensorSpec

__all__ = ["Matrix", "Places", "low_rank", "matrices", "outside", "random_k", "top_k"]


@dataclass(frozen=True, slots=True)
class Places:
    """Encodes `count` of `numel` places in ascending order: as a bitmap, or in Elias-Fano code if that is shorter.

    P. Elias: "Efficient Storage and Retrieval by Content and Address of Static Files", Journal of the ACM, 1974,
    https://doi.org/10.1145/321812.321820. Its length is within half a bit for each place of the shortest average
    length, as that of Golomb's code is. But it does not depend on the places, so peers can agree on it.
    """

    numel: int
    count: int

    @property
    def spec(self) -> TensorSpec:
        coded = packed_bytes(self.count * self._low, 1) + packed_bytes(self._steps, 1)
        marks = TensorSpec("marks", "u8", (packed_bytes(self.numel, 1),))
        return min(TensorSpec("places", "u8", (coded,)), marks, key=lambda spec: spec.nbytes)

    @property
    def _low(self) -> int:
        """The number of low bits of each place that are written as they are."""
        return (self.numel // self.count).bit_length() - 1

    @property
    def _steps(self) -> int:
        """Bits for the high parts of all places: a one for each place, a zero for each increment of the part."""
        return self.count + (self.numel - 1 >> self._low)

    def encode(self, places: Tensor) -> Tensor:
        """Bytes (spec.nbytes,) for places (count,), int64, in strictly ascending order."""
        if self.spec.name == "marks":
            return pack(_ones(places, self.numel), 1)
        low = places.unsqueeze(1) >> torch.arange(self._low) & 1
        steps = _ones((places >> self._low) + torch.arange(self.count), self._steps)
        return torch.cat((pack(low.reshape(-1).to(torch.uint8), 1), pack(steps, 1)))

    def decode(self, sent: Tensor) -> Tensor:
        """The places (count,), int64. Raises ValueError unless they are `count` valid places in ascending order."""
        places = _where(sent, self.numel) if self.spec.name == "marks" else self._decoded(sent)
        in_order = len(places) == self.count and bool((places[1:] > places[:-1]).all())
        if not in_order or places[0] < 0 or places[-1] >= self.numel:
            raise ValueError(f"the places received are not {self.count} of {self.numel} in ascending order")
        return places

    def _decoded(self, sent: Tensor) -> Tensor:
        split = packed_bytes(self.count * self._low, 1)
        steps = _where(sent[split:], self._steps)
        if len(steps) != self.count:
            return steps  # too many or too few: `decode` rejects them
        low = np.unpackbits(sent[:split].numpy(), count=self.count * self._low, bitorder="little")
        places = steps.numpy() - np.arange(self.count)
        for bit in reversed(range(self._low)):
            places <<= 1
            places |= low[bit :: self._low]
        return torch.from_numpy(places)


def _ones(places: Tensor, length: int) -> Tensor:
    return torch.zeros(length, dtype=torch.uint8).index_fill_(0, places, 1)


def _where(packed: Tensor, length: int) -> Tensor:
    return torch.from_numpy(np.flatnonzero(np.unpackbits(packed.numpy(), count=length, bitorder="little").view(bool)))


@dataclass(frozen=True, slots=True)
class _TopK:
    """The numbers with the largest magnitudes, and their places. All others become zero."""

    places: Places

    @property
    def schema(self) -> Schema:
        return (self.places.spec,)

    @property
    def rest(self) -> int:
        return self.places.count

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> StageResult:
        places = torch.from_numpy(np.sort(torch.topk(vector.abs(), self.rest, sorted=False).indices.numpy()))
        return StageResult((self.places.encode(places),), vector[places], {})

    def decode(self, aside: Payload, rest: Tensor) -> Tensor:
        return torch.zeros(self.places.numel).index_put_((self.places.decode(aside[0]),), rest)


@dataclass(frozen=True, slots=True)
class _RandomK:
    """Numbers drawn at random. Only the seed is sent, and the places follow from it."""

    numel: int
    rest: int
    unbiased: bool = True

    @property
    def schema(self) -> Schema:
        return (TensorSpec("seed", "i64", (1,)),)

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> StageResult:
        seed = torch.randint(1 << 62, (1,), generator=rng)
        return StageResult((seed,), vector[self._places(seed)], {})

    def decode(self, aside: Payload, rest: Tensor) -> Tensor:
        if aside[0] < 0:
            raise ValueError("the seed received is negative")
        scale = self.numel / self.rest if self.unbiased else 1.0
        return torch.zeros(self.numel).index_put_((self._places(aside[0]),), rest * scale)

    def _places(self, seed: Tensor) -> Tensor:
        """Draws the places from raw bits: numpy keeps these the same in all its versions, but not its permutations."""
        drawn = np.random.PCG64(int(seed)).random_raw(self.numel)
        return torch.from_numpy(np.sort(np.argpartition(drawn, self.rest - 1)[: self.rest]))


class Matrix(Entry):
    """A parameter as a matrix within the flat vector: the first dimension by all others together."""

    @property
    def sides(self) -> tuple[int, int]:
        return self.shape[0], math.prod(self.shape[1:])

    def of(self, vector: Tensor) -> Tensor:
        """The matrix, of shape `sides`; a view of `vector` if the memory order allows it."""
        return self._view(vector).reshape(self.sides)

    def put(self, vector: Tensor, matrix: Tensor) -> None:
        self._view(vector).copy_(matrix.reshape(self.shape))

    def _view(self, vector: Tensor) -> Tensor:
        return vector.as_strided(self.shape, self.stride, vector.storage_offset() + self.offset)


@dataclass(frozen=True, slots=True)
class _LowRank:
    """Each matrix as the product of two low-rank factors, by one step of power iteration from the previous factors.

    Vectors, and matrices that would not get smaller, stay as they are. Nothing is sent aside, so a later stage can
    quantize all of it.

    T. Vogels, S. P. Karimireddy, M. Jaggi: "PowerSGD: Practical Low-Rank Gradient Compression for Distributed
    Optimization", NeurIPS 2019, https://arxiv.org/abs/1905.13727. Each client has its own factors. The paper averages
    the left factor before it is orthonormalised, which needs a second exchange in each round.
    """

    numel: int
    rank: int
    matrices: tuple[Matrix, ...]

    schema: Schema = ()

    @property
    def rest(self) -> int:
        return self.numel + sum(self.rank * sum(m.sides) - m.numel for m in self.matrices)

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> StageResult:
        factors, after = [], {}
        for at, place in enumerate(self.matrices):
            matrix, name = place.of(vector), f"right{at}"
            right = state[name] if name in state else torch.randn(place.sides[1], self.rank, generator=rng)
            left = torch.linalg.qr(matrix @ right).Q
            right = matrix.T @ left
            factors += [left.reshape(-1), right.reshape(-1)]
            after[name] = right
        return StageResult((), torch.cat([*factors, vector[outside(self.matrices, self.numel)]]), after)

    def decode(self, aside: Payload, rest: Tensor) -> Tensor:
        vector, at = torch.zeros(self.numel), 0
        for place in self.matrices:
            rows, columns = place.sides
            middle = at + rows * self.rank
            end = middle + columns * self.rank
            place.put(vector, rest[at:middle].view(rows, self.rank) @ rest[middle:end].view(columns, self.rank).T)
            at = end
        vector[outside(self.matrices, self.numel)] = rest[at:]
        return vector


def top_k(fraction: float) -> Callable[[int], Stage]:
    """Send the given share of the numbers, those with the largest magnitudes; at least one. See _TopK."""
    return lambda numel: _TopK(Places(numel, _share(fraction, numel)))


def random_k(fraction: float, *, unbiased: bool = True) -> Callable[[int], Stage]:
    """Send a share of the numbers, drawn for each vector. `unbiased` makes the mean right, by scaling. See _RandomK."""
    return lambda numel: _RandomK(numel, _share(fraction, numel), unbiased)


def low_rank(rank: int, layout: Layout) -> Callable[[int], Stage]:
    """Low-rank factors, for vectors with this layout, with or without the buffers. See _LowRank."""

    return lambda numel: _LowRank(numel, rank, matrices(layout, rank))


def matrices(layout: Layout, rank: int) -> tuple[Matrix, ...]:
    """The parameters that are larger than their two factors of this rank."""

    found = (Matrix(e.name, e.shape, e.stride, e.offset) for e in layout.entries[: layout.trainable] if e.shape[1:])
    return tuple(each for each in found if rank <= min(each.sides) and rank * sum(each.sides) < each.numel)


def outside(matrices: Sequence[Matrix], numel: int) -> Tensor:
    """A mask of the numbers of a vector that belong to no matrix."""
    others = torch.ones(numel, dtype=torch.bool)
    for place in matrices:
        others[place.offset : place.offset + place.numel] = False
    return others


def _share(fraction: float, numel: int) -> int:
    return min(numel, max(1, round(fraction * numel)))
