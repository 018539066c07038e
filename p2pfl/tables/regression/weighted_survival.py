"""Weighted curves with robust bands, and the robust log-rank test, from sums of weights on a grid.

The variance is the infinitesimal jackknife of R's `survfit(robust = TRUE)`. Rows that leave in the same cell in the
same way have the same influence for each unit of weight, so the sums of their weights and of the squares suffice.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.site_table import Counts, Numbers
from p2pfl.tables.variables.portable import combined, gram
from p2pfl.tables.variables.weights import dominated

__all__ = ["CellWeights", "log_rank_parts"]


@dataclass(frozen=True, slots=True, eq=False)
class CellWeights:
    """(kinds, cells) Sums over the rows of one group: first the censored ones, then each kind of event."""

    sums: Numbers
    squares: Numbers
    loads: Numbers
    """See `loads_of`."""

    def incidence(self, cause: int) -> tuple[Numbers, Numbers]:
        """The cumulative incidence and its variance in each cell. With one kind of event, it is 1 - survival."""
        later = _later(self.sums.sum(0))
        left = later + self.sums[0]
        events = self.sums[1:].sum(0)
        inverse = _inverse(left + events)
        hazard = events * inverse
        before = np.append(1.0, np.cumprod(np.where(events > 0, left * inverse, 1.0)))[:-1]
        rise = before * self.sums[cause] * inverse
        curve = np.cumsum(rise).clip(max=1)
        # The influence of a row is base + slope * curve. Both stay as they are once the row has left.
        odds = _inverse(left)
        base = -np.cumsum(rise * inverse + curve * odds * hazard)
        slope = np.cumsum(odds * hazard)
        kinds = np.arange(len(self.sums))[:, None]
        bases = base + (kinds == cause) * before * inverse + (kinds > 0) * curve * odds
        slopes = slope - (kinds > 0) * odds
        products = (bases * bases, bases * slopes, slopes * slopes)
        first, mixed, second = (np.cumsum((self.squares * each).sum(0)) for each in products)
        of_gone = first + curve * (2 * mixed + curve * second)
        of_others = _later(self.squares.sum(0)) * np.square(base + slope * curve)
        return curve, (of_gone + of_others).clip(0)

    def spread_steps(self, cause: int, lasts: Counts, least: int) -> NDArray[np.bool_]:
        """The steps that stay, so that no drop is nearly one person's weight. `lasts`: the last cell of each."""
        totals = np.cumsum([self.sums[cause], self.loads[cause]], 1)[:, lasts].T
        kept: list[int] = []

        def is_dominated(step: int) -> bool:
            weight, load = totals[step] - (totals[kept[-1]] if kept else 0.0)
            return bool(dominated(weight, load, least))

        for step in range(len(lasts) - 1):
            if not is_dominated(step):
                kept.append(step)
        while kept and is_dominated(len(lasts) - 1):
            kept.pop()
        if len(lasts) and not is_dominated(len(lasts) - 1):
            kept.append(len(lasts) - 1)
        return np.isin(np.arange(len(lasts)), kept)


def _later(values: Numbers) -> Numbers:
    """The sum over all later cells."""
    return np.append(np.cumsum(values[:0:-1])[::-1], 0.0)


def _inverse(values: Numbers) -> Numbers:
    return np.asarray(np.divide(1.0, values, out=np.zeros(values.shape), where=values > 0))


def log_rank_parts(groups: list[CellWeights]) -> tuple[Numbers, Numbers]:
    """Each group's weighted events beyond the expected ones, and the robust covariance of these.

    They give the robust score test of R's `coxph(ties = "breslow")`.
    """
    events = np.array([each.sums[1] for each in groups])
    at_risk = np.array([_later(each.sums.sum(0)) + each.sums.sum(0) for each in groups])
    inverse = _inverse(at_risk.sum(0))
    shares = (at_risk * inverse).T
    hazard = events.sum(0) * inverse
    covariance = np.zeros((len(groups), len(groups)))
    for own, group in zip(np.eye(len(groups)), groups, strict=True):
        apart = own - shares
        expected = np.cumsum(apart * hazard[:, None], 0)
        covariance += gram(expected, group.squares[0]) + gram(apart - expected, group.squares[1])
    return events.sum(1) - combined(shares.T, events.sum(0)), covariance
