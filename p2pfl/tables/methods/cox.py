"""Cox's proportional hazards model over the rows of all sites, by Newton's method; see regressing.py.

By default each site is a stratum, and no time leaves it. A common baseline needs further sums:

    grid        once: the events and censorings in each cell of a grid, which are then merged into intervals
    risk        before each step: the risks of the rows that leave in each interval
    means       for robust errors: the same once more, at the final coefficients

So it deviates from the pooled model, unless `min_rows` is at most 1: the events of an interval count as tied.

With weights, strata, late entry or a test of proportional hazards, two sums come before the steps; see support.py:

    compared    the persons behind each term
    weights     the sums of their weights
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal

import msgspec
import numpy as np

from p2pfl.bounds import bounded
from p2pfl.data.changes import DataChange
from p2pfl.data.site_table import Numbers, SiteTable
from p2pfl.errors import CourseError, require
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.tables.methods.cluster_notes import cluster_notes
from p2pfl.tables.methods.designs import at_risk
from p2pfl.tables.methods.knots import FittedWithKnots
from p2pfl.tables.methods.outcomes import REPEATS_NOTE, check_times, check_two_values
from p2pfl.tables.methods.preparing import Wanted, learning_algorithm
from p2pfl.tables.methods.records import rounded_times
from p2pfl.tables.methods.regressing import FitQuestion, FitRows, FitState, RegressionLearner, RegressionSettings
from p2pfl.tables.methods.support import check_compared, compared_rows, is_dominated, pooled_rows, weight_sums
from p2pfl.tables.regression.estimates import CoxResult, coefficients_of, covariance_of
from p2pfl.tables.regression.newton import Curvature, symmetric, upper_half
from p2pfl.tables.regression.partial_likelihood import PartialLikelihood, hazards_tests, trend_sums
from p2pfl.tables.regression.risk_sets import Hazards, RiskRows, RiskSets, own_curvature
from p2pfl.tables.regression.time_grid import TimeGrid, TimeIntervals, octave_counts
from p2pfl.tables.sums.added import AddedRows
from p2pfl.tables.sums.method import Question
from p2pfl.tables.variables.design import Design
from p2pfl.tables.variables.follow_up import FollowUp
from p2pfl.tables.variables.measuring import concordance_quality, event_units, ranking_totals
from p2pfl.tables.variables.persons import person_sums, persons_in
from p2pfl.tables.variables.portable import gram, portable_log, product
from p2pfl.tables.variables.weights import check_scale

__all__ = ["COX", "CoxLearner", "CoxSettings"]

_SUPPORT, _TOGETHER = ("compared", "weights"), "at all sites together"
_RISKS = ("risk", "means")
_UNMASKED = "course.baseline is 'common', whose sums can be those of one row if course.privacy is 'plain'"


@dataclass(frozen=True, slots=True, kw_only=True)
class CoxSettings(RegressionSettings):
    """The settings of `cox` (table [course])."""

    name: str = "cox"
    baseline: Literal["site", "common"] = "site"
    """`site`: each site has its own baseline hazard, and no time leaves it. `common`: all share one, and times are
    merged into intervals of at least `min_rows` events."""
    step: float = bounded(0.0, least=0, below=math.inf)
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
        common = self.baseline == "common"
        require(common or not self.step, "course.step has no effect unless course.baseline is 'common'; leave it out")
        require(
            not common or self.privacy == "masked" or self.min_rows <= 1,
            f"{_UNMASKED}; choose the baseline 'site' or the privacy 'masked', or accept it with course.min_rows = 0",
        )
        require(all(self.strata), "course.strata has an empty name; list columns, or leave it out")
        require(
            not common or not (self.strata or self.entry or self.ph_test != "none"),
            "course.baseline is 'common', which has no strata, entry or ph_test; choose 'site'",
        )
        require(self.ph_test == "none" or not self.l2, "course.ph_test does not hold with course.l2; leave one out")

    @property
    def is_extended(self) -> bool:
        """Whether the rows can count unequally in a sum."""
        return bool(self.weight or self.strata or self.entry) or self.ph_test != "none"


def _counts_rounded(asked: FitQuestion) -> bool:
    """Whether sites count the times that the grid rounds. With `min_rows`, all are merged anyway."""
    return asked.design.min_rows <= 1


def site_curvature(rows: FitRows) -> tuple[Curvature, bool]:
    """The curvature of a site with its own baseline, and whether the coefficients have overshot."""
    if len(rows.roles) == 1:  # running sums suffice, and are faster
        return own_curvature(rows.terms, rows.linear, rows.roles["time"], rows.labels)
    fit = PartialLikelihood(FollowUp(rows.roles, rows.labels), rows.terms, rows.linear)
    return fit.curvature(), fit.overshot


def _scores(rows: FitRows, residuals: Numbers) -> dict[str, Numbers]:
    """The sum of the outer products of the clusters' residuals."""
    scores = person_sums(rows.persons, residuals)
    return {"scores": upper_half(gram(scores, np.ones(len(scores))))}


