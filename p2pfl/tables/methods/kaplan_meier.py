"""Survival curves of the rows of all sites (Kaplan and Meier, 1958). After the preparation it asks for two sums:

the times between each two powers of two, which settle the grid
the events and censorings in each cell of the grid, for each group; with course.weight, also their weights
"""

import dataclasses
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import msgspec
import numpy as np
from msgspec import Struct
from msgspec.structs import replace
from numpy.typing import NDArray

from p2pfl.bounds import bounded
from p2pfl.data.changes import DataChange
from p2pfl.data.names import listed, places_of
from p2pfl.data.site_table import Numbers, SiteTable
from p2pfl.errors import CourseError
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.tables.methods.designs import group_blocks
from p2pfl.tables.methods.noisy.survival import NoisyCurves
from p2pfl.tables.methods.outcomes import (
    REPEATS_NOTE,
    OutcomeLearner,
    OutcomeSettings,
    check_times,
    check_two_values,
)
from p2pfl.tables.methods.preparing import Wanted, learning_algorithm
from p2pfl.tables.methods.questions import MAX_GROUPS
from p2pfl.tables.methods.records import counted, rounded_times, sentences
from p2pfl.tables.regression.survival import (
    SurvivalResult,
    curve_of,
    incidence_of,
    log_rank,
    numbers_at_risk,
    weighted_log_rank,
)
from p2pfl.tables.regression.time_grid import TimeGrid, octave_counts
from p2pfl.tables.regression.weighted_survival import CellWeights
from p2pfl.tables.results.layout import ticks
from p2pfl.tables.sums.added import AddedRows
from p2pfl.tables.sums.method import Question
from p2pfl.tables.variables.design import Design, Feature
from p2pfl.tables.variables.persons import PERSON, persons_in
from p2pfl.tables.variables.weights import check_scale, check_spread, check_weights, loads_of

__all__ = ["KAPLAN_MEIER", "KaplanMeierLearner", "KaplanMeierSettings"]

_MAX_WEIGHTED = 500_000  # sums of weights take 24 bytes each, and are slow to add


@dataclass(frozen=True, slots=True, kw_only=True)
class KaplanMeierSettings(OutcomeSettings):
    """The settings of `kaplan-meier` (table [course])."""

    name: str = "kaplan-meier"
    by: str = ""
    """A column whose values each get a curve. The log-rank test compares them."""
    censored: str = ""
    """The label's value for a row without an event. All other values are then competing events, and each gets its
    cumulative incidence; with `event`, only that one."""
    step: float = bounded(0.0, least=0, below=math.inf)
    """Times are rounded up to multiples of this. 0: a round step that suits the median, and at least 1 for whole times.
    It grows for far times."""
    weight: str = ""
    """A column of weights, like `weights` in R's survfit with `robust = TRUE`. The log-rank test is robust too. Rows
    with a weight of 0 are dropped."""


class _CurveQuestion(Struct):
    """The state and, without the number of rows, the question. Without a grid, it asks for the powers of two."""

    design: Design
    whole_times: bool
    grid: TimeGrid | None = None

    def encoded(self) -> Question:
        state, content = map(msgspec.msgpack.encode, (self, replace(self, design=replace(self.design, rows=0))))
        return Question(state, content, same_round=self.grid is None)


def _groups(design: Design) -> list[str]:
    """The names of the curves. Raises CourseError."""
    if (by := design.roles.get("by")) is None:
        return ["all"]
    if not 0 < len(by.values or ()) <= MAX_GROUPS:
        raise CourseError(
            f"course.by is {by.name!r}, which has {len(by.values or ())} values that {max(1, design.min_rows)} rows of "
            f"a site share; name a column with 1 to {MAX_GROUPS} such values"
        )
    return by.terms()


