"""Survival curves and the log-rank test from counts on a grid, and the result of `kaplan-meier`.

E. L. Kaplan, P. Meier: "Nonparametric estimation from incomplete observations", 1958. With competing events, the
curves are those of Aalen and Johansen, with the variance of the delta method.
"""

import math
from collections.abc import Mapping, Sequence

import numpy as np
from msgspec import Struct
from msgspec.structs import astuple, replace

from p2pfl.data.site_table import Counts, Numbers
from p2pfl.host.monitoring.elements import TextTable
from p2pfl.tables.regression.estimates import event_of, worded_p
from p2pfl.tables.regression.tails import NORMAL_95, chi_squared_tail
from p2pfl.tables.regression.time_grid import TimeGrid, merged_cells
from p2pfl.tables.regression.weighted_survival import CellWeights, log_rank_parts
from p2pfl.tables.results.method_result import MethodResult, Sheet
from p2pfl.tables.results.shown import ShownResult, StepCurve, StepCurves, worded
from p2pfl.tables.variables.design import Design
from p2pfl.tables.variables.persons import PERSON, backed
from p2pfl.tables.variables.portable import combined, gram, portable_exp, portable_log, swept
from p2pfl.tables.variables.small_cells import HIDDEN, Count, is_small, shown_count

__all__ = [
    "IncidenceCurve", "IncidenceStep", "LogRank", "SurvivalCurve", "SurvivalResult", "SurvivalStep", "curve_of",
    "incidence_of", "log_rank", "numbers_at_risk", "weighted_log_rank",
]  # fmt: skip

_ROUNDING = 1e-10
_LOG_LOG = 'intervals are on the log-log scale, as with conf.type = "log-log" in R, whose default is "log"'


class SurvivalStep(Struct):
    """The share without an event up to a time, with its 95 % interval, and the events since the step before."""

    time: float
    events: int
    survival: float
    low: float
    high: float


class IncidenceStep(Struct):
    """The share that has had one of several competing events up to a time; see SurvivalStep."""

    time: float
    events: int
    incidence: float
    low: float
    high: float


class IncidenceCurve(Struct):
    """The cumulative incidence of one kind of event in one group."""

    name: str
    events: Count
    steps: list[IncidenceStep]


class SurvivalCurve(Struct, kw_only=True):
    """The curve of one group."""

    name: str
    rows: int
    events: Count
    steps: list[SurvivalStep]
    end: float
    """The last time at which `min_rows` rows are at risk."""
    median: float | None = None
    """None if the curve does not get there, or only with fewer than `min_rows` events."""
    median_low: float | None = None
    median_high: float | None = None
    at_risk: list[Count] = []
    """The rows whose time is at least each of the result's `risk_times`."""
    causes: list[IncidenceCurve] = []
    """With `course.censored`, these replace the events, steps and medians, whose totals would tell a rare cause."""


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
    curve = np.cumprod(left / at_risk, dtype=np.float64)
    return _log_log(curve, np.cumsum(events / (at_risk * np.maximum(left, 1))))


def _log_log(curve: Numbers, variance: Numbers) -> Numbers:
    """A curve and the edges of its band. `variance`: of its logarithm. At 0 and 1, the band has no width."""
    inner = (curve > 0) & (curve < 1 - _ROUNDING)
    logs = portable_log(np.where(inner, curve, 0.5))
    reach = NORMAL_95 * np.sqrt(variance) / logs
    low, high = (portable_exp(logs * portable_exp(np.clip(side, -50, 50))) for side in (-reach, reach))
    return np.where(inner, [curve, low, high], curve)


def _merged(events: Counts, shares: Counts, least: int) -> list[tuple[int, int]]:
    """The last place and the events of each step that may be published."""
    if shares.sum() < max(1, least) * PERSON:
        return []
    starts = merged_cells(shares, least * PERSON)
    lasts = [after - 1 for after in (*starts[1:], len(events))]
    return list(zip(lasts, np.add.reduceat(events, starts).tolist(), strict=True))


