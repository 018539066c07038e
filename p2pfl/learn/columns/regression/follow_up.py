"""Cox's partial likelihood within one site, with weights, strata and late entry. Ties follow Efron's rule.

D. Y. Lin, L. J. Wei: "The robust inference for the Cox proportional hazards model", 1989.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from functools import cached_property

import numpy as np

from p2pfl.learn.columns.design import is_stratum
from p2pfl.learn.columns.portable import combined, gram, portable_exp, portable_log
from p2pfl.learn.columns.regression.newton import Curvature
from p2pfl.learn.columns.site_table import Counts, Numbers

__all__ = ["FollowUp", "PartialLikelihood"]

_MAX_LOG = 300.0  # of a relative risk


class FollowUp:
    """The moments at which each row is at risk, from `first` to before `end`. A moment is a stratum's time of an event.

    Sums use a segment tree: differences of running sums would lose small risks beside large ones.
    """

    def __init__(self, roles: Mapping[str, Numbers], labels: Numbers) -> None:
        strata = np.zeros(len(labels), np.int64)
        for role in filter(is_stratum, roles):
            own = np.unique(roles[role], return_inverse=True)[1]
            strata = np.unique(strata * len(labels) + own, return_inverse=True)[1]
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


class PartialLikelihood:
    """The likelihood of a site's rows at given coefficients. Each event has a risk set, without a part of its ties."""

    def __init__(self, rows: FollowUp, terms: Numbers, linear: Numbers) -> None:
        self._rows, self._terms, self._linear = rows, terms, linear
        self.overshot = bool((np.abs(linear[rows.first < rows.end]) > _MAX_LOG).any())
        self._risks = rows.weights * portable_exp(np.clip(linear, -_MAX_LOG, _MAX_LOG))
        self._at = at = rows.end[rows.events] - 1
        self._ties = rows.ties[at]
        self._gone = (np.argsort(np.argsort(at, kind="stable")) - (rows.ties.cumsum() - rows.ties)[at]) / self._ties
        self._weights = self._tied(rows.weights[rows.events]) / self._ties
        self._totals = self._at_risk(self._risks)
        self._means = np.column_stack([self._at_risk(self._risks * each) / self._totals for each in terms.T])

    def _tied(self, of_events: Numbers) -> Numbers:
        return np.bincount(self._at, of_events).astype(np.float64)[self._at]

    def _at_risk(self, of_rows: Numbers) -> Numbers:
        return np.asarray(self._rows.by_moment(of_rows)[self._at] - self._gone * self._tied(of_rows[self._rows.events]))

    def _expected(self, factors: Numbers | float) -> Numbers:
        """The weighted events that each row is expected to have, if each event counts `factors` times."""
        steps = factors * self._weights / self._totals
        hazards = self._rows.by_row(np.bincount(self._at, steps).astype(np.float64))
        hazards[self._rows.events] -= self._tied(steps * self._gone)
        return self._risks * hazards

    def curvature(self, factors: Numbers | float = 1.0) -> Curvature:
        """The curvature. In its gradient and information, each event counts `factors` times."""
        events, shared = self._rows.events, factors * self._weights
        own = self._rows.weights[events]
        deviance = 2 * math.fsum(self._weights * portable_log(self._totals) - own * self._linear[events])
        gradient = combined(self._terms[events].T, factors * own) - combined(self._means.T, shared)
        return Curvature(deviance, gradient, gram(self._terms, self._expected(factors)) - gram(self._means, shared))

    def residuals(self) -> Numbers:
        """(rows, terms) The weighted score residuals, which add up to the gradient."""
        events, found = self._rows.events, -self._terms * self._expected(1.0)[:, None]
        for column, own, means in zip(found.T, self._terms.T, self._means.T, strict=True):
            column[:] += self._expected(means)
            column[events] += self._rows.weights[events] * (own[events] - self._tied(means) / self._ties)
        return found
