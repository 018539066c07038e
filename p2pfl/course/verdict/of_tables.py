"""Makes the verdict on the model of a method on tables. The method itself has pooled the metrics, in its last sum."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, Literal

import msgspec
import numpy as np

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup
from p2pfl.course.runs.method_results import method_of, reading_result, result_of
from p2pfl.course.verdict.findings import FEW_ROWS, FORCE, MAX_SITES, Comparison, SiteGain, Verdict, split_of
from p2pfl.data.held_out import RowUnits
from p2pfl.data.names import places_of
from p2pfl.data.site_table import Numbers, SiteTable
from p2pfl.errors import P2pflError
from p2pfl.host.monitoring.words import counted
from p2pfl.learn.evaluation.totals import Quality
from p2pfl.privacy.spec import PrivacySpec
from p2pfl.tables.results.method_result import TableModel
from p2pfl.tables.results.shown import ForestPlot
from p2pfl.tables.sums.engine import TableNode
from p2pfl.tables.sums.method import run_alone
from p2pfl.tables.variables.measuring import label_predictions, related_rows

__all__ = ["table_verdict"]

# The limits of `auto`, in cells times rounds. They stand for some seconds on one core, and for one where a table is
# only dealt to simulated sites.
_MAX_WORK, _MAX_TRIAL_WORK = 1e8, 1e7
_SITE_WORK = 20_000  # a round costs as much as so many cells, however small the table is
_NEWTON_STEPS = 10
_OF_NOISE = ("rounds", "depth", "bins", "lr")
_LESS_NOISE = "measure it on rows of your own with p2pfl evaluate, raise privacy.epsilon, or bring more rows"
_UNKNOWN_CLASS = -30.0  # the logit of a class that a site has too few rows of


def table_verdict(
    setup: Setup, report: Mapping[str, Any], compare: Literal["auto", "always", "never"], seat: int | None = None
) -> dict[str, Any]:
    """The entry `verdict` for a report.json with these contents; no entry unless its model has a label.

    `seat`: that of this host; None in a simulation. Nothing leaves the host. Raises ConfigError.
    """
    model = result_of(report)
    if not isinstance(model, TableModel) or model.design.label is None:
        return {}
    with reading_result(method_of(report)):
        classes = model.design.label.values or [] if model.predicts == "label" else []
        return {"verdict": _TableJudge(setup, model, compare, seat).verdict(len(classes)).entries(classes, seat)}


@dataclass(frozen=True)
class _TableJudge:
    setup: Setup
    model: TableModel
    compare: Literal["auto", "always", "never"]
    seat: int | None

    @property
    def _holds_out(self) -> bool:
        return bool(getattr(self.model, "holdout", 0))

    @property
    def _more_held_out(self) -> str:
        return ", or raise course.holdout" * self._holds_out

    @property
    def _has_intervals(self) -> bool:
        return bool(_widths(self.model))

    def verdict(self, classes: int) -> Verdict:
        quality, noisy = self.model.quality, not self.setup.config.privacy.plain
        if quality is None and noisy:
            drowned = "the noise drowns the measured rows, though the model may be good"
            return Verdict(scope=f"{drowned}; {_LESS_NOISE}{self._more_held_out}")
        if quality is None:
            mend = "raise course.holdout" if hasattr(self.model, "holdout") else "add rows"
            return Verdict(scope=f"the sites have too few rows to measure the model on; {mend}")
        if not quality.is_sound(classes, risks=self.model.predicts == "risk"):
            return Verdict(scope="the metrics in the result are malformed")
        comparison, notes = self._compared(quality)
        if not self._holds_out:
            notes.append("the model has learned from these rows, so it will do less well on new ones")
        elif self.setup.config.shape.settings.patience:
            notes.append("course.patience chose the trees by these rows, so the metrics may be slightly too good")
        return Verdict(
            quality=quality,
            scope=f"pooled over {counted(self.model.design.site_count, 'site')}{', with noise' * noisy}",
            split=(split_of(self.setup.config.data) or RowUnits("equal rows", np.zeros(0)).words) * self._holds_out,
            on_training_rows=not self._holds_out,
            cause=self._cause(quality),
            comparison=comparison,
            notes=tuple(notes),
        )

    def _cause(self, quality: Quality) -> str:
        """The likely reason why the model is not clearly better than guessing; empty if it is better."""
        if quality.lead > quality.chance:
            return ""
        if not self.setup.config.privacy.plain:
            return f"the noise may hide what it has learned; {_LESS_NOISE}{self._more_held_out}"
        if quality.has_one_label:
            return "all measured rows have the same label"
        if quality.lead > 0 and quality.rows < FEW_ROWS:
            return f"there are too few rows to tell; bring more rows{self._more_held_out}"
        if self.model.design.by_person:
            return "there may be too few persons to learn from or to tell; bring more, or try glm"
        return "the columns may say little about the label; check data.label, and look at them with statistics"

    def _compared(self, quality: Quality) -> tuple[Comparison, list[str]]:
        """The sites' gains on held-out rows or, for a regression, notes on the intervals that they get alone."""
        tables = self.setup.tables
        if self.compare == "never" or not tables or self.model.design.site_count < 2:
            return Comparison(), []
        if not self._holds_out and not self._has_intervals:
            return Comparison(skipped="that needs held-out rows; raise course.holdout"), []
        if self.compare == "auto" and not self._affords():
            return Comparison(skipped=f"that may take long; {FORCE}"), []
        gains, ratios, failures = [], [], []
        for seat, table in tables.items():
            held = self.model.held_out(table)
            if held is not None and not held.any():
                failures.append((seat, "it holds no rows out"))
                continue
            try:
                alone = self._alone(seat, table if held is None else table.take(~held))
            except (P2pflError, ArithmeticError, ValueError) as error:  # few rows must not cost the run its report
                failures.append((seat, f"alone, {error.problem if isinstance(error, P2pflError) else error}"))
                continue
            if held is not None:
                gains.append(self._gain(seat, alone, table.take(held), quality))
            elif (ratio := _widening(self.model, alone)) is not None:
                ratios.append(ratio)
        return Comparison(tuple(gains), skipped=self._failed(failures)), self._interval_notes(ratios)

    def _affords(self) -> bool:
        config, tables = self.setup.config, self.setup.tables.values()
        rounds = _NEWTON_STEPS if self._has_intervals else config.course.rounds
        width, label = len(self.model.design.features), self.model.design.label
        outputs = len(label.values) if label is not None and label.values and len(label.values) > 2 else 1
        work = rounds * outputs * sum(len(table) * width + _SITE_WORK for table in tables)
        real = config.partition.scheme in ("own", "natural")
        return len(tables) <= MAX_SITES and work <= (_MAX_WORK if real else _MAX_TRIAL_WORK)

    def _alone(self, seat: int, table: SiteTable) -> TableModel:
        """The model from these rows only. It holds out more of them only if it must stop early."""
        config = self.setup.config
        if not config.privacy.plain:  # alone, a site needs no noise, and none of the settings that suit it
            usual = {name: getattr(type(config.course)(), name) for name in _OF_NOISE if hasattr(config.course, name)}
            config = replace(config, privacy=PrivacySpec(), course=replace(config.course, **usual))
        if config.shape.settings.patience:
            config = replace(config, seed=config.seed + 1)
        elif self._holds_out:
            config = replace(config, course=replace(config.course, holdout=0.0))
        roles = replace(self.setup, config=config, budgets=None).roles(seat, Inline())
        method = next(role.method for role in roles if isinstance(role, TableNode))
        return msgspec.json.decode(
            run_alone(method, [replace(table, timeline=table.timeline and table.timeline.unfixed)]),
            type=type(self.model),
        )

    def _gain(self, seat: int, alone: TableModel, rows: SiteTable, quality: Quality) -> SiteGain:
        labels = self.model.design.labels(rows)
        ours = label_predictions(self.model.scores(rows), labels, related_rows(rows))
        theirs = label_predictions(self._with_all_classes(alone, alone.scores(rows)), labels)
        return SiteGain.of(seat, ours, theirs, quality, own_rows=True)

    def _with_all_classes(self, alone: TableModel, scores: Numbers) -> Numbers:
        ours, theirs = self.model.design.label, alone.design.label
        if ours is None or theirs is None or ours.values is None:
            return scores
        padded = np.column_stack([scores, np.full(len(scores), _UNKNOWN_CLASS)])
        return padded[:, places_of(ours.values, theirs.values or ())]

    def _failed(self, failures: list[tuple[int, str]]) -> str:
        if not failures:
            return ""
        (seat, reason), others = failures[0], len(failures) - 1
        more = f" (and {counted(others, 'more site')})" * bool(others)
        return reason if self.seat is not None else f"seat {seat}{more}: {reason}"

    def _interval_notes(self, ratios: list[float]) -> list[str]:
        if not ratios:
            return []
        spread = " to ".join(dict.fromkeys(f"{each:.1f}" for each in (min(ratios), max(ratios))))
        who = "this site" if self.seat is not None else counted(len(ratios), "site")
        exact = "" if self.setup.config.privacy.plain else " and without noise"
        return [f"alone{exact}, {who} would get intervals that are {spread} times as wide (the median over the terms)"]


def _widths(model: TableModel) -> dict[str, float]:
    """The width of each interval in the forest plot of a model, on the scale of its axis."""
    return {
        each.name: math.log(each.high / each.low) if plot.ratios else each.high - each.low
        for plot in model.shown().pictures[:1]
        if isinstance(plot, ForestPlot)
        for each in plot.estimates
        if each.low < each.high and (each.low > 0 or not plot.ratios)
    }


def _widening(together: TableModel, alone: TableModel) -> float | None:
    ours, theirs = _widths(together), _widths(alone)
    ratios = [theirs[name] / width for name, width in ours.items() if name in theirs]
    return median(ratios) if ratios else None
