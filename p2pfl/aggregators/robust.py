"""Applies a robust rule, and the preparations before it, to updates of which some may be malicious."""

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence

import torch
from torch import Tensor

from p2pfl.aggregators.combinations import bulyan_choice
from p2pfl.aggregators.coordinates import mean_around_median
from p2pfl.aggregators.preparation import adaptive_clipping, buckets, nearest_neighbor_mixing
from p2pfl.aggregators.ranked import Ranked
from p2pfl.aggregators.rules import RULES, function_of
from p2pfl.aggregators.spec import RobustSpec
from p2pfl.errors import AggregationAborted
from p2pfl.learn.memory import beside

__all__ = ["Robust", "Updates", "robust"]

_BLOCK = 1 << 20  # numbers that are processed at once: 8 MB


class Updates:
    """Vectors, float32 of shape (d,), as differences to an origin. They are processed in blocks of coordinates, so that
    no temporary tensor is as large as all of them.
    """

    def __init__(self, vectors: Sequence[Tensor], origin: Tensor) -> None:
        self._vectors = vectors
        self._origin = origin

    def products(self) -> Tensor:
        """Their inner products, (n, n), in float64."""
        found = torch.zeros(len(self), len(self), dtype=torch.float64)
        for _, block in self._blocks():
            found.addmm_(block, block.T)
        return found

    def rows(self) -> Tensor:
        """All of them at once, (n, d), in float64."""
        return torch.cat([block for _, block in self._blocks()], dim=1)

    def from_origin(self, difference: Tensor) -> Tensor:
        """The origin plus a difference, (d,)."""
        return torch.add(self._origin, difference, out=beside(self._origin))

    def made(self, reduce: Callable[[Tensor], Tensor]) -> Tensor:
        """The origin plus the result of `reduce`, which maps a block of all updates, (n, c) float64, to (c,)."""
        found = beside(self._origin)
        for at, block in self._blocks():
            found[at] = reduce(block).add_(self._origin[at])
        return found

    def _blocks(self) -> Iterator[tuple[slice, Tensor]]:
        width = max(1, _BLOCK // len(self))
        for start in range(0, len(self._origin), width):
            at = slice(start, start + width)
            yield at, torch.stack([vector[at] for vector in self._vectors]).double().sub_(self._origin[at])

    def __len__(self) -> int:
        return len(self._vectors)


def robust(updates: Updates, spec: RobustSpec, seed: int = 0) -> Tensor:
    """Combine the updates as the spec says, (d,). The caller checks that there are enough. `seed` seeds all draws."""
    f, sums, own = spec.byzantine, torch.eye(len(updates), dtype=torch.float64), spec.own
    by_rows = RULES[spec.rule].module == "coordinates" if own is None else own.by_rows
    products = sums if by_rows and not spec.before else updates.products()
    for name in spec.before:
        step = _prepared(name, products, f, seed)
        products, sums = step @ products @ step.T, step @ sums
    if own is not None and own.by_rows:
        return updates.from_origin(own(sums @ updates.rows() if spec.before else updates.rows(), f, spec.radius, seed))
    if own is not None:
        weights = own(products, f, spec.radius, seed) @ sums
        return updates.made(lambda block: weights @ block)
    if spec.rule == "bulyan":
        chosen = sums[bulyan_choice(products, f)]
        return updates.made(lambda block: mean_around_median(chosen @ block, 2 * f))
    function = function_of(spec.rule)
    if by_rows:
        return updates.made(lambda block: function(sums @ block if spec.before else block, f))
    weights = function(products, f, spec.radius) @ sums
    return updates.made(lambda block: weights @ block)


def _prepared(name: str, products: Tensor, f: int, seed: int) -> Tensor:
    match name:
        case "nearest-neighbor-mixing":
            return nearest_neighbor_mixing(products, f)
        case "bucketing":
            return buckets(len(products), seed)
        case _:
            return adaptive_clipping(products, f)


class Robust(Ranked):
    """A robust rule as a reducer. It keeps all updates until the last one is in, and gives each the same weight. Each
    rejected update counts as a malicious one that the rule no longer has to withstand.

    >>> found = Robust("abc", RobustSpec(rule="median"))
    >>> for rank, number in zip("cab", (1.0, 1e9, 2.0)): found.add(rank, torch.tensor([number]), weight=1)
    >>> found.value()
    tensor([2.])
    """

    def __init__(
        self, ranks: Iterable[Hashable], spec: RobustSpec, origin: Tensor | None = None, seed: int = 0
    ) -> None:
        """`origin`: the vector that stands for no change, from which some rules measure; None for zero."""
        super().__init__(ranks)
        self._spec = spec
        self._origin = origin
        self._seed = seed
        self._vectors: list[Tensor] = []
        self._value: Tensor | None = None

    def _take(self, vector: Tensor, weight: float) -> None:
        self._vectors.append(vector)

    def _reduced(self) -> Tensor | None:
        """Raises AggregationAborted if there are fewer updates than the rule needs."""
        if self._vectors:
            spec = self._spec.without(self.refused)
            fewest = spec.fewest()
            if len(self._vectors) < fewest:
                reason = f"{len(self._vectors)} updates came, but {spec.rule} against {spec.byzantine} needs {fewest}"
                raise AggregationAborted(reason)
            origin = torch.zeros_like(self._vectors[0]) if self._origin is None else self._origin
            self._value = robust(Updates(self._vectors, origin), spec, self._seed)
            self._vectors.clear()
        return self._value
