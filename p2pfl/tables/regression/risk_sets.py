"""Cox's partial likelihood, with Efron's rule for ties, in two parts: sums by interval, and sums over rows.

D. R. Cox: "Regression models and life-tables", 1972. B. Efron: "The efficiency of Cox's likelihood function for
censored data", 1977.
"""

import math
from dataclasses import dataclass

import numpy as np
from msgspec import Struct

from p2pfl.data.site_table import Counts, Numbers
from p2pfl.tables.regression.newton import Curvature, symmetric, upper_half
from p2pfl.tables.variables.portable import gram, portable_exp, portable_log

__all__ = ["Hazards", "RiskRows", "RiskSets", "own_curvature"]

_MAX_LOG = 40.0  # of a relative risk
_UNIT = 2.0**40  # risks are so many times larger in sums, where the smallest then keep their digits


class Hazards(Struct, frozen=True, omit_defaults=True):
    """For each interval, the baseline hazard up to its end, and the part that its own events are spared."""

    cumulative: list[float]
    spared: list[float]
    means: list[float] = []
    """For robust errors, (3, intervals, terms) in one line: both again, with each rise times the mean of the terms of
    those at risk; and the average of that mean over the interval's events."""


@dataclass(frozen=True, slots=True, eq=False)
class RiskRows:
    """The rows of a site at given coefficients."""

    terms: Numbers
    linear: Numbers
    events: Numbers
    places: Counts
    """The last interval in which each is at risk; -1: in none."""
    weights: Numbers | float = 1.0

    @property
    def overshot(self) -> bool:
        """Whether a risk is beyond what the sums hold."""
        return bool((self.linear > _MAX_LOG).any() or (self.linear * self.events < -_MAX_LOG).any())

    def _risks(self) -> Numbers:
        return portable_exp(np.clip(self.linear, -_MAX_LOG, _MAX_LOG)) * _UNIT * (self.places >= 0) * self.weights

    def sums(self, size: int) -> Numbers:
        """(size, 2, 1 + terms) The sums of risks, and of risks times terms, for the censored rows and the events."""
        risks, keys = self._risks(), 2 * np.maximum(self.places, 0) + (self.events > 0)
        columns = [np.bincount(keys, risks * column, 2 * size) for column in (1.0, *self.terms.T)]
        return np.stack(columns, 1, dtype=np.float64).reshape(size, 2, -1)

    def event_weights(self, size: int) -> Numbers:
        """(size,) The sum of the weights of the events in each interval."""
        return np.bincount(np.maximum(self.places, 0), self.weights * self.events, size).astype(np.float64)

    def _expected(self, hazards: Hazards) -> Numbers:
        cumulative, spared = (np.array(each)[self.places] for each in (hazards.cumulative, hazards.spared))
        return np.asarray(self._risks() * (cumulative - self.events * spared))

    def curvature(self, hazards: Hazards) -> Curvature:
        """The share of these rows. `RiskSets.completed` adds the rest to the total."""
        observed = self.weights * self.events
        expected = self._expected(hazards)
        gradient = (self.terms * (observed - expected)[:, None]).sum(0)
        return Curvature(-2 * math.fsum(self.linear * observed), gradient, gram(self.terms, expected))

    def residuals(self, hazards: Hazards) -> Numbers:
        """(rows, terms) The weighted score residuals. Those of all sites add up to the gradient."""
        cumulative, spared, tied = np.reshape(hazards.means, (3, len(hazards.spared), -1))[:, self.places]
        observed = (self.weights * self.events)[:, None] * (self.terms - tied)
        centres = self._risks()[:, None] * (cumulative - self.events[:, None] * spared)
        return np.asarray(observed - self._expected(hazards)[:, None] * self.terms + centres)


class RiskSets(Struct, frozen=True):
    """All that follows from the total of `RiskRows.sums`."""

    hazards: Hazards
    deviance: float
    outer: list[float]
    """The upper half of the sum, over all events, of the outer product of the mean of those at risk."""

    @classmethod
    def of(cls, sums: Numbers, events: Counts, weights: Numbers | None = None, *, means: bool = False) -> RiskSets:
        """`events`: their number in each interval. `weights`: the total of `RiskRows.event_weights`, if rows have any.

        `means`: whether the hazards get theirs.
        """
        at_risk = np.cumsum((sums[:, 0] + sums[:, 1])[::-1], 0)[::-1]
        places = np.repeat(np.arange(len(events)), events)
        gone = (np.arange(len(places)) - (np.cumsum(events) - events)[places]) / events[places]
        left = at_risk[places] - gone[:, None] * sums[places, 1]
        risks = left[:, 0]
        shared = np.ones(len(places)) if weights is None else (weights / events)[places]  # tied events weigh the same
        rises = shared / risks, shared * gone / risks
        steps, spared = (np.bincount(places, each, len(events)) for each in rises)
        centres = left[:, 1:] / risks[:, None]
        outer = upper_half(gram(centres, shared))
        deviance = 2 * math.fsum(shared * portable_log(risks / _UNIT))
        told: list[float] = []
        if means:
            firsts = np.cumsum(events) - events
            parts = [np.add.reduceat(centres * each[:, None], firsts) for each in (*rises, 1 / events[places])]
            told = np.ravel([np.cumsum(parts[0], 0), *parts[1:]]).tolist()
        return cls(Hazards(np.cumsum(steps).tolist(), spared.tolist(), told), deviance, outer.tolist())

    def completed(self, rows: Curvature) -> Curvature:
        """The curvature of the partial likelihood, from the total of `RiskRows.curvature`."""
        information = rows.information - symmetric(np.array(self.outer))
        return Curvature(rows.deviance + self.deviance, rows.gradient, information)


def own_curvature(terms: Numbers, linear: Numbers, times: Numbers, events: Numbers) -> tuple[Curvature, bool]:
    """The curvature of one stratum with its exact times, and whether the coefficients have overshot."""
    moments, counts = np.unique(times[events > 0], return_counts=True)
    if not len(moments):
        return Curvature(0.0, np.zeros(terms.shape[1]), np.zeros((terms.shape[1],) * 2)), False
    rows = RiskRows(terms, linear - np.median(linear), events, np.searchsorted(moments, times, side="right") - 1)
    sets = RiskSets.of(rows.sums(len(moments)), counts)
    return sets.completed(rows.curvature(sets.hazards)), rows.overshot