def _seen(shares: Counts, least: int, *, weighted: bool) -> int:
    """The cells that a curve covers. A weighted one ends before events that leave few, whose weight it would tell."""
    at_risk = _at_risk(shares)
    seen = int((at_risk >= max(1, least) * PERSON).sum())
    left = int(at_risk[seen - 1] - shares[1:, seen - 1].sum())
    return seen - 1 if weighted and is_small(left, least * PERSON) else seen


def _steps(
    counts: Counts, shares: Counts, cause: int, cells: Counts, least: int, weights: CellWeights | None
) -> list[tuple[int, int]]:
    """The result of `_merged` for the events of a cause in these cells. With weights, fewer steps may stay."""
    merged = _merged(counts[cause, cells], shares[cause, cells], least)
    if weights is None:
        return merged
    lasts = np.array([at for at, _ in merged], np.int64)
    lasts = lasts[weights.spread_steps(cause, cells[lasts], least)]
    sizes = np.diff(np.cumsum(counts[cause, cells])[lasts], prepend=0)
    return list(zip(lasts.tolist(), sizes.tolist(), strict=True))


def _weighted_band(weights: CellWeights, cause: int, cells: Counts, *, rising: bool) -> Numbers:
    """The weighted incidence or survival in these cells, and the edges of its robust band."""
    curve, variance = (each[cells] for each in weights.incidence(cause))
    curve = curve if rising else np.where(curve < 1 - _ROUNDING, 1 - curve, 0.0)
    return _log_log(curve, variance / np.square(curve.clip(_ROUNDING)))


def curve_of(
    name: str,
    counts: Counts,
    grid: TimeGrid,
    least: int,
    shares: Counts | None = None,
    weights: CellWeights | None = None,
) -> SurvivalCurve:
    """The curve for (2, cells) censorings and events of at least `least` rows. Steps have at least `least` events.

    Merging leaves out steps, and does not change the values of those that stay. With the `shares` of persons in
    the same cells, `least` counts persons.
    """
    at_risk, shares = _at_risk(counts), counts * PERSON if shares is None or least <= 1 else shares
    seen = _seen(shares, least, weighted=weights is not None)
    cells = np.flatnonzero(counts[1, :seen])
    events = counts[1, cells]
    values = _weighted_band(weights, 1, cells, rising=False) if weights else _with_band(events, at_risk[cells])
    so_far = np.cumsum(shares[1, cells]) // PERSON
    merged = _steps(counts, shares, 1, cells, least, weights)
    steps = [SurvivalStep(grid.time(cells[at]), size, *values[:, at].tolist()) for at, size in merged]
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
        end=grid.time(max(0, seen - 1)),
        median=median,
        median_low=low,
        median_high=high,
    )


def _incidence(counts: Counts, cause: int) -> Numbers:
    """The cumulative incidence and its band, in the cells that have an event of this cause."""
    cells = np.flatnonzero(counts[1:].sum(0))
    own, every, rows = np.array([counts[cause], counts[1:].sum(0), _at_risk(counts)], np.float64)[:, cells]
    before = np.append(1.0, np.cumprod(1 - every / rows))[:-1]
    rise, greenwood = before * own / rows, every / (rows * np.maximum(rows - every, 1))
    curve = np.cumsum(rise).clip(max=1)
    variance = np.cumsum(greenwood * curve * curve + rise / rows * (2 * curve + before - rise))
    variance += curve * (curve * np.cumsum(greenwood) - 2 * np.cumsum(greenwood * curve + rise / rows))
    return _log_log(curve[own > 0], variance[own > 0].clip(0) / np.square(curve[own > 0]))