class KaplanMeierLearner(OutcomeLearner):
    """The method `kaplan-meier`."""

    settings: KaplanMeierSettings
    result = SurvivalResult

    def __init__(self, settings: KaplanMeierSettings) -> None:
        self.settings = settings
        label: Literal["outcomes", "classes"] = "outcomes" if settings.censored else "classes"
        roles = {"by": settings.by, "weight": settings.weight}
        self.wanted = Wanted(label=label, time=True, roles=roles, features=False)

    def check(self, table: SiteTable, columns: Mapping[str, str]) -> None:
        """Raise ConfigError if a site's times or labels do not suit."""
        if not self.settings.censored:
            check_two_values(table, columns["label"], "kaplan-meier", ", or set course.censored for competing events")
        check_times(table, columns)
        if "weight" in columns:
            check_weights(table.columns[columns["weight"]].cells, columns["weight"])

    def begin(self, design: Design, counts: Mapping[str, list[int]]) -> Question:
        """Ask for the powers of two."""
        _groups(design)
        design = self._with_causes(design, counts) if self.settings.censored else self.with_event(design)
        return _CurveQuestion(design, not counts[design.roles["time"].name][2]).encoded()

    def _with_causes(self, design: Design, counts: Mapping[str, list[int]]) -> Design:
        """The design whose label has the censored value first, and then `course.event`. Raises CourseError."""
        assert design.label is not None, "the method has a label"
        name, values, first = design.label.name, list(design.label.values or ()), []
        if counts[name][-2] or len(values) > MAX_GROUPS:  # to leave out a rare event would bias the other curves
            raise CourseError(
                f"data.label is {name!r}, which has more than {MAX_GROUPS} values, or one that no site has "
                f"{max(1, design.min_rows)} times; merge rare values, or list all in data.labels"
            )
        for setting, value in (("censored", self.settings.censored), ("event", self.settings.event)):
            if value and (place := places_of([value], values)[0]) < 0:
                raise CourseError(f"course.{setting} is {value!r}; choose a value of {name!r}: {listed(values)}")
            first += [values.pop(place)] if value else []
        return replace(design, label=replace(design.label, values=first + values))

    def _members(self, design: Design, table: SiteTable) -> tuple[Numbers, NDArray[np.bool_]]:
        """The group of each row, and the rows that count."""
        groups = design.column("by", table) if self.settings.by else np.zeros(len(table))
        used = (groups < len(_groups(design))) & ~np.isnan(design.column("time", table) + design.labels(table))
        if self.settings.weight:
            used &= design.column("weight", table) > 0
        return groups, used

    def design_key(self, question: bytes) -> bytes:
        """See DesignedMethod."""
        return msgspec.msgpack.encode(msgspec.msgpack.decode(question, type=_CurveQuestion).design)

    def added(self, question: bytes, table: SiteTable) -> AddedRows:
        """See DesignedMethod. The steps of a curve are merged, so only its rows and their weights can show a person."""
        design = msgspec.msgpack.decode(question, type=_CurveQuestion).design
        self.own_limit(design, table)
        groups, used = self._members(design, table)
        weights = design.column("weight", table)[used] if self.settings.weight else None
        blocks = group_blocks(_groups(design), np.flatnonzero(used), groups[used].astype(np.int64), [], weights)
        return AddedRows(blocks, design.min_rows)

    def answer(self, question: bytes, table: SiteTable, history: Sequence[bytes] = ()) -> Summand:
        """The counts of a site. It counts on no finer grid than that of its course."""
        asked = msgspec.msgpack.decode(question, type=_CurveQuestion)
        design, grid = asked.design, asked.grid
        self.own_limit(design, table)
        times, events, size = design.column("time", table), design.labels(table), len(_groups(design))
        groups, used = self._members(design, table)
        if grid is None:
            return Summand({"octaves": octave_counts(times[used])})
        if grid.step < self.settings.step:
            raise CourseError(f"the question has a finer grid than course.step, which is {self.settings.step:g}")
        members, persons = [used & (groups == group) for group in range(size)], table.persons
        kinds = len(design.label.values or ()) if design.label else 0
        if not 2 <= kinds <= (MAX_GROUPS if self.settings.censored else 2):
            raise CourseError("the question is about other outcomes than the course")
        found = [grid.totals(times[at], events[at], None if persons is None else persons[at], kinds) for at in members]
        counts = {name: np.concatenate([each[name] for each in found]) for name in found[0]}
        if persons is not None:
            counts["persons"] = np.array([persons_in(persons, rows) for rows in (*members, ~used & ~np.isnan(events))])
        counts["rounded"] = np.array(grid.rounded(times[used], None if persons is None else persons[used]))
        if not self.settings.weight:
            return Summand(counts)
        if (width := size * kinds * grid.size) > _MAX_WEIGHTED:
            raise CourseError(f"with course.weight, all curves may have {_MAX_WEIGHTED:,} cells; raise course.step")
        places = (groups * kinds + events)[used].astype(np.int64) * grid.size + grid.cells(times[used])
        weights = design.column("weight", table)[used]
        parts = {"weights": weights, "squares": weights * weights}
        if persons is not None:
            parts["loads"] = loads_of(weights, persons[used])
        return Summand(counts, {name: np.bincount(places, each, width).astype(float) for name, each in parts.items()})

    def advance(self, state: bytes, total: Total) -> Question | bytes:
        """Settle the grid, or publish."""
        asked = msgspec.msgpack.decode(state, type=_CurveQuestion)
        if asked.grid is not None:
            return msgspec.json.encode(_result(asked, asked.grid, total, self.settings))
        asked.grid = TimeGrid.over(total.counts["octaves"], self.settings.step, asked.design, whole=asked.whole_times)
        return asked.encoded()


