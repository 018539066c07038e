"""Reads the large tensors of a flat tree as one vector of float32, without making that vector."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import NamedTuple

import numpy as np

from p2pfl.sums.encoding import Floats, WeightedVector
from p2pfl.sums.trees.layout import values_of
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType

__all__ = ["LargeTensor", "LargeTensors"]


class LargeTensor(NamedTuple):
    """The stored entries of a leaf, and those of the base that is subtracted."""

    dtype: DType
    entries: Vector
    before: Vector | None


@dataclass(frozen=True, slots=True, kw_only=True)
class LargeTensors(WeightedVector):
    """A member's large tensors, less those of the base. `vector` gives only their size and type, and has no memory."""

    tensors: Sequence[LargeTensor]
    starts: Sequence[int]

    @classmethod
    def of(cls, tensors: Sequence[LargeTensor], weight: float) -> LargeTensors:
        *starts, size = 0, *accumulate(len(tensor.entries) for tensor in tensors)
        return cls(np.broadcast_to(np.float32(np.nan), size), weight, tensors=tensors, starts=starts)

    def entries(self, places: slice, space: Floats) -> Floats:
        """The places must lie within one tensor, as the pieces of an encoding do."""
        number = bisect_right(self.starts, places.start) - 1
        dtype, entries, before = self.tensors[number]
        part = slice(places.start - self.starts[number], places.stop - self.starts[number])
        values = values_of(entries[part], dtype)
        if before is None:
            return values.astype(np.float32, copy=False)
        difference = space[: len(values)]
        np.subtract(values, values_of(before[part], dtype), out=difference, dtype=np.float32)
        return difference
