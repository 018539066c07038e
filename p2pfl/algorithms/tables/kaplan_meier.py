"""Survival curves of the rows of all sites (Kaplan and Meier, 1958). After the preparation it asks for two sums:

the times between each two powers of two, which settle the grid
the events and censorings in each cell of the grid, for each group
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec
import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from p2pfl.algorithms.tables.noisy.survival import NoisyCurves
from p2pfl.algorithms.tables.outcomes import REPEATS_NOTE, OutcomeLearner, OutcomeSettings, check_step, check_survival
from p2pfl.algorithms.tables.preparing import Wanted, learning_algorithm
from p2pfl.algorithms.tables.questions import MAX_GROUPS
from p2pfl.algorithms.tables.records import counted, rounded_times, sentences
from p2pfl.data.changes import DataChange
from p2pfl.errors import CourseError
from p2pfl.learn.columns.design import Design, Feature
from p2pfl.learn.columns.persons import PERSON, persons_in
from p2pfl.learn.columns.regression.survival import SurvivalResult, curve_of, log_rank
from p2pfl.learn.columns.regression.time_grid import TimeGrid, octave_counts
from p2pfl.learn.columns.site_table import Counts, SiteTable
from p2pfl.privacy.protocols.exact import Summand, Total
from p2pfl.rounds.sums.method import Question

__all__ = ["KAPLAN_MEIER", "KaplanMeierLearner", "KaplanMeierSettings"]


@dataclass(frozen=True, slots=True, kw_only=True)
class KaplanMeierSettings(OutcomeSettings):
    """The settings of `kaplan-meier` (table [course])."""

    name: str = "kaplan-meier"
    by: str = ""
    """A column whose values each get a curve. The log-rank test compares them."""
    step: float = 0.0
    """Times are rounded up to multiples of this. 0: a round step that suits the median, and at least 1 for whole times.
    It grows for far times."""

    def __post_init__(self) -> None:
        OutcomeSettings.__post_init__(self)
        check_step(self.step)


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
        self.wanted = Wanted(label="classes", time=True, roles={"by": settings.by}, features=False)

    def check(self, table: SiteTable, columns: Mapping[str, str]) -> None:
        """Raise ConfigError if a site's times or labels do not suit."""
        check_survival(table, columns, "kaplan-meier")

    def begin(self, design: Design, counts: Mapping[str, list[int]]) -> Question:
        """Ask for the powers of two."""
        _groups(design)
        return _CurveQuestion(self.with_event(design), not counts[design.roles["time"].name][2]).encoded()

    def answer(self, question: bytes, table: SiteTable, history: Sequence[bytes] = ()) -> Summand:
        """The counts of a site. It counts on no finer grid than that of its course."""
        asked = msgspec.msgpack.decode(question, type=_CurveQuestion)
        design, grid = asked.design, asked.grid
        self.own_limit(design, table)
        times, events, size = design.column("time", table), design.labels(table), len(_groups(design))
        groups = design.column("by", table) if self.settings.by else np.zeros(len(table))
        used = (groups < size) & ~np.isnan(times + events)
        if grid is None:
            return Summand({"octaves": octave_counts(times[used])})
        if grid.step < self.settings.step:
            raise CourseError(f"the question has a finer grid than course.step, which is {self.settings.step:g}")
        members, persons = [used & (groups == group) for group in range(size)], table.persons
        found = [grid.totals(times[rows], events[rows], None if persons is None else persons[rows]) for rows in members]
        counts = {name: np.concatenate([each[name] for each in found]) for name in found[0]}
        if persons is not None:
            counts["persons"] = np.array([persons_in(persons, rows) for rows in (*members, ~used & ~np.isnan(events))])
        if design.graded:
            counts["rounded"] = np.array(grid.rounded(times[used], None if persons is None else persons[used]))
        return Summand(counts)

    def advance(self, state: bytes, total: Total) -> Question | bytes:
        """Settle the grid, or publish."""
        asked = msgspec.msgpack.decode(state, type=_CurveQuestion)
        if asked.grid is not None:
            return msgspec.json.encode(_result(asked.design, asked.grid, total.counts, whole=asked.whole_times))
        asked.grid = TimeGrid.over(total.counts["octaves"], self.settings.step, asked.design, whole=asked.whole_times)
        return asked.encoded()


def _result(design: Design, grid: TimeGrid, totals: Mapping[str, Counts], *, whole: bool) -> SurvivalResult:
    least, names = max(1, design.min_rows), _groups(design)
    counts = totals["times"].reshape(-1, 2, grid.size)
    shares, sizes = totals.get("shares", counts * PERSON).reshape(counts.shape), counts.sum((1, 2))
    *persons, outside = totals.get("persons", np.append(sizes, design.rows)).tolist()
    kept = [group for group, count in enumerate(persons) if count >= least]
    if not kept:
        raise CourseError(f"no group has {least} rows with a value in data.time; fill in the times, or add rows")
    changes = rounded_times(design, grid, totals["rounded"].tolist() if design.graded else None, whole=whole)
    if sizes[kept].sum() < sizes.sum():  # the count would tell the rows of the small groups
        changes = [dataclasses.replace(each, count=None) for each in changes]
    if left := design.rows - int(counts[kept].sum()):
        by = "by" in design.roles
        why = "their time is missing" + ", or their group is missing or rare" * by, "data.categories" * by
        changes.insert(0, DataChange("rows_dropped", None, counted(left, min(left, outside), least), *why))
    curves = [curve_of(names[group], counts[group], grid, least, shares[group]) for group in kept]
    notes = sentences(changes) + [REPEATS_NOTE] * (sum(persons) < int(sizes.sum()))
    notes += [f"{each.name!r} has too few events for a curve" for each in curves if each.events and not each.steps]
    test = log_rank(counts[kept]) if len(kept) > 1 else None
    design = replace(design.changed(Feature.bare), rows=int(sizes[kept].sum()), changes=[*design.changes, *changes])
    return SurvivalResult(design=design, step=grid.step, curves=curves, log_rank=test, notes=notes)


KAPLAN_MEIER = learning_algorithm("kaplan-meier", KaplanMeierSettings, KaplanMeierLearner, NoisyCurves)
"""Survival curves with 95 % bands and medians, for all rows or by group, with the log-rank test. Steps are merged
until each has `min_rows` events."""
