"""Pools the estimates of single sites with random effects, by restricted maximum likelihood, like `rma` of metafor."""

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import Annotated

import numpy as np
from msgspec import Meta, Struct

from p2pfl.data.site_table import Numbers
from p2pfl.tables.regression.tails import NORMAL_95, chi_squared_tail, two_sided
from p2pfl.tables.variables.portable import portable_log

__all__ = ["RandomEffects", "SiteEstimate", "TermBySite", "random_effects"]


class SiteEstimate(Struct):
    """An estimate from the rows of one site, with its 95 % interval. The limits keep the sums of weights finite."""

    site: str
    estimate: Annotated[float, Meta(ge=-1e30, le=1e30)]
    error: Annotated[float, Meta(ge=1e-30, le=1e30)]
    low: float
    high: float


class RandomEffects(Struct):
    """The mean of the sites' true values, with its 95 % interval, and how much they differ."""

    estimate: float
    error: float
    low: float
    high: float
    p: float
    tau2: float
    """The variance of the true values."""
    i2: float
    """Its share of all variance, from 0 to 1."""
    q: float
    """Cochran's statistic. It and `q_p` test whether all sites have the same true value."""
    q_p: float


class TermBySite(Struct):
    """One term at each site that tells its estimates."""

    term: str
    sites: list[SiteEstimate]
    pooled: RandomEffects | None
    """None with a single site, and if any site is left out."""


class _Weighted:
    """The weighted mean of values with these variances, and the restricted likelihood with its slope by tau²."""

    def __init__(self, values: Numbers, variances: Numbers) -> None:
        self.weights = weights = 1 / variances
        self.weight = math.fsum(weights)
        self.mean = math.fsum(weights * values) / self.weight
        squares = weights * np.square(values - self.mean)
        self.q, self.trace = math.fsum(squares), 2 * math.fsum(weights[1:] * weights.cumsum()[:-1]) / self.weight
        self.rises = math.fsum(weights * squares) > self.trace

    def likelihood(self) -> float:
        return math.fsum(portable_log(np.append(self.weights, 1 / self.weight))) - self.q


def _tau2(values: Numbers, variances: Numbers) -> float:
    """The likelihood can have several peaks, so each doubling of tau² is searched for one."""
    edges, peaks = [0.0, float(variances.min()) / 4], [0.0]
    while edges[-1] < 2 * (np.square(np.ptp(values)) + variances.max()):
        edges.append(2 * edges[-1])
    for start, end in pairwise(edges):
        if _Weighted(values, variances + start).rises and not _Weighted(values, variances + end).rises:
            low, high = start, end
            while low < (middle := (low + high) / 2) < high:
                low, high = (middle, high) if _Weighted(values, variances + middle).rises else (low, middle)
            peaks.append(low)
    return max(peaks, key=lambda tau2: _Weighted(values, variances + tau2).likelihood())


def random_effects(sites: Sequence[SiteEstimate]) -> RandomEffects:
    """Pool two or more estimates."""
    values, variances = np.array([(each.estimate, each.error * each.error) for each in sites]).T
    tau2, freedom = _tau2(values, variances), len(sites) - 1
    fixed, found = _Weighted(values, variances), _Weighted(values, variances + tau2)
    mean, error, i2 = found.mean, math.sqrt(1 / found.weight), tau2 / (tau2 + freedom / fixed.trace)
    low, high, q_p = mean - NORMAL_95 * error, mean + NORMAL_95 * error, chi_squared_tail(fixed.q, freedom)
    return RandomEffects(mean, error, low, high, two_sided(mean / error), tau2, i2, fixed.q, q_p)
