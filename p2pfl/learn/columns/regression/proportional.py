"""The score test of proportional hazards: whether the products of terms with a function of time improve the model.

P. M. Grambsch, T. M. Therneau: "Proportional hazards tests and diagnostics based on weighted residuals", 1994.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from p2pfl.learn.columns.portable import combined, product, swept
from p2pfl.learn.columns.regression.estimates import HazardsTest
from p2pfl.learn.columns.regression.newton import symmetric, upper_half
from p2pfl.learn.columns.regression.partial_likelihood import PartialLikelihood
from p2pfl.learn.columns.regression.tails import chi_squared_tail
from p2pfl.learn.columns.site_table import Numbers
from p2pfl.privacy.protocols.exact import Total

__all__ = ["hazards_tests", "trend_sums"]

_COLLINEAR = 1e-11


def trend_sums(fit: PartialLikelihood, times: Numbers) -> dict[str, Numbers]:
    """The reals that a site adds. `times`: the function of time at each event."""
    once, twice = fit.curvature(times), fit.curvature(times * times)
    return {"trend": once.gradient, "mixed": upper_half(once.information), "squared": upper_half(twice.information)}


def hazards_tests(total: Total, inverse: Numbers, columns: Sequence[str]) -> list[HazardsTest]:
    """The test of each column, and then of all. `columns`: that of each term. `inverse`: of the information."""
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