def _check_weights(sums: Mapping[str, object], least: int, where: str) -> None:
    for name, fix in (("weight", "truncate the largest weights"), ("ph_test", "choose 'log', or censor far times")):
        if is_dominated(sums.get(name, ()), least):
            few = f"course.{name} lets a few rows or persons outweigh the others {where}, so that sums would show them"
            raise CourseError(few, remedy=f"{fix}, or lower course.min_rows")


class CoxLearner(RegressionLearner):
    """The method `cox`."""

    settings: CoxSettings
    result = CoxResult

    def __init__(self, settings: CoxSettings) -> None:
        self.settings, self._common = settings, settings.baseline == "common"
        self.adds_zeros = self._common  # only then do the censored rows have sums of their own
        strata = {f"strata {at}": name for at, name in enumerate(settings.strata)}
        roles = {"weight": settings.weight, "entry": settings.entry, **strata}
        self.wanted = Wanted(label="classes", time=True, roles=roles, products=True)

    def check(self, table: SiteTable, columns: Mapping[str, str]) -> None:
        """Raise ConfigError if a site's times or labels do not suit."""
        check_two_values(table, columns["label"], "cox", ", which says whether the event happened")
        check_times(table, columns)
        super().check(table, columns)
        if "entry" in columns:
            entry, given = table.columns[columns["entry"]], f"course.entry is {columns['entry']!r}"
            require(not entry.date, f"{given}, which has dates; name a column of durations, in the unit of data.time")
            late = entry.cells >= table.columns[columns["time"]].cells
            require(not late.any(), f"{given}, which is not always before data.time; drop such rows with data.where")

    def _is_robust(self, design: Design, *, fractions: bool) -> bool:
        """Whether the errors are robust. `fractions`: whether a weight is not whole."""
        needed = fractions or (design.by_person and len(design.roles) > 1)
        return needed if self.settings.errors == "auto" else self.settings.errors == "robust"

    def _needs_scores(self, design: Design) -> bool:
        """Whether the errors can be robust, as far as a site's own course tells."""
        return self._is_robust(design, fractions=bool(self.settings.weight))

    def _trend(self, rows: FitRows) -> Numbers:
        """The function of time in the test of proportional hazards, at each event."""
        times, is_log = rows.roles["time"][rows.labels > 0], self.settings.ph_test == "log"
        if is_log and not times.all():
            raise CourseError("course.ph_test is 'log', but an event has the time 0", remedy="choose 'identity'")
        return portable_log(times) if is_log else times

    def _support(self, asked: FitQuestion, rows: FitRows, least: int) -> Summand:
        """The share in the stage `compared` or `weights`. Without masks, the site's own rows must pass both checks."""
        own = FollowUp(rows.roles, rows.labels)
        sets = list((pooled_rows if self._common else compared_rows)(own, asked.terms, rows.terms))
        counts = [persons_in(rows.persons, each) for each in sets]
        sums = {"total": weight_sums(own.weights, None)}
        if self.settings.weight:
            sums["weight"] = [part for each in sets for part in weight_sums(own.weights * each, rows.persons)]
        if self.settings.ph_test != "none":
            trend = own.weights * own.events * np.any(sets, 0)
            trend[own.events] *= np.abs(self._trend(rows))
            sums["ph_test"] = weight_sums(trend, rows.persons)
        if self.settings.privacy == "plain":
            check_compared(counts, asked.terms, least, where := "at this site, whose sums are not masked")
            _check_weights(sums, least, where)
        fractions = [bool((own.weights % 1).any())]
        return Summand({"compared": counts}) if asked.stage == "compared" else Summand({"fractions": fractions}, sums)

    def _inference(self, asked: FitQuestion, rows: FitRows, least: int) -> dict[str, Numbers]:
        """The last sums for robust errors and for the test, as far as the site's own course can need them."""
        robust = self._needs_scores(asked.design)
        tests = self.settings.ph_test != "none"
        if not robust and not tests:
            return {}
        if self._common:
            own, size = self._by_interval(asked, rows, least)
            return _scores(rows, own.residuals(self._hazards(asked, size, 3 * size * len(asked.terms))))
        fit = PartialLikelihood(FollowUp(rows.roles, rows.labels), rows.terms, rows.linear)
        found = trend_sums(fit, self._trend(rows)) if tests else {}
        return found | _scores(rows, fit.residuals()) if robust else found

    def compared(self, added: AddedRows, roles: Mapping[str, Numbers], labels: Numbers) -> AddedRows:
        """A common baseline compares the rows of all sites."""
        return added if self._common else at_risk(added, FollowUp(roles, labels))

    def share(self, asked: FitQuestion, rows: FitRows, least: int) -> Summand:
        """The share of a site. Sums by time leave it only if its course has a common baseline."""
        if self._common and self.settings.privacy == "plain" and least > 1:
            raise CourseError(
                _UNMASKED, remedy="choose the baseline 'site', or let this site allow it with --min-rows 1"
            )
        if asked.stage == "census":
            return Summand({"octaves": octave_counts(rows.roles["time"])} if self._common else {})
        if self.settings.is_extended and (asked.stage in _SUPPORT or self.settings.privacy == "plain"):
            support = self._support(asked, rows, least)
            if asked.stage in _SUPPORT:
                return support
        if asked.stage == "last":
            enough = persons_in(rows.persons, rows.labels > 0) >= asked.design.merged_rows  # else they tell few ranks
            units = event_units(rows.labels, rows.units, enough=enough)
            quality = ranking_totals(rows.linear, rows.roles, rows.labels) * enough
            return Summand(reals={"quality": quality, **units, **self._inference(asked, rows, least)})
        if asked.stage == "step" and not self._common:
            found, overshot = site_curvature(rows)
            return Summand({"overshot": [overshot]}, found.reals())
        return self._share_by_time(asked, rows, least)

    def _share_by_time(self, asked: FitQuestion, rows: FitRows, least: int) -> Summand:
        times, grid = rows.roles["time"], asked.grid
        if self._common and grid and asked.stage == "grid":
            rounded = {"rounded": grid.rounded(times, rows.persons)} if _counts_rounded(asked) else {}
            return Summand({**grid.totals(times, rows.labels, rows.persons), **rounded})
        own, size = self._by_interval(asked, rows, least)
        if asked.stage in _RISKS:
            events = {"events": own.event_weights(size)} if self.settings.weight else {}
            return Summand(reals={"risks": own.sums(size).ravel(), **events})
        return Summand({"overshot": [own.overshot]}, own.curvature(self._hazards(asked, size)).reals())

    def _by_interval(self, asked: FitQuestion, rows: FitRows, least: int) -> tuple[RiskRows, int]:
        """The rows in the intervals of a common baseline, and the number of these. Raises CourseError."""
        if not (self._common and asked.grid and asked.intervals):
            raise self._foreign()
        places = asked.intervals.places(asked.grid.cells(rows.roles["time"]), rows.labels, least)
        own = RiskRows(rows.terms, rows.linear, rows.labels, places, rows.roles.get("weight", 1.0))
        return own, len(asked.intervals.starts)

    def _hazards(self, asked: FitQuestion, size: int, means: int = 0) -> Hazards:
        """Those of the question. Raises CourseError unless they have so many intervals and means."""
        hazards = asked.hazards
        if not (hazards and len(hazards.cumulative) == len(hazards.spared) == size and len(hazards.means) == means):
            raise self._foreign()
        return hazards

    def _foreign(self) -> CourseError:
        return CourseError(f"this question is none of cox with the baseline {self.settings.baseline!r}")

    def take(self, state: FitState, total: Total) -> Question | bytes:
        """Settle the intervals, make a step, or publish."""
        asked = state.asked
        if asked.stage == "last":
            return msgspec.json.encode(self._result(state, total))
        if asked.stage in _RISKS:
            assert asked.intervals is not None, "the grid comes first"
            sums = np.array(total.reals["risks"], np.float64).reshape(len(asked.intervals.starts), 2, -1)
            weights = np.array(total.reals["events"], np.float64) if self.settings.weight else None
            is_final = asked.stage == "means"
            state.sets = RiskSets.of(sums, np.array(asked.intervals.events), weights, means=is_final)
            asked.stage = "last" if is_final else "step"
            asked.hazards = state.sets.hazards
            return state.question()
        if asked.stage == "census":
            self.start_steps(state)
            asked.stage = "compared" if self.settings.is_extended else "step"
            if self._common:
                octaves = total.counts["octaves"]
                asked.grid = TimeGrid.over(octaves, self.settings.step, asked.design, whole=state.whole_times)
        elif asked.stage == "compared":
            check_compared(total.counts["compared"], asked.terms, asked.design.min_rows, _TOGETHER)
            asked.stage = "weights"
        elif asked.stage == "weights":
            _check_weights(total.reals, asked.design.min_rows, _TOGETHER)
            weight, squares = map(float, total.reals["total"])
            check_scale(squares, self.settings.weight)
            state.whole_weights = not total.counts["fractions"][0]
            self.start_steps(state, unit=weight / state.rows)
        elif asked.stage == "grid":
            intervals = TimeIntervals.of(total.counts["times"], asked.design.min_rows, total.counts.get("shares"))
            asked.stage, asked.intervals = "step", intervals
            state.rounded = total.counts["rounded"].tolist() if _counts_rounded(asked) else None
        else:
            found = state.sets.completed(Curvature.of(total)) if state.sets else Curvature.of(total)
            self.take_step(state, replace(found, deviance=math.inf) if total.counts["overshot"][0] else found)
        if self._common:
            self._ask_by_time_first(state)
        return state.question()

    def _ask_by_time_first(self, state: FitState) -> None:
        """With a common baseline, a step and the robust errors each need another sum before them."""
        asked = state.asked
        if asked.stage == "step":
            asked.stage = "risk" if asked.intervals else "grid"
            asked.hazards = state.sets = None
        elif asked.stage == "last" and self._needs_scores(asked.design):
            asked.stage = "means"

    def _result(self, state: FitState, total: Total) -> CoxResult:
        asked, least = state.asked, state.asked.design.min_rows
        assert state.newton is not None, "the steps come first"
        if asked.intervals and least > 1:
            time = asked.design.roles["time"].name
            why = f"times are merged into {len(asked.intervals.starts)} intervals of {least} or more events"
            state.changes.append(DataChange("rounded", time, state.rows, why, "course.baseline"))
        elif asked.grid:
            state.changes += rounded_times(asked.design, asked.grid, state.rounded, whole=state.whole_times)
        covariance = inverse = np.array(state.newton.inverse)
        if robust := self._is_robust(asked.design, fractions=not state.whole_weights):
            covariance = product(inverse, product(symmetric(np.array(total.reals["scores"], np.float64)), inverse))
            state.notes += cluster_notes(state)
        elif state.repeats:
            state.notes.append(f'{REPEATS_NOTE}; set course.errors = "robust"')
        columns = [term.group or asked.design.features[term.feature].name for term in asked.terms]
        tests = [] if self.settings.ph_test == "none" else hazards_tests(total, inverse, columns)
        if tests and robust:
            state.notes.append("as in R, the test of proportional hazards is not robust, so it is only a guide")
        for term in asked.terms if state.moments and not state.few_dropped else ():  # else a mean would count those
            term.centre = state.moments[term.feature][0] if term.kind == "number" else term.centre
        quality = concordance_quality(np.array(total.reals["quality"], np.float64), total.reals)
        quality = None if state.few_censored else quality  # its interval tells the number of events
        return CoxResult(
            **state.published(),
            baseline=self.settings.baseline,
            coefficients=coefficients_of(asked.terms, asked.fitted, covariance),
            covariance=None if state.few_in_cell else covariance_of(asked.terms, covariance),
            errors="robust" if robust else "model",
            ph_transform=self.settings.ph_test,
            ph_tests=tuple(tests),
            events=state.rows if state.few_censored else state.events,
            few_censored=state.few_censored,
            deviance=state.deviance,
            quality=quality.of_merged_rows() if quality and quality.rows < state.rows else quality,
        )


COX = learning_algorithm("cox", CoxSettings, CoxLearner, kind=FittedWithKnots)
"""Cox's regression of the time until an event, with hazard ratios, intervals and p-values. It is stratified by site
unless the course asks for a common baseline."""
