"""Differential privacy for exact sums: a bound on what one person adds, and each site's share of integer noise.

A method gives terms for each row. They are clipped to length 1, and weighted by one over the rows of their person. So a
person moves a sum by at most 1, whatever the method or the question is. A site rounds its sum at random, and adds
Skellam noise, as in distributed.py. With the same random numbers, one person changes each rounded entry by less than 1
beyond their own terms, so rounding adds the root of the number of entries to the bound. There is no I/O here.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError, CourseError, require
from p2pfl.privacy import discrete, integer_noise
from p2pfl.privacy.gaussian import smallest
from p2pfl.privacy.noise import Source, uniform
from p2pfl.privacy.spec import PrivacySpec
from p2pfl.privacy.spent import Spent

__all__ = ["CellTerms", "NoisyTotal", "ProductTerms", "RowTerms", "SumNoise", "bounded_sums"]

Floats = NDArray[np.float64]
Integers = NDArray[np.int64]

_VARIANCE = integer_noise.MAX_TABLED  # of the honest sites' noise together. The more it is, the less rounding costs.
_MAX_ENTRIES = 1 << 22
_LARGEST = 1e50  # of a term before clipping, so that its fourth power is finite
_LEAST_EPSILON = 0.05  # the accountant's orders do not reach much lower


@dataclass(frozen=True, slots=True, eq=False)
class CellTerms:
    """Each row adds its values to one of `cells` cells. A row whose place is none of them adds nothing."""

    cells: int
    places: Integers
    values: Floats
    """(rows, width); their total has the shape (cells, width)."""

    @property
    def entries(self) -> int:
        """The length of the total."""
        return self.cells * int(self.values.shape[1])

    def squares(self, values: Floats) -> Floats:
        """(rows,) the squared length of what each row adds."""
        return np.asarray(np.square(values).sum(1))

    def total(self, values: Floats, weights: Floats) -> Floats:
        """The weighted sum over the rows."""
        rows = (self.places >= 0) & (self.places < self.cells)
        sums = [np.bincount(self.places[rows], each[rows] * weights[rows], self.cells) for each in values.T]
        return np.array(sums, np.float64).T.ravel()


@dataclass(frozen=True, slots=True, eq=False)
class ProductTerms:
    """Each row adds the products of all pairs of its values; see `NoisyTotal.products`."""

    values: Floats

    @property
    def entries(self) -> int:
        """The length of the total."""
        return math.comb(self.values.shape[1] + 1, 2)

    def squares(self, values: Floats) -> Floats:
        """(rows,) the squared length of what each row adds."""
        return np.asarray(np.square(np.square(values).sum(1)))

    def total(self, values: Floats, weights: Floats) -> Floats:
        """The upper half of the weighted sum. An entry off the diagonal stands for two."""
        rows, columns = np.triu_indices(values.shape[1])
        return np.asarray((values.T * weights @ values)[rows, columns] * np.where(rows == columns, 1, math.sqrt(2)))


RowTerms = Mapping[str, CellTerms | ProductTerms]
"""All that the rows of a site add to one sum, by name. A row's terms must follow from that row alone."""


def bounded_sums(terms: RowTerms, weights: Floats) -> dict[str, Floats]:
    """Add the terms, after clipping those of each row to length 1 together. A term that is not a number counts as 0."""
    values = {name: np.nan_to_num(each.values).clip(-_LARGEST, _LARGEST) for name, each in terms.items()}
    lengths = np.sqrt(sum(each.squares(values[name]) for name, each in terms.items()))
    return {name: each.total(values[name], weights / np.maximum(lengths, 1)) for name, each in terms.items()}


