"""`kaplan-meier` with noise: one noisy histogram of events and censorings, and the life table that follows from it.

Rows that are censored in a step count as at risk for half of it. Bands and the test have the variance of the counts
and of their noise, by the derivatives of each statistic.
"""

import math
from collections.abc import Generator, Sequence
from typing import Annotated

import numpy as np
from msgspec import Meta

from p2pfl.data.site_table import Numbers
from p2pfl.errors import CourseError, require
from p2pfl.privacy.noisy_sums import NoisyTotal, RowTerms, SumNoise
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.tables.methods.noisy.public import ListedMethod, PublicColumns, PublicRows, RowQuestion
from p2pfl.tables.methods.noisy.survey import CLEAR, CountColumns, CountRows, counted, grid_of, surveyed
from p2pfl.tables.regression.survival import LogRank, SurvivalCurve, SurvivalResult, SurvivalStep
from p2pfl.tables.regression.tails import NORMAL_95, chi_squared_tail
from p2pfl.tables.sums.noisy import NoisyQuestion
from p2pfl.tables.variables.portable import combined, gram, swept

__all__ = ["NoisyCurves"]

_SURVEY = 0.1  # of the budget
_FEWEST_STEPS, _MOST_STEPS = 8, 500


class CountTimes(RowQuestion):
    """Asks for the censorings and the events of each group up to each of these times, and after the last."""

    times: Annotated[list[float], Meta(max_length=_MOST_STEPS + 1)]

    def terms(self, rows: PublicRows, history: Sequence[bytes]) -> RowTerms:
        times, by = rows.cells(rows.design.roles["time"]), rows.design.roles.get("by")
        groups = np.zeros(len(times)) if by is None else rows.cells(by)
        places = (2 * groups + rows.labels) * (len(self.times) + 1) + np.searchsorted(np.sort(self.times), times)
        size, used = 1 if by is None else len(by.terms()), rows.used & (times >= 0)
        cells = np.nan_to_num(places, nan=-1).astype(np.int64)
        return {"times": counted(2 * size * (len(self.times) + 1), cells, used.astype(float))}


class NoisyCurves(ListedMethod):
    """The method `kaplan-meier` in a course with noise."""

    questions = CountRows | CountColumns | CountTimes
    result = SurvivalResult

    def __init__(self, context: SeatContext) -> None:
        data, settings = context.data, context.settings
        require(bool(data.time), "data.time is empty, but kaplan-meier needs it; name a column")
        require(not settings.weight, "course.weight has no form with noise in kaplan-meier; leave one out")
        roles = {"time": data.time, "by": settings.by}
        super().__init__(context, PublicColumns(data, context.seed, "classes", roles, False, settings.event))
        require(len(data.labels) == 2, f"data.labels has {len(data.labels)} classes, but kaplan-meier needs two")
        self._step, self._end = settings.step, self.columns.range(self.columns.design.roles["time"])[1]
        require(self._end > 0, f"data.ranges.{data.time} ends at {self._end:g}; give the longest time of interest")
        fine = f"course.step is {self._step:g}, but with noise there are at most {_MOST_STEPS} steps; raise it"
        require(not self._step or self._end / self._step <= _MOST_STEPS, fine)

    def steps(self, noise: SumNoise) -> Generator[NoisyQuestion, NoisyTotal, SurvivalResult]:
        """Choose as many steps as the rows allow, and count."""
        design = (yield from surveyed(self, noise, _SURVEY)).design
        names = design.roles["by"].terms() if "by" in design.roles else ["all"]
        deviation = noise.deviation(1 - _SURVEY)
        cells = int(np.clip(design.rows / len(names) / (3 * deviation * deviation), _FEWEST_STEPS, _MOST_STEPS))
        times = grid_of(0, self._end, cells)[1:]
        if self._step:
            times = self._step * np.arange(1, math.ceil(self._end / self._step) + 1)
        total = yield NoisyQuestion(CountTimes(times.tolist()), 1 - _SURVEY)
        tables = [_LifeTable(each, total.deviation) for each in total.sums["times"].reshape(len(names), 2, -1)]
        kept = {name: table for name, table in zip(names, tables, strict=True) if table.seen}
        if not kept:
            raise CourseError("the noise drowns all groups; raise privacy.epsilon or course.step, or use fewer groups")
        return SurvivalResult(
            design=design,
            step=float(times[0]),
            curves=[table.curve(name, times) for name, table in kept.items()],
            log_rank=_log_rank(list(kept.values())) if len(kept) > 1 else None,
            notes=[f"the noise drowns the rows of {name!r}, which has no curve" for name in names if name not in kept],
        )


