"""A model's flat vector as numpy arrays, for nodes without torch: this module imports numpy only."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from p2pfl.errors import ConfigError

__all__ = ["ArrayLayout", "Floats", "Laid"]

_VECTOR = "params"  # the name of a whole vector

Floats = npt.NDArray[np.float32]
Laid = tuple[tuple[str, tuple[int, ...], tuple[int, ...]], ...]
"""Name, shape and strides (in elements) of the arrays that follow each other in a vector, as in Layout.schema."""


@dataclass(frozen=True)
class ArrayLayout:
    """The layout of named arrays in one flat float32 vector."""

    entries: Laid

    def __post_init__(self) -> None:
        """Raises ConfigError for strides that leave gaps: a peer's layout must not reach beyond the vector."""
        for name, shape, stride in self.entries:
            if len(stride) != len(shape) or min(shape, default=1) < 0 or not _is_dense(shape, stride):
                raise ConfigError(
                    f"layout: {name!r} of shape {shape} has strides {stride}, which leave gaps; give dense ones"
                )

    @classmethod
    def of(cls, shapes: Mapping[str, tuple[int, ...]]) -> Self:
        """The layout of row-major arrays in this order. Torch modules use it, except for weights with four dimensions.

        >>> ArrayLayout.of({"weight": (3, 2), "bias": (3,)}).numel
        9
        """
        return cls(tuple((name, shape, _strides(shape, range(len(shape)))) for name, shape in shapes.items()))

    @cached_property
    def numel(self) -> int:
        """Number of elements in the vector."""
        return sum(math.prod(shape) for _, shape, _ in self.entries)

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The arrays' shapes, by name."""
        return {name: shape for name, shape, _ in self.entries}

    def views(self, flat: Floats) -> dict[str, Floats]:
        """The arrays by name, as views: writing to one writes to `flat`, of shape (numel,)."""
        return {name: flat[place].reshape(sizes).transpose(axes) for name, place, sizes, axes in self._pieces}

    @cached_property
    def _pieces(self) -> list[tuple[str, slice, list[int], list[int]]]:
        """Each array's name, its place, its shape in the order of memory, and the axes that restore its own order."""
        found, at = [], 0
        for name, shape, stride in self.entries:
            order, size = _order(stride), math.prod(shape)
            found.append((name, slice(at, at + size), [shape[axis] for axis in order], np.argsort(order).tolist()))
            at += size
        return found

    def write(self, flat: Floats, trained: Any) -> None:
        """Copy the result of a training function into `flat`: arrays by name, or one vector. Raises ConfigError."""
        given: Mapping[str, Any] = trained if isinstance(trained, Mapping) else {_VECTOR: trained}
        wanted = self.views(flat) if isinstance(trained, Mapping) else {_VECTOR: flat}
        if given.keys() != wanted.keys():
            raise ConfigError(f"the training function returns {', '.join(given)}; it must return {', '.join(wanted)}")
        for name, place in wanted.items():
            if np.shape(given[name]) != place.shape:
                raise ConfigError(
                    f"the training function returns {name!r} of shape {np.shape(given[name])}; it must be {place.shape}"
                )
            place[...] = given[name]


def _order(stride: tuple[int, ...]) -> list[int]:
    """The axes in the order in which they lie in memory, the slowest first."""
    return sorted(range(len(stride)), key=lambda axis: -stride[axis])


def _is_dense(shape: tuple[int, ...], stride: tuple[int, ...]) -> bool:
    dense = _strides(shape, _order(stride))
    return all(size <= 1 or found == wanted for size, found, wanted in zip(shape, stride, dense, strict=True))


def _strides(shape: tuple[int, ...], order: list[int] | range) -> tuple[int, ...]:
    """Strides of an array whose axes lie in memory in this order, the slowest first."""
    strides, step = [0] * len(shape), 1
    for axis in reversed(order):
        strides[axis] = step
        step *= shape[axis]
    return tuple(strides)