@dataclass(frozen=True, slots=True, eq=False)
class NoisyTotal:
    """The sum over all sites, in the units of the terms."""

    sums: Mapping[str, Floats]
    deviation: float
    """The standard deviation of the noise in each entry."""

    def products(self, name: str) -> Floats:
        """The matrix of some ProductTerms. Off its diagonal, the noise has half the variance."""
        found = np.zeros((size := math.isqrt(2 * len(self.sums[name])), size))
        found[np.triu_indices(size)] = self.sums[name]
        above = np.triu(found, 1) / math.sqrt(2)
        return np.diag(np.diag(found)) + above + above.T


@dataclass(frozen=True, slots=True)
class SumNoise:
    """The noise of a run. Each sum takes a `share` of the budget, and the shares of all sums add up to at most 1."""

    multiplier: float
    """The deviation of the honest sites' noise in a sum that takes the whole budget."""
    sites: int
    honest: int
    """The sites whose noise must be enough by itself."""

    @classmethod
    def of(cls, spec: PrivacySpec, sites: int) -> SumNoise:
        """The noise for a table [privacy]. With `ddp`, that of the colluding sites does not count.

        One always colludes: the node that adds may be a site too. Raises ConfigError.
        """
        if spec.epsilon < _LEAST_EPSILON:
            raise ConfigError(f"privacy.epsilon is {spec.epsilon:g}; sums over tables need at least {_LEAST_EPSILON}")
        honest = sites - spec.coalition if spec.mode == "ddp" else 1
        require(honest > 0, f"privacy.colluders is {spec.coalition}, but there are only {sites} sites; lower it")
        return cls(_multiplier(spec.epsilon, spec.delta_of(sites)), sites, honest)

    @property
    def cost(self) -> Spent:
        """The cost of all sums together."""
        return _cost(self.multiplier)

    def deviation(self, share: float) -> float:
        """The deviation of the noise in the total of a sum, without the little that rounding adds."""
        return self.multiplier * math.sqrt(self.sites / self.honest / share)

    def encode(self, terms: RowTerms, weights: Floats, share: float, source: Source) -> dict[str, Integers]:
        """A site's integers. The weights of one person's rows add up to at most 1. Raises CourseError."""
        scale, found = self._scale(share, sum(each.entries for each in terms.values())), {}
        for name, sums in bounded_sums(terms, weights).items():
            rounded = np.floor(sums * scale + uniform(source, len(sums))).astype(np.int64)
            found[name] = rounded + integer_noise.skellam(source, len(sums), _VARIANCE / self.honest)
        return found

    def decode(self, total: Mapping[str, Integers], share: float) -> NoisyTotal:
        """The numbers in the sum of all sites' integers. Raises CourseError."""
        scale = self._scale(share, sum(map(len, total.values())))
        deviation = math.sqrt(_VARIANCE * self.sites / self.honest) / scale
        return NoisyTotal({name: each / scale for name, each in total.items()}, deviation)

    def _scale(self, share: float, entries: int) -> float:
        """The integer that stands for 1. One more is taken off for the errors of floating-point sums."""
        scale = math.sqrt(share * _VARIANCE) / self.multiplier - math.sqrt(entries) - 1
        if scale < 1 or entries > _MAX_ENTRIES:
            raise CourseError(
                f"privacy.epsilon is too small for a sum of {entries:,} numbers; raise it, or use fewer columns, "
                "categories or rounds"
            )
        return scale


def _cost(multiplier: float) -> Spent:
    """The L1 norm of integers is at most their squared L2 norm. So the cost is linear in that, and shares add up."""
    squared = _VARIANCE / multiplier**2
    return Spent(curve=discrete.skellam(squared, math.sqrt(squared), _VARIANCE))


@lru_cache(maxsize=8)
def _multiplier(epsilon: float, delta: float) -> float:
    """The least noise for an epsilon, rounded up to six digits so that all hosts get the same."""
    try:
        least = smallest(lambda multiplier: _cost(multiplier).epsilon(delta) <= epsilon)
    except (OverflowError, ValueError) as error:
        raise ConfigError(f"privacy.delta is {delta:g}, which no noise reaches at this epsilon; raise one") from error
    return float(f"{least * 1.00001:.5e}")
