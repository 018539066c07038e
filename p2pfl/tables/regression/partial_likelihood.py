"""Cox's partial likelihood within one site, with weights, strata and late entry. Ties follow Efron's rule.

D. Y. Lin, L. J. Wei: "The robust inference for the Cox proportional hazards model", 1989.
P. M. Grambsch, T. M. Therneau: "Proportional hazards tests and diagnostics based on weighted residuals", 1994.
"""

import math
from collections.abc import Sequence

import numpy as np

from p2pfl.data.site_table import Numbers
from p2pfl.sums.protocols.exact import Total
from p2pfl.tables.regression.estimates import HazardsTest
from p2pfl.tables.regression.newton import Curvature, symmetric, upper_half
from p2pfl.tables.regression.tails import chi_squared_tail
from p2pfl.tables.variables.follow_up import FollowUp
from p2pfl.tables.variables.portable import combined, gram, portable_exp, portable_log, product, swept

__all__ = ["PartialLikelihood", "hazards_tests", "trend_sums"]

_MAX_LOG = 300.0  # of a relative risk
_COLLINEAR = 1e-11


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
        return np.asarray(np.bincount(self._at, of_events)[self._at], np.float64)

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


def trend_sums(fit: PartialLikelihood, times: Numbers) -> dict[str, Numbers]:
    """The reals that a site adds. `times`: the function of time at each event."""
    once, twice = fit.curvature(times), fit.curvature(times * times)
    return {"trend": once.gradient, "mixed": upper_half(once.information), "squared": upper_half(twice.information)}


def hazards_tests(total: Total, inverse: Numbers, columns: Sequence[str]) -> list[HazardsTest]:
    """The score tests of proportional hazards: whether products of terms with a function of time improve the model.

    One for each column, and then one for all. `columns`: that of each term. `inverse`: of the information.
    """
    score = np.array(total.reals["trend"], np.float64)
    mixed, squared = (symmetric(np.array(total.reals[name], np.float64)) for name in ("mixed", "squared"))
    variance, found = squared - product(mixed, product(inverse, mixed)), []
    for name in (*dict.fromkeys(columns), None):
        own = np.array([name in (each, None) for each in columns])
        solved, kept = swept(variance[np.ix_(own, own)], _COLLINEAR * squared.diagonal()[own])
        statistic, freedom = math.fsum(score[own] * kept * combined(solved, score[own] * kept)), int(kept.sum())
        p = chi_squared_tail(statistic, freedom) if freedom else None
        found.append(HazardsTest(name or "(all)", statistic, freedom, p))
    return found
