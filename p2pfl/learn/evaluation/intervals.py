"""The 95 % interval of a verdict's metric. It counts persons or periods, whose rows are not independent.

A metric of independent rows is as certain as the mean of some `trials`, which follow from its totals. Units divide that
number by their design effect, which each site estimates from its own rows. For shares this is the interval of E. Korn
and B. Graubard, "Analysis of Health Surveys", 1999, in Wilson's form; that of an error is symmetric in the logarithm.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.held_out import RowUnits
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.learn.metrics.definitions import METRICS, Floats, placements

__all__ = [
    "UNIT_TOTALS", "SampleDesign", "area_trials", "largest_effect", "lead_of", "student", "trials_of", "unit_sums",
    "unit_totals",
]  # fmt: skip

UNIT_TOTALS = 5
"""The length of `unit_totals`."""
_FEWEST = 5  # units, from which their variance is estimated; with fewer, the rows of each count as copies
_HANDFUL = 10  # persons or days, with fewer of which no model is called better than another


def student(freedom: float) -> float:
    """The 97.5 % quantile of Student's t, by the series 26.7.5 of Abramowitz and Stegun. Below 2, it is that of 2."""
    inverse = 1 / max(2.0, freedom)
    return 1.959964 + inverse * (2.372272 + inverse * (2.822499 + inverse * (2.555850 + inverse * 1.589534)))


@dataclass(frozen=True, slots=True)
class SampleDesign:
    """The number of independent units behind a metric, and the factor by which they raise its variance."""

    units: float
    effect: float = 1.0

    @classmethod
    def of(cls, rows: int, by: str, totals: Floats | None) -> SampleDesign:
        """From the `unit_totals` of all sites. Without them, each row is a unit."""
        if totals is None or min(totals[1:3]) < 1:
            return cls(rows)
        timed, sites, units, weighted = map(float, totals[[0, 1, 2, 3 + (by == "auc")]])
        if timed:  # all sites may have the same good and bad days, so their standard errors add up
            return cls(units / sites, max(1.0, min(weighted * weighted, rows * rows * sites / units) / rows))
        return cls(units, max(1.0, weighted / rows))

    @property
    def reach(self) -> float:
        """The half width of an interval, in the standard errors that independent rows would give."""
        return student(self.units - 1) * math.sqrt(self.effect)

    def interval(self, by: str, value: float, trials: float) -> tuple[float, float]:
        """The interval around the value of a metric. It is rounded outwards, to the same digits on every host."""
        spread = student(self.units - 1) / math.sqrt(max(0.5, trials / self.effect))
        if by == "rmse":
            stretch = math.ceil(1e4 * math.exp(spread / 2)) / 1e4
            return value / stretch, value * stretch
        value, square = min(1.0, max(0.0, value)), spread * spread
        centre, half = value + square / 2, spread * math.sqrt(value * (1 - value) + square / 4)
        low, high = (1e6 * each / (1 + square) for each in (centre - half, centre + half))
        return max(0, math.floor(low)) / 1e6, min(1e6, math.ceil(high)) / 1e6


def trials_of(by: str, totals: Floats, rows: int) -> float:
    """The independent trials that the totals of a metric are worth. For `rmse`, each has a relative variance of 1."""
    if by == "accuracy":
        return rows
    if by == "rmse":  # the fourth moment is that of a gamma distribution with the errors' mean size and square
        count, sizes, squares = totals.tolist()
        spread = max(0.0, count * squares / (sizes * sizes) - 1) if sizes * sizes else 0.0
        return rows / max(0.5, (1 + 2 * spread) * (1 + 3 * spread) / (1 + spread) - 1)
    ranked = [(good, bad) for good, bad in totals if good.sum() > 0 < bad.sum()]
    area, variance = METRICS[by].value(totals), 0.0
    for sides in ranked:  # the variance of DeLong and others, 1988
        for counts, shares in zip(sides, placements(*sides), strict=True):
            variance += (counts * np.square(shares - np.average(shares, weights=counts))).sum() / counts.sum() ** 2
    most = area_trials([(good.sum(), bad.sum()) for good, bad in ranked])
    return min(most, area * (1 - area) * len(ranked) ** 2 / variance) if variance > 0 < area * (1 - area) else most


def area_trials(classes: Sequence[tuple[float, float]]) -> float:
    """The trials behind a mean AUC, as in the U test, from the rows with and without each class."""
    return float(3 * len(classes) ** 2 / sum((good + bad + 1) / (good * bad) for good, bad in classes))


