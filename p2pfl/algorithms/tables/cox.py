"""Cox's proportional hazards model over the rows of all sites, by Newton's method; see regressing.py.

By default each site is a stratum, and no time leaves it. A common baseline needs further sums:

    grid        once: the events and censorings in each cell of a grid, which are then merged into intervals
    risk        before each step: the risks of the rows that leave in each interval

So it deviates from the pooled model, unless `min_rows` is at most 1: the events of an interval count as tied.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal

import msgspec
import numpy as np

from p2pfl.algorithms.tables.outcomes import REPEATS_NOTE, check_step, check_survival
from p2pfl.algorithms.tables.preparing import Wanted, learning_algorithm
from p2pfl.algorithms.tables.records import rounded_times
from p2pfl.algorithms.tables.regressing import FitQuestion, FitRows, FitState, RegressionLearner, RegressionSettings
from p2pfl.data.changes import DataChange
from p2pfl.errors import CourseError, require
from p2pfl.learn.columns.measuring import concordance_quality, concordance_totals, event_units
from p2pfl.learn.columns.persons import persons_in
from p2pfl.learn.columns.regression.estimates import CoxResult, coefficients_of
from p2pfl.learn.columns.regression.newton import Curvature
from p2pfl.learn.columns.regression.risk_sets import RiskRows, RiskSets, own_curvature
from p2pfl.learn.columns.regression.time_grid import TimeGrid, TimeIntervals, octave_counts
from p2pfl.learn.columns.site_table import SiteTable
from p2pfl.privacy.protocols.exact import Summand, Total
from p2pfl.rounds.sums.method import Question

__all__ = ["COX", "CoxLearner", "CoxSettings"]

_UNMASKED = "course.baseline is 'common', whose sums can be those of one row if course.privacy is 'plain'"


@dataclass(frozen=True, slots=True, kw_only=True)
class CoxSettings(RegressionSettings):
    """The settings of `cox` (table [course])."""

    name: str = "cox"
    baseline: Literal["site", "common"] = "site"
    """`site`: each site has its own baseline hazard, and no time leaves it. `common`: all share one, and times are
    merged into intervals of at least `min_rows` events."""
    step: float = 0.0
    """With a common baseline, times are first rounded up to multiples of this. 0: a round step that suits the median,
    and at least 1 for whole times. It grows for far times."""
    weight: str = ""
    """A column of weights, like `weights` in R's coxph. Rows with a weight of 0 are dropped."""
    strata: tuple[str, ...] = ()
    """Columns whose combinations each have their own baseline hazard at each site."""
    entry: str = ""
    """A column with the time after which a row is at risk: for late entry, or for start and stop times."""
    errors: Literal["auto", "model", "robust"] = "auto"
    """The standard errors. `robust`: the sandwich estimate, with each data.person as a cluster. `auto`: robust if a
    weight is not whole, or if data.person comes with `weight`, `strata` or `entry`."""
    ph_test: Literal["none", "identity", "log"] = "none"
    """Test for proportional hazards: whether an effect changes with the time (`identity`), or with its logarithm."""

    def __post_init__(self) -> None:
        RegressionSettings.__post_init__(self)
        check_step(self.step)
        common = self.baseline == "common"
        require(common or not self.step, "course.step has no effect unless course.baseline is 'common'; leave it out")
        require(
            not common or self.privacy == "masked" or self.min_rows <= 1,
            f"{_UNMASKED}; choose the baseline 'site' or the privacy 'masked', or accept it with course.min_rows = 0",
        )


def _counts_rounded(asked: FitQuestion) -> bool:
    """Whether sites count the times that the grid rounds. With `min_rows`, all are merged anyway."""
    return asked.design.graded and asked.design.min_rows <= 1