class _LifeTable:
    """The noisy censorings and events of one group. Negative counts stay, as cutting them would bias the curve."""

    def __init__(self, counts: Numbers, deviation: float) -> None:
        self.censored, self.events = counts
        self.variances = np.maximum(counts, 0) + deviation * deviation
        self.at_risk = np.cumsum((self.censored + self.events)[::-1])[::-1] - self.censored / 2
        noise = deviation * np.sqrt(2 * np.arange(len(self.events), 0, -1))
        self.seen = int(np.cumprod(self.at_risk[:-1] > np.maximum(CLEAR * noise[:-1], 1)).sum())
        """The steps in which the rows at risk stand out from the noise."""

    def derivatives(self, by_events: Numbers, by_risk: Numbers) -> Numbers:
        """(2, cells) those of a statistic by the counts, from those by the events and rows at risk of first steps."""
        by_events, by_risk = (np.pad(each, (0, len(self.events) - len(each))) for each in (by_events, by_risk))
        return np.stack([np.cumsum(by_risk) - by_risk / 2, np.cumsum(by_risk) + by_events])

    def curve(self, name: str, times: Numbers) -> SurvivalCurve:
        """The curve, which never rises."""
        events, at_risk = self.events[: self.seen], self.at_risk[: self.seen]
        left = np.maximum(1 - events / at_risk, 1e-9)
        values, reaches = np.cumprod(left), []
        for at, value in enumerate(values.tolist(), 1):
            by_events = -value / (left[:at] * at_risk[:at])
            slopes = self.derivatives(by_events, -by_events * events[:at] / at_risk[:at])
            reaches.append(NORMAL_95 * math.sqrt(math.fsum((np.square(slopes) * self.variances).ravel())))
        middle, low, high = (_falling(each).clip(0, 1) for each in (values, values - reaches, values + reaches))
        so_far = np.rint(_falling(-np.cumsum(events)).clip(None, 0)).astype(np.int64)
        steps = zip(times.tolist(), (-np.diff(so_far, prepend=0)).tolist(), middle, low, high, strict=False)
        return SurvivalCurve(
            name=name,
            rows=round(math.fsum(self.censored + self.events)),
            events=max(0, round(math.fsum(self.events))),
            steps=[SurvivalStep(time, count, *map(float, rest)) for time, count, *rest in steps],
            end=float(times[self.seen - 1]),
            median=_median(middle, times),
            median_low=_median(low, times),
            median_high=_median(high, times),
        )


def _falling(values: Numbers) -> Numbers:
    """The mean of the highest falling line below the values, and the lowest above them."""
    return (np.minimum.accumulate(values) + np.maximum.accumulate(values[::-1])[::-1]) / 2


def _median(line: Numbers, times: Numbers) -> float | None:
    """The time at which a line passes one half, between two steps."""
    if (at := int((line > 0.5).sum())) == len(line):
        return None
    before, began = (float(line[at - 1]), float(times[at - 1])) if at else (1.0, 0.0)
    return float(f"{began + (times[at] - began) * (before - 0.5) / (before - line[at]):.3g}")


def _log_rank(tables: Sequence[_LifeTable]) -> LogRank | None:
    """The test over the steps that all curves have."""
    seen = min(table.seen for table in tables)
    events, at_risk = (np.array([getattr(table, name)[:seen] for table in tables]) for name in ("events", "at_risk"))
    rows = np.cumsum(at_risk, 0)[-1]
    shares, hazards = at_risk / rows, np.cumsum(events, 0)[-1] / rows
    excess = combined(events - at_risk * hazards, np.ones(seen))[:-1]
    slopes = [
        [table.derivatives(own := (at == group) - shares[group], -own * hazards) for at, table in enumerate(tables)]
        for group in range(len(excess))
    ]
    variances = np.array([table.variances for table in tables]).ravel()
    inverse, kept = swept(gram(np.array(slopes).reshape(len(excess), -1).T, variances), np.zeros(len(excess)))
    if not kept.all():
        return None
    statistic = math.fsum(excess * combined(inverse, excess))
    return LogRank(statistic, len(excess), chi_squared_tail(statistic, len(excess)))