def unit_totals(found: Predictions, *, ranked: bool = True) -> Floats:
    """A site's sums about the units of its rows. `ranked`: whether the verdict may go by the AUC."""
    if found.units is None or not len(found.targets) or not found.finite:
        return np.zeros(UNIT_TOTALS)
    first = _effect(found, "accuracy" if found.of_classes else "rmse")
    return unit_sums(found.units, first, _effect(found, "auc") if ranked and found.of_classes else first)


def unit_sums(units: RowUnits, effect: float, effect_on_auc: float) -> Floats:
    """Whether the units are periods; 1 for the site; their number; and their design effects times the rows."""
    timed, weighted = units.kind == "times", len(units.keys) * np.array([effect, effect_on_auc])
    return np.round([timed, 1, len(np.unique(units.clusters)), *(np.sqrt(weighted) if timed else weighted)], 2)


def largest_effect(clusters: NDArray[np.int64], weights: Floats) -> float:
    """The design effect on a weighted mean, if the rows of each unit are copies."""
    summed = np.bincount(np.unique(clusters, return_inverse=True)[1], weights)
    return float(np.square(summed).sum() / np.square(weights).sum()) if weights.any() else 1.0


def _effect(found: Predictions, by: str) -> float:
    """The variance of a metric between the units, as a multiple of that which `trials_of` stands for.

    A sample that happens to lack the worst units has both too good a value and too small a variance. The signed errors
    have no such skew, and their design effect is rather too large. So a lower estimate is raised towards theirs.
    """
    clusters, y, rows = found.clusters, found.targets, len(found.targets)
    parts, timed = found.by_row(by), found.units is not None and found.units.kind == "times"
    mean = float(parts.mean())
    variance = mean * mean if by == "rmse" else mean * (1 - mean)
    if _fewest(found, by, clusters) < (2 if timed else _FEWEST) or not variance > 0:
        if by != "auc":
            return largest_effect(clusters, np.ones(rows))
        labels = y.astype(np.int64)
        return largest_effect(clusters, 1 / np.bincount(labels)[labels])
    trials = trials_of(by, METRICS[by].totals(found.outputs, y), rows)
    effect, signed = _error_of_mean(parts, clusters) ** 2 * trials / variance, _signed_errors(found)
    steady = _error_of_mean(signed, clusters) ** 2 * rows / (signed.var(ddof=1) or 1.0)
    return max(1.0, effect, float(effect + steady) / 2)


def _signed_errors(found: Predictions) -> Floats:
    """The error of each row or, for classes, the lead of its own logit beyond that which is usual in its class."""
    if not found.of_classes:
        return np.asarray((found.outputs - found.targets).mean(axis=1))
    y = found.targets.astype(np.int64)
    leads = found.outputs[np.arange(len(y)), y] - found.outputs.mean(axis=1)
    return np.asarray(leads - np.bincount(y, leads)[y] / np.bincount(y)[y])


def _fewest(found: Predictions, by: str, keys: NDArray[np.int64]) -> int:
    """The different keys of the rows or, for the AUC, of those that have the rarest class."""
    classes = found.targets if by == "auc" else np.zeros(len(keys))
    return min(len(np.unique(keys[classes == each])) for each in np.unique(classes))


def _error_of_mean(values: Floats, clusters: NDArray[np.int64]) -> float:
    """The standard error of a mean over the rows of at least two clusters."""
    summed = np.bincount(np.unique(clusters, return_inverse=True)[1], values - values.mean())
    return math.sqrt(np.square(summed).sum() * len(summed) / (len(summed) - 1)) / len(values)


def lead_of(first: Predictions, second: Predictions, metric: str) -> int:
    """1 if the first model is clearly better on the same rows, -1 if the second is, and else 0.

    The interval of the paired difference must not contain 0, and more than a handful of cases must be behind it: of the
    rarest class for the AUC, and else of those on which the models differ. Outputs that are not finite are worse.
    """
    if not (first.finite and second.finite):
        return first.finite - second.finite
    differences, clusters = first.by_row(metric) - second.by_row(metric), first.clusters
    keys, count = clusters if first.units is None else first.units.keys, len(np.unique(clusters))
    if (_fewest(first, metric, keys) if metric == "auc" else len(np.unique(keys[differences != 0]))) < _HANDFUL:
        return 0
    mean, half = float(differences.mean()), student(count - 1) * _error_of_mean(differences, clusters)
    return (mean > half) - (mean < -half)
