"""A reducer that keeps the updates apart, for servers that look at each one."""

import math
from collections.abc import Hashable, Iterable
from typing import NamedTuple

from torch import Tensor

from p2pfl.aggregators.ranked import Ranked

__all__ = ["SingleUpdate", "SingleUpdates"]


class SingleUpdate(NamedTuple):
    """The update of one client, and its weight by `course.weights`."""

    vector: Tensor
    weight: float


class SingleUpdates(Ranked):
    """Keeps the update of each seat. Their lengths may differ, and `value` is always None."""

    def __init__(self, seats: Iterable[int]) -> None:
        self._seats = sorted(seats)
        super().__init__(self._seats)
        self._kept: dict[Hashable, SingleUpdate] = {}

    @property
    def by_seat(self) -> dict[int, SingleUpdate]:
        """The updates so far, in the order of the seats."""
        return {seat: self._kept[seat] for seat in self._seats if seat in self._kept}

    def place(self, rank: Hashable, vector: Tensor, weight: float) -> None:
        if not 0 < weight < math.inf:
            raise ValueError(f"the weight of {rank!r} is {weight}; it must be finite and above 0")
        self.skip(rank)
        self._kept[rank] = SingleUpdate(vector, float(weight))
        self.count += 1

    def _take(self, vector: Tensor, weight: float) -> None:
        """Nothing is added up."""

    def _reduced(self) -> None:
        return None
