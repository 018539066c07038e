"""Survival curves and the log-rank test from counts on a grid, and the result of `kaplan-meier`.

E. L. Kaplan, P. Meier: "Nonparametric estimation from incomplete observations", 1958.
"""

from __future__ import annotations

import math

import numpy as np
from msgspec import Struct
from msgspec.structs import astuple

from p2pfl.learn.columns.design import Design
from p2pfl.learn.columns.persons import PERSON, backed
from p2pfl.learn.columns.portable import combined, gram, portable_exp, portable_log, swept
from p2pfl.learn.columns.regression.estimates import event_of, worded_p
from p2pfl.learn.columns.regression.tails import NORMAL_95, chi_squared_tail
from p2pfl.learn.columns.regression.time_grid import TimeGrid, merged_cells
from p2pfl.learn.columns.results import MethodResult, Sheet
from p2pfl.learn.columns.shown import ShownResult, StepCurve, StepCurves, TextTable, worded
from p2pfl.learn.columns.site_table import Counts, Numbers
from p2pfl.learn.columns.small_cells import Count, is_small, shown_count

__all__ = ["LogRank", "SurvivalCurve", "SurvivalResult", "SurvivalStep", "curve_of", "log_rank"]

_ROUNDING = 1e-10
_LOG_LOG = 'intervals are on the log-log scale, as with conf.type = "log-log" in R, whose default is "log"'


class SurvivalStep(Struct):
    """The share without an event up to a time, with its 95 % interval, and the events since the step before."""

    time: float
    events: int
    survival: float
    low: float
    high: float


class SurvivalCurve(Struct, kw_only=True):
    """The curve of one group."""

    name: str
    rows: int
    events: Count
    steps: list[SurvivalStep]
    end: float
    """The last time at which `min_rows` rows are at risk."""
    median: float | None
    """None if the curve does not get there, or only with fewer than `min_rows` events."""
    median_low: float | None
    median_high: float | None


class LogRank(Struct):
    """The test of whether all groups have the same curve."""

    statistic: float
    freedom: int
    p: float


def _at_risk(counts: Counts) -> Counts:
    return np.asarray(np.cumsum(counts.sum(-2)[..., ::-1], -1)[..., ::-1])


def _with_band(events: Counts, at_risk: Counts) -> Numbers:
    """The curve and the edges of its band, from Greenwood's variance of the logarithm of minus its logarithm."""
    left = (at_risk - events).astype(np.float64)
    curve = np.cumprod(left / at_risk)
    logs = portable_log(np.where(curve > 0, curve, 0.5))
    reach = NORMAL_95 * np.sqrt(np.cumsum(events / (at_risk * np.maximum(left, 1)))) / logs
    low, high = (portable_exp(logs * portable_exp(np.clip(side, -50, 50))) * (curve > 0) for side in (-reach, reach))
    return np.stack([curve, low, high])


