"""Reduces a tensor to a few bytes that are equal at two sites if their tensors differ only by rounding.

A sketch has the logarithm of the norm, and signed random projections in units of that norm. Each is cut to a cell of a
grid. On any one grid, the last bit can decide the cell. So there are several staggered grids, and the site that asks
chooses one on which its own numbers are far from the borders.
"""

import hashlib
import math
from functools import cache

import numpy as np

from p2pfl.sums.trees.layout import FLOATS, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType

__all__ = ["TensorSketch"]

_PROJECTIONS = 4  # a change of 1 % of the norm stays within the cells of all once in 100 million times
_GRIDS = _PROJECTIONS + 2  # each number is near the borders of one grid, so one grid is left
_CELL = 2**-12  # this tolerates 2e-5 of the norm, by which a computed table may differ between processors
_BLOCK = 1 << 13  # entries, whose weights stay in the cache
_HUGE = 1e30  # it stands for infinity, as in a mask, and would drown all other entries


class TensorSketch:
    """The sketch of one tensor. Integers and infinities count exactly."""

    def __init__(self, entries: Vector, dtype: DType) -> None:
        self._exact = hashlib.blake2b(digest_size=16)
        self._places = np.zeros(1 + _PROJECTIONS)  # in cells
        if dtype in FLOATS:
            self._project(entries, dtype)
        else:
            self._exact.update(entries.data)

    def _project(self, entries: Vector, dtype: DType) -> None:
        weights = _weights()
        sums = np.zeros(_PROJECTIONS)
        squares = 0.0
        for block, start in enumerate(range(0, len(entries), _BLOCK)):
            values = values_of(entries[start : start + _BLOCK], dtype).astype(np.float64)
            huge = np.flatnonzero(~(np.abs(values) < _HUGE))
            self._exact.update((start + huge).tobytes() + values[huge].tobytes())
            values[huge] = 0
            factors = 1 + weights[block % _BLOCK] / 2  # without them, the order of the blocks would not count
            sums += factors * (values @ weights[: len(values)])
            squares += values @ values
        if squares:
            norm = math.sqrt(squares)
            self._places = np.array([math.log(norm), *(sums / norm)]) / _CELL

    @property
    def grid(self) -> int:
        """The grid that this site asks for."""
        nearest = np.rint(-self._places * _GRIDS) % _GRIDS
        return min(set(range(_GRIDS)).difference(nearest.tolist()))

    def on(self, grid: int) -> bytes:
        """The sketch on one of the grids."""
        cells = np.floor(self._places + grid % _GRIDS / _GRIDS)
        return cells.astype("<i8").tobytes() + self._exact.digest()


@cache
def _weights() -> Vector:
    """Uniform numbers with the mean 0 and the variance 1. A hash gives the same ones in every release of NumPy."""
    drawn = np.frombuffer(hashlib.shake_128(b"first weights").digest(2 * _BLOCK * _PROJECTIONS), "<i2")
    weights: Vector = drawn.reshape(_BLOCK, _PROJECTIONS) * (math.sqrt(3) / 2**15)
    return weights
