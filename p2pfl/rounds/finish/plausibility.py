"""Judges whether a mean that one peer offers can be honest, by comparing it with the neighbours' own models.

Distance alone is not enough: a step along the gradient that is as long as honest models are apart ruins a model. So the
mean must also do about as well on the node's own examples as its neighbours' models do.
"""

import math
from collections.abc import Awaitable, Callable, Hashable, Iterable

import torch
from torch import Tensor

from p2pfl.system.offload import offload

__all__ = ["Plausibility"]

_REACH = 3.0  # a mean may be so many times as far away as the farthest honest neighbour
_LEAST_REACH = 0.01  # of the model's norm; this covers rounding where all neighbours have the same model
_WORSE, _SLACK = 1.5, 0.25  # its loss may exceed the worst honest one by this factor, and then by this much


class Plausibility:
    """One node's measures of its neighbours' models. It keeps two numbers for each, and no model."""

    def __init__(self, own: Tensor, byzantine: int, loss: Callable[[Tensor], Awaitable[float]]) -> None:
        """`loss` measures a model on the node's examples. It gives NaN if it cannot; then only distances count."""
        self._own = own
        self._byzantine = byzantine
        self._loss = loss
        self._own_loss: float | None = None
        self._measured: dict[Hashable, tuple[float, float]] = {}

    def knows(self, neighbor: Hashable) -> bool:
        """Whether this neighbour's model has been noted."""
        return neighbor in self._measured

    async def note(self, neighbor: Hashable, model: Tensor) -> None:
        """Measure a neighbour's own model."""
        loss = await self._loss(model)
        self._measured[neighbor] = await self._distance(model), math.inf if math.isnan(loss) else loss

    async def objection(self, mean: Tensor) -> str:
        """The reason to refuse a mean; empty if there is none."""
        least = _LEAST_REACH * await self._distance(self._own.new_zeros(()))
        reach = max(least, _REACH * self._honest((distance for distance, _ in self._measured.values()), 0.0))
        if (distance := await self._distance(mean)) > reach:
            return f"it offers a model at a distance of {distance:.3g}, and course.robust allows {reach:.3g} here"
        if self._own_loss is None:
            self._own_loss = await self._loss(self._own)
        if math.isnan(self._own_loss):
            return ""
        worst = self._honest((loss for _, loss in self._measured.values()), self._own_loss)
        most = worst + (_WORSE - 1) * abs(worst) + _SLACK
        if not await self._loss(mean) <= most:  # the numbers stay out of the sentence, as they tell of the examples
            return "it offers a model that does much worse on this node's examples than those of the neighbours"
        return ""

    def _honest(self, values: Iterable[float], least: float) -> float:
        """The largest value that liars cannot have raised."""
        return max([least, *sorted(values, reverse=True)[self._byzantine :]])

    async def _distance(self, model: Tensor) -> float:
        own = self._own
        return await offload(len(own), lambda: float(torch.linalg.vector_norm(own - model, dtype=torch.float64)))
