"""The rows of a site that are at risk at each event, with strata and late entry."""

from collections.abc import Iterator, Mapping
from functools import cached_property

import numpy as np

from p2pfl.data.site_table import Counts, Numbers
from p2pfl.tables.variables.design import is_stratum

__all__ = ["FollowUp"]


class FollowUp:
    """The moments at which each row is at risk, from `first` to before `end`. A moment is a stratum's time of an event.

    Sums use a segment tree: differences of running sums would lose small risks beside large ones.
    """

    def __init__(self, roles: Mapping[str, Numbers], labels: Numbers) -> None:
        strata = np.zeros(len(labels), np.int64)
        for role in filter(is_stratum, roles):
            own = np.unique(roles[role], return_inverse=True)[1]
            strata = np.unique(strata * len(labels) + own, return_inverse=True)[1]
        self.strata = strata
        times = np.concatenate([roles.get("entry", np.full(len(labels), -np.inf)), roles["time"]])
        keys = np.unique(times, return_inverse=True)[1].reshape(2, -1) + strata * len(times)
        self.events, self.weights = labels > 0, roles.get("weight", np.ones(len(labels)))
        moments, self.ties = np.unique(keys[1, self.events], return_counts=True)
        self.first, self.end = np.searchsorted(moments, keys, side="right")

    def _pieces(self) -> Iterator[tuple[int, Counts, Counts]]:
        rows, low, high = np.arange(len(self.end)), self.first, self.end
        for level in range(len(self.ties).bit_length()):
            rows, low, high = (each[low < high] for each in (rows, low, high))
            yield level, rows[low & 1 == 1], low[low & 1 == 1]
            yield level, rows[high & 1 == 1], high[high & 1 == 1] - 1
            low, high = (low + 1) >> 1, high >> 1

    @cached_property
    def _tree(self) -> list[tuple[Counts, Counts, Counts]]:
        """For each level and side: the node of each moment, some rows, and a node that each of these rows spans."""
        return [(np.arange(len(self.ties)) >> level, rows, nodes) for level, rows, nodes in self._pieces()]

    def by_moment(self, values: Numbers) -> Numbers:
        """For each moment, the sum of the values of the rows at risk."""
        found = np.zeros(len(self.ties))
        for above, rows, nodes in self._tree:
            found += np.bincount(nodes, values[rows], above[-1] + 1)[above]
        return found

    def by_row(self, values: Numbers) -> Numbers:
        """For each row, the sum of the values of the moments at which it is at risk."""
        found = np.zeros(len(self.end))
        for above, rows, nodes in self._tree:
            found[rows] += np.bincount(above, values)[nodes]
        return found