def _weights(total: Total, shape: tuple[int, ...], kept: list[int], least: int, name: str) -> dict[int, CellWeights]:
    """Those of the groups that get a curve. Raises CourseError."""
    parts = {key: np.array(each, np.float64).reshape(shape) for key, each in total.reals.items()}
    sums, squares = parts["weights"], parts["squares"]
    loads = parts.get("loads", squares)
    check_scale(squares[kept].sum((1, 2)).min(), name)
    check_spread(sums[kept].sum((1, 2)), loads[kept].sum((1, 2)), least)
    return {group: CellWeights(sums[group], squares[group], loads[group]) for group in kept}


def _result(asked: _CurveQuestion, grid: TimeGrid, total: Total, settings: KaplanMeierSettings) -> SurvivalResult:
    totals = total.counts
    design, whole = asked.design, asked.whole_times
    least, names = max(1, design.min_rows), _groups(design)
    counts = totals["times"].reshape(len(names), -1, grid.size)
    shares = totals["shares"].reshape(counts.shape) if "shares" in totals and least > 1 else counts * PERSON
    sizes = counts.sum((1, 2))
    *persons, outside = totals.get("persons", np.append(sizes, design.rows)).tolist()
    kept = [group for group, count in enumerate(persons) if count >= least]
    if not kept:
        raise CourseError(f"no group has {least} rows with a value in data.time; fill in the times, or add rows")
    weights = _weights(total, counts.shape, kept, least, settings.weight) if settings.weight else {}
    changes = rounded_times(design, grid, totals["rounded"].tolist(), whole=whole)
    if sizes[kept].sum() < sizes.sum():  # the count would tell the rows of the small groups
        changes = [dataclasses.replace(each, count=None) for each in changes]
    if left := design.rows - int(counts[kept].sum()):
        by = "by" in design.roles
        reason = "their time is missing" + ", or their group is missing or rare" * by
        why = reason + ", or their weight is missing or 0" * bool(weights), "data.categories" * by
        changes.insert(0, DataChange("rows_dropped", None, counted(left, min(left, outside), least), *why))
    if settings.censored and design.label:
        causes = dict(enumerate(design.label.terms()[1 : 2 if settings.event else None], 1))
        curves = [incidence_of(names[at], counts[at], grid, least, shares[at], causes, weights.get(at)) for at in kept]
    else:
        curves = [curve_of(names[at], counts[at], grid, least, shares[at], weights.get(at)) for at in kept]
    end, unit = max(each.end for each in curves), settings.step or 1.0
    marks = unit * np.array(ticks(0.0, end / unit, 8))
    cells = np.unique(grid.cells(marks[marks <= end]))
    times = tuple(map(grid.time, cells))
    for group, curve in zip(kept, curves, strict=True):
        curve.at_risk = numbers_at_risk(counts[group], shares[group], cells, least)
    notes = sentences(changes) + [REPEATS_NOTE] * (sum(persons) < int(sizes.sum()))
    lacking = [group for group in curves if any(each.events and not each.steps for each in group.causes)]
    lacking += (group for group in curves if group.events and not (group.steps or group.causes))
    uneven = ", or a few of them have most of the weight" * bool(weights)
    notes += [f"{each.name!r} has too few events for a curve{uneven}" for each in lacking]
    test = None
    if len(kept) > 1 and not settings.censored:
        test = weighted_log_rank(list(weights.values())) if weights else log_rank(counts[kept])
    design = replace(design.changed(Feature.bare), rows=int(sizes[kept].sum()), changes=[*design.changes, *changes])
    return SurvivalResult(design=design, step=grid.step, curves=curves, log_rank=test, risk_times=times, notes=notes)


KAPLAN_MEIER = learning_algorithm("kaplan-meier", KaplanMeierSettings, KaplanMeierLearner, NoisyCurves)
"""Survival curves with 95 % bands and medians, for all rows or by group, with the log-rank test; or the cumulative
incidence of competing events. Steps are merged until each has `min_rows` events."""