def incidence_of(
    name: str,
    counts: Counts,
    grid: TimeGrid,
    least: int,
    shares: Counts,
    causes: Mapping[int, str],
    weights: CellWeights | None = None,
) -> SurvivalCurve:
    """Like `curve_of`, for the censorings and the events of each cause. `causes`: the lines to publish, with names."""
    seen, curves = _seen(shares, least, weighted=weights is not None), []
    censored, *totals = backed(counts.sum(1), shares.sum(1) // PERSON, least).tolist()
    untold = censored + sum(total for at, total in enumerate(totals, 1) if total < least or at not in causes)
    for cause, title in causes.items():
        cells = np.flatnonzero(counts[cause, :seen])
        values = _weighted_band(weights, cause, cells, rising=True) if weights else _incidence(counts, cause)
        merged = _steps(counts, shares, cause, cells, least, weights)
        steps = [IncidenceStep(grid.time(cells[at]), size, *values[:, at].tolist()) for at, size in merged]
        events = shown_count(totals[cause - 1], least, hidden=is_small(censored, least) or is_small(untold, least))
        curves.append(IncidenceCurve(title, events, steps))
    rows, end = int(counts.sum()), grid.time(max(0, seen - 1))
    return SurvivalCurve(name=name, rows=rows, events=HIDDEN, steps=[], end=end, causes=curves)


def numbers_at_risk(counts: Counts, shares: Counts, cells: Counts, least: int) -> list[Count]:
    """The rows at risk in these cells. A number is hidden if few have left since the last one that is shown."""
    found, last = list[Count](), int(shares.sum())
    for rows, persons in zip(_at_risk(counts)[cells].tolist(), _at_risk(shares)[cells].tolist(), strict=True):
        if least > 1 and persons < least * PERSON:
            found.append(f"<{least}")  # also for 0, which would tell when the last few left
        elif is_small(last - persons, least * PERSON):
            found.append(HIDDEN)
        else:
            found.append(rows)
            last = persons
    return found


def log_rank(counts: Counts) -> LogRank | None:
    """The test for (groups, 2, cells) censorings and events; None if no two groups are at risk at an event."""
    cells = np.flatnonzero(counts[:, 1].sum(0))
    events, at_risk = counts[:, 1, cells], _at_risk(counts)[:, cells]
    happened, rows = events.sum(0).astype(np.float64), at_risk.sum(0)
    shares, spread = at_risk / rows, happened * (rows - happened) / np.maximum(rows - 1, 1)
    excess, own = events.sum(1) - combined(shares, happened), combined(shares, spread)
    return _test(excess, np.diag(own) - gram(shares.T, spread), own)


def weighted_log_rank(groups: list[CellWeights]) -> LogRank | None:
    """The same with weights and a robust variance."""
    excess, covariance = log_rank_parts(groups)
    return _test(excess, covariance, covariance.diagonal())


def _test(excess: Numbers, covariance: Numbers, sizes: Numbers) -> LogRank | None:
    inverse, kept = swept(covariance, _ROUNDING * sizes)
    if not kept.any():
        return None
    statistic = math.fsum(excess[kept] * combined(inverse[np.ix_(kept, kept)], excess[kept]))
    return LogRank(statistic, int(kept.sum()), chi_squared_tail(statistic, int(kept.sum())))


class SurvivalResult(MethodResult, kw_only=True):
    """The result of `kaplan-meier`. The second class of the design's label is the event, unless events compete."""

    design: Design
    step: float
    curves: list[SurvivalCurve]
    log_rank: LogRank | None = None
    risk_times: tuple[float, ...] = ()
    """The times of the numbers at risk. A course with noise has none."""
    notes: list[str]

    def __post_init__(self) -> None:
        if self.design.label is None or "time" not in self.design.roles or not self.curves:
            raise ValueError("it lacks the label, the time or the curves")
        if {(len(c.at_risk), len(c.causes)) for c in self.curves} != {(len(self.risk_times), len(self._causes))}:
            raise ValueError("its lists differ in length")

    @property
    def _causes(self) -> list[str]:
        return [cause.name for cause in self.curves[0].causes]

    def shown(self) -> ShownResult:
        """The medians or incidences, the numbers at risk, the test and the curves."""
        time, least = self.design.roles["time"].name, self.design.min_rows
        tables, pictures = self._incidence(time) if self._causes else self._survival(time)
        if self.risk_times:
            lines = [[each.name, *map(_count, each.at_risk)] for each in self.curves]
            tables.append(TextTable("Numbers at risk", [time, *map(_time, self.risk_times)], lines))
        legend = "" if self.design.graded else f"Times are rounded up to multiples of {self.step:g}. "  # else a note
        legend += "The events compete" if self._causes else "A median of - is not reached" + ", or hidden" * (least > 1)
        if least > 1:
            legend += f". Each step merges {least} or more events. "
            legend += f"A curve ends when fewer than {least} rows are at risk"
        if weight := self.design.roles.get("weight"):
            legend += f". Rows are weighted by {weight.name}, and errors are robust. "
            legend += "Rows, events and numbers at risk are not weighted"
        rows = f"{sum(each.rows for each in self.curves):,} rows of {self.design.site_count} sites"
        title = "cumulative incidence of" if self._causes else "survival until"
        return ShownResult(
            f"{title} {', '.join(self._causes) or event_of(self.design)}: {rows}",
            f"{legend}.",
            [*self.design.notes, *self.notes, *[_LOG_LOG] * self.design.graded],
            tables,
            [replace(each, merged=least > 1) for each in pictures if each.curves],
        )

    def _survival(self, time: str) -> tuple[list[TextTable], list[StepCurves]]:
        lines = [
            [each.name, f"{each.rows:,}", _count(each.events),
             _time(each.median), f"{_time(each.median_low)} to {_time(each.median_high)}"]
            for each in self.curves
        ]  # fmt: skip
        tables = [TextTable("Survival", ["group", "rows", "events", f"median {time}", "95 % interval"], lines)]
        if test := self.log_rank:
            name = "robust weighted log-rank" if "weight" in self.design.roles else "log-rank"
            line = [name, worded(test.statistic), str(test.freedom), worded_p(test.p)]
            tables.append(TextTable("How the groups differ", ["test", "chi-squared", "freedom", "p"], [line]))
        drawn = [_drawn(each, each.steps, 1.0) for each in self.curves if each.steps or each.events == 0]
        return tables, [StepCurves("Survival with 95 % bands", time, drawn)]

    def _incidence(self, time: str) -> tuple[list[TextTable], list[StepCurves]]:
        lines, pictures = [], []
        for at, name in enumerate(self._causes):
            drawn = []
            for group in self.curves:
                cause, last = group.causes[at], ["-", "-"]
                if cause.steps or cause.events == 0:
                    drawn.append(curve := _drawn(group, cause.steps, 0.0))
                    last = [f"{curve.values[-1]:.1%}", f"{curve.low[-1]:.1%} to {curve.high[-1]:.1%}"]
                lines.append([name, group.name, _count(group.rows), _count(cause.events), _time(group.end), *last])
            pictures.append(StepCurves(f"Cumulative incidence of {name} with 95 % bands", time, drawn, rising=True))
        columns = ["event", "group", "rows", "events", f"until {time}", "incidence", "95 % interval"]
        return [TextTable("Cumulative incidence", columns, lines)], pictures

    def sheets(self) -> dict[str, Sheet]:
        """The steps of all curves, and the numbers at risk."""
        rows = [[curve.name, *astuple(step)] for curve in self.curves for step in curve.steps]
        sheets: dict[str, Sheet] = {"survival": (["group", *SurvivalStep.__struct_fields__], rows)}
        if self._causes:
            rows = [
                [g.name, each.name, *astuple(step)] for g in self.curves for each in g.causes for step in each.steps
            ]
            sheets = {"incidence": (["group", "event", *IncidenceStep.__struct_fields__], rows)}
        if at_risk := [[g.name, *each] for g in self.curves for each in zip(self.risk_times, g.at_risk, strict=True)]:
            sheets["at_risk"] = (["group", "time", "rows"], at_risk)
        return sheets


def _time(value: float | None) -> str:
    return "-" if value is None else f"{value:,.12g}"


def _count(count: Count) -> str:
    return f"{count:,}" if isinstance(count, int) else count


def _drawn(group: SurvivalCurve, steps: Sequence[SurvivalStep | IncidenceStep], start: float) -> StepCurve:
    points = [(step.time, *astuple(step)[2:]) for step in steps]
    points.append((group.end, *(points[-1][1:] if points else [start] * 3)))
    return StepCurve(group.name, *([point[place] for point in points] for place in range(4)))
