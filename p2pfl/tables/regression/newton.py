"""Newton's method on totals: each step needs the deviance, the gradient and the information matrix of all rows."""

import math
from dataclasses import dataclass
from typing import Literal, Self

import numpy as np
from msgspec import Struct

from p2pfl.data.site_table import Numbers
from p2pfl.sums.protocols.exact import Total
from p2pfl.tables.variables.portable import combined, swept

__all__ = ["Curvature", "Newton", "aliases", "symmetric", "upper_half"]

_SETTLED = 1e-9  # the largest step, in standardised units, at which the estimates count as final
_MAX_STEPS = 60
_COLLINEAR, _SINGULAR = 1e-11, 1e-14  # pivots, as shares of their column's information
_FLAT = 1e-6  # a gain in deviance below which steps shrink quadratically, if there is an optimum
_MOVING = 1e-4  # a step above this is no rounding error


def upper_half(matrix: Numbers) -> Numbers:
    """The entries of a symmetric matrix that are sent."""
    return matrix[np.triu_indices(len(matrix))]


def symmetric(half: Numbers) -> Numbers:
    """The matrix with this `upper_half`."""
    upper = np.zeros((size := math.isqrt(2 * len(half)), size))
    upper[np.triu_indices(size)] = half
    return upper + np.triu(upper, 1).T


@dataclass(frozen=True, slots=True, eq=False)
class Curvature:
    """The deviance of some rows at given coefficients, with the gradient and the information of their likelihood."""

    deviance: float
    gradient: Numbers
    information: Numbers

    def reals(self) -> dict[str, Numbers]:
        """The vectors of a summand."""
        half = upper_half(self.information)
        return {"deviance": np.array([self.deviance]), "gradient": self.gradient, "information": half}

    @classmethod
    def of(cls, total: Total) -> Self:
        """Read the total of `reals`."""
        gradient, half = (np.array(total.reals[name], np.float64) for name in ("gradient", "information"))
        return cls(float(total.reals["deviance"][0]), gradient, symmetric(half))

    def only(self, places: list[int]) -> Curvature:
        """The same for a model in which all other coefficients stay 0."""
        return Curvature(self.deviance, self.gradient[places], self.information[np.ix_(places, places)])


def aliases(information: Numbers, size: float) -> dict[int, list[int]]:
    """Each term that is a linear combination of earlier ones, with these. `size`: the information of a usual term."""
    found, kept = swept(information, _COLLINEAR * np.maximum(information.diagonal(), size))
    return {
        place: np.flatnonzero(kept[:place] & (np.abs(found[:place, place]) > _MOVING)).tolist()
        for place in np.flatnonzero(~kept).tolist()
    }


class Newton(Struct, kw_only=True):
    """The search for the coefficients with the least sum of the deviance and of `penalties` times their squares."""

    trial: list[float]
    """The coefficients at which the sites compute next. In the end, the estimates."""
    penalties: list[float]
    unit: float = 1.0
    """The mean weight of a row."""
    step: list[float] = []
    """The way to `trial` from the best coefficients so far."""
    best: float = math.inf
    gain: float = math.inf
    """The fall of the deviance that the last whole step promised, in `unit`s."""
    steps: int = 0
    inverse: list[list[float]] = []
    """The inverse of the information, in the end."""

    def advance(self, found: Curvature) -> Literal["going", "settled", "unbounded"]:
        """Take the totals at `trial`. `unbounded`: the likelihood rises for ever along `step`."""
        at, penalties = np.array(self.trial), np.array(self.penalties)
        objective = found.deviance + math.fsum(penalties * at * at)
        self.steps += 1
        if self.steps > _MAX_STEPS:
            return "unbounded"
        if objective == math.inf or (objective > self.best and self.gain > _MOVING):
            half = np.array(self.step) / 2
            self.trial, self.step = (at - half).tolist(), half.tolist()
            return "going"
        information, gradient = found.information + np.diag(penalties), found.gradient - penalties * at
        inverse, kept = swept(information, _SINGULAR * np.abs(information.diagonal()))
        if not kept.all():
            return "unbounded"
        step = combined(inverse, gradient)
        gain, size = math.fsum(step * gradient) / self.unit, float(np.abs(step).max())
        stalled = self.gain / 10 < gain < _FLAT
        self.trial, self.step, self.best, self.gain = (at + step).tolist(), step.tolist(), objective, gain
        if stalled and size > _MOVING:
            return "unbounded"
        if size < _SETTLED or (stalled and gain < _FLAT * _FLAT):
            self.inverse = inverse.tolist()
            return "settled"
        return "going"