def curve_of(name: str, counts: Counts, grid: TimeGrid, least: int, shares: Counts | None = None) -> SurvivalCurve:
    """The curve for (2, cells) censorings and events of at least `least` rows. Steps have at least `least` events.

    Merging leaves out steps, and does not change the values of those that stay. With the `shares` of persons in
    the same cells, `least` counts persons.
    """
    at_risk, shares = _at_risk(counts), counts * PERSON if shares is None or least <= 1 else shares
    seen = int((_at_risk(shares) >= max(1, least) * PERSON).sum())
    cells = np.flatnonzero(counts[1, :seen])
    events = counts[1, cells]
    values, so_far = _with_band(events, at_risk[cells]), np.cumsum(shares[1, cells]) // PERSON
    steps = []
    if so_far.max(initial=0) >= max(1, least):
        starts = merged_cells(shares[1, cells], least * PERSON)
        for after, size in zip([*starts[1:], len(cells)], np.add.reduceat(events, starts).tolist(), strict=True):
            steps.append(SurvivalStep(grid.time(cells[after - 1]), size, *values[:, after - 1].tolist()))
    firsts = [int((line > 0.5 + _ROUNDING).cumprod().sum()) for line in values]
    median, low, high = (grid.time(cells[at]) if at < len(cells) and so_far[at] >= least else None for at in firsts)
    if median is not None and values[0, firsts[0]] > 0.5 - _ROUNDING and firsts[0] + 1 < len(cells):
        median = (median + grid.time(cells[firsts[0] + 1])) / 2  # the curve stays at one half; as in R
    censored, happened = backed(counts.sum(1), shares.sum(1) // PERSON, least).tolist()
    return SurvivalCurve(
        name=name,
        rows=int(counts.sum()),
        events=shown_count(happened, least, hidden=is_small(censored, least)),
        steps=steps,
        end=grid.time(seen - 1),
        median=median,
        median_low=low,
        median_high=high,
    )


def log_rank(counts: Counts) -> LogRank | None:
    """The test for (groups, 2, cells) censorings and events; None if no two groups are at risk at an event."""
    cells = np.flatnonzero(counts[:, 1].sum(0))
    events, at_risk = counts[:, 1, cells], _at_risk(counts)[:, cells]
    happened, rows = events.sum(0).astype(np.float64), at_risk.sum(0)
    shares, spread = at_risk / rows, happened * (rows - happened) / np.maximum(rows - 1, 1)
    excess, own = events.sum(1) - combined(shares, happened), combined(shares, spread)
    inverse, kept = swept(np.diag(own) - gram(shares.T, spread), _ROUNDING * own)
    if not kept.any():
        return None
    statistic = math.fsum(excess[kept] * combined(inverse[np.ix_(kept, kept)], excess[kept]))
    return LogRank(statistic, int(kept.sum()), chi_squared_tail(statistic, int(kept.sum())))


class SurvivalResult(MethodResult, kw_only=True):
    """The result of `kaplan-meier`. The second class of the design's label is the event."""

    design: Design
    step: float
    curves: list[SurvivalCurve]
    log_rank: LogRank | None = None
    notes: list[str]

    def __post_init__(self) -> None:
        if self.design.label is None or "time" not in self.design.roles or not self.curves:
            raise ValueError("it lacks the label, the time or the curves")

    def shown(self) -> ShownResult:
        """The medians, the test and the curves."""
        time, least = self.design.roles["time"].name, self.design.min_rows
        lines = [
            [each.name, f"{each.rows:,}", f"{each.events:,}" if isinstance(each.events, int) else each.events,
             _time(each.median), f"{_time(each.median_low)} to {_time(each.median_high)}"]
            for each in self.curves
        ]  # fmt: skip
        tables = [TextTable("Survival", ["group", "rows", "events", f"median {time}", "95 % interval"], lines)]
        if test := self.log_rank:
            line = ["log-rank", worded(test.statistic), str(test.freedom), worded_p(test.p)]
            tables.append(TextTable("How the groups differ", ["test", "chi-squared", "freedom", "p"], [line]))
        legend = f"Times are rounded up to multiples of {self.step:g}. " * (
            not self.design.graded
        )  # else a note says so
        legend += "A median of - is not reached"
        if least > 1:
            legend += f", or hidden. Each step merges {least} or more events. "
            legend += f"A curve ends when fewer than {least} rows are at risk"
        drawn = [_drawn(each) for each in self.curves if each.steps or each.events == 0]
        rows = f"{sum(each.rows for each in self.curves):,} rows of {self.design.site_count} sites"
        return ShownResult(
            f"survival until {event_of(self.design)}: {rows}",
            f"{legend}.",
            [*self.design.notes, *self.notes, *[_LOG_LOG] * self.design.graded],
            tables,
            [StepCurves("Survival with 95 % bands", time, drawn, merged=self.design.min_rows > 1)] * bool(drawn),
        )

    def sheets(self) -> dict[str, Sheet]:
        """The steps of all curves."""
        rows = ([curve.name, *astuple(step)] for curve in self.curves for step in curve.steps)
        return {"survival": (["group", "time", "events", "survival", "low", "high"], rows)}


def _time(value: float | None) -> str:
    return "-" if value is None else f"{value:,.12g}"


def _drawn(curve: SurvivalCurve) -> StepCurve:
    points = [(step.time, step.survival, step.low, step.high) for step in curve.steps]
    points.append((curve.end, *(points[-1][1:] if points else (1.0, 1.0, 1.0))))
    return StepCurve(curve.name, *([point[place] for point in points] for place in range(4)))