class CoxLearner(RegressionLearner):
    """The method `cox`."""

    settings: CoxSettings
    result = CoxResult
    wanted = Wanted(label="classes", time=True, products=True)

    def __init__(self, settings: CoxSettings) -> None:
        self.settings, self._common = settings, settings.baseline == "common"
        self.adds_zeros = self._common  # only then do the censored rows have sums of their own

    def check(self, table: SiteTable, columns: Mapping[str, str]) -> None:
        """Raise ConfigError if a site's times or labels do not suit."""
        check_survival(table, columns, "cox")

    def share(self, asked: FitQuestion, rows: FitRows, least: int) -> Summand:
        """The share of a site. Sums by time leave it only if its course has a common baseline."""
        times, grid, intervals, hazards = rows.roles["time"], asked.grid, asked.intervals, asked.hazards
        if self._common and self.settings.privacy == "plain" and least > 1:
            raise CourseError(f"{_UNMASKED}; choose the baseline 'site', or let this site allow it with --min-rows 1")
        if asked.stage == "census":
            return Summand({"octaves": octave_counts(times)} if self._common else {})
        if asked.stage == "last":
            enough = persons_in(rows.persons, rows.labels > 0) >= asked.design.merged_rows  # else they tell few ranks
            units = event_units(rows.labels, rows.units, enough=enough)
            return Summand(reals={"quality": concordance_totals(rows.linear, times, rows.labels) * enough, **units})
        if asked.stage == "step" and not self._common:
            found, overshot = own_curvature(rows.terms, rows.linear, times, rows.labels)
            return Summand({"overshot": [overshot]}, found.reals())
        if self._common and grid and asked.stage == "grid":
            rounded = {"rounded": grid.rounded(times, rows.persons)} if _counts_rounded(asked) else {}
            return Summand({**grid.totals(times, rows.labels, rows.persons), **rounded})
        if self._common and grid and intervals:
            places, size = intervals.places(grid.cells(times), rows.labels, least), len(intervals.starts)
            own = RiskRows(rows.terms, rows.linear, rows.labels, places)
            if asked.stage == "risk":
                return Summand(reals={"risks": own.sums(size).ravel()})
            if hazards and len(hazards.cumulative) == len(hazards.spared) == size:
                return Summand({"overshot": [own.overshot]}, own.curvature(hazards).reals())
        raise CourseError(f"this question is none of cox with the baseline {self.settings.baseline!r}")

    def take(self, state: FitState, total: Total) -> Question | bytes:
        """Settle the intervals, make a step, or publish."""
        asked = state.asked
        if asked.stage == "last":
            return msgspec.json.encode(self._result(state, total))
        if asked.stage == "risk":
            assert asked.intervals is not None, "the grid comes first"
            sums = np.array(total.reals["risks"], np.float64).reshape(len(asked.intervals.starts), 2, -1)
            state.sets = RiskSets.of(sums, np.array(asked.intervals.events))
            asked.stage, asked.hazards = "step", state.sets.hazards
            return state.question()
        if asked.stage == "census":
            self.start_steps(state)
            if self._common:
                asked.stage, octaves = "grid", total.counts["octaves"]
                asked.grid = TimeGrid.over(octaves, self.settings.step, asked.design, whole=state.whole_times)
        elif asked.stage == "grid":
            intervals = TimeIntervals.of(total.counts["times"], asked.design.min_rows, total.counts.get("shares"))
            asked.stage, asked.intervals = "step", intervals
            state.rounded = total.counts["rounded"].tolist() if _counts_rounded(asked) else None
        else:
            found = state.sets.completed(Curvature.of(total)) if state.sets else Curvature.of(total)
            self.take_step(state, replace(found, deviance=math.inf) if total.counts["overshot"][0] else found)
        if self._common and asked.stage == "step":
            asked.stage, asked.hazards, state.sets = "risk", None, None
        return state.question()

    def _result(self, state: FitState, total: Total) -> CoxResult:
        asked, least = state.asked, state.asked.design.min_rows
        assert state.newton is not None, "the steps come first"
        if asked.intervals and least > 1:
            time = asked.design.roles["time"].name
            why = f"times are merged into {len(asked.intervals.starts)} intervals of {least} or more events"
            state.changes.append(DataChange("rounded", time, state.rows, why, "course.baseline"))
        elif asked.grid:
            state.changes += rounded_times(asked.design, asked.grid, state.rounded, whole=state.whole_times)
        state.notes += [REPEATS_NOTE] * state.repeats
        for term in asked.terms if state.moments and not state.few_dropped else ():  # else a mean would count those
            term.centre = state.moments[term.feature][0] if term.kind == "number" else term.centre
        quality = concordance_quality(np.array(total.reals["quality"], np.float64), total.reals)
        quality = None if state.few_censored else quality  # its interval tells the number of events
        return CoxResult(
            **state.published(),
            baseline=self.settings.baseline,
            coefficients=coefficients_of(asked.terms, asked.fitted, np.array(state.newton.inverse)),
            events=state.rows if state.few_censored else state.events,
            few_censored=state.few_censored,
            deviance=state.deviance,
            quality=quality.of_merged_rows() if quality and quality.rows < state.rows else quality,
        )


COX = learning_algorithm("cox", CoxSettings, CoxLearner)
"""Cox's regression of the time until an event, with hazard ratios, intervals and p-values. It is stratified by site
unless the course asks for a common baseline."""
