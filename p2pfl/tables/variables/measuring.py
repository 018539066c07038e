"""Measures a model on tables by sums over rows, so that sites can pool its metrics in one more masked sum."""

import math
from collections.abc import Mapping, Sequence
from fractions import Fraction

import numpy as np

from p2pfl.data.held_out import RowUnits
from p2pfl.data.site_table import Numbers, SiteTable
from p2pfl.errors import CourseError
from p2pfl.learn.evaluation.intervals import UNIT_TOTALS, SampleDesign, largest_effect, unit_sums, unit_totals
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.learn.evaluation.totals import MAX_RANKED, Quality, quality_from, totals_of, totals_size
from p2pfl.tables.variables.design import Design, is_stratum
from p2pfl.tables.variables.follow_up import FollowUp
from p2pfl.tables.variables.persons import Persons, persons_in

__all__ = [
    "concordance_quality", "concordance_totals", "event_units", "label_predictions", "pooled_quality", "quality_totals",
    "quality_units", "ranking_totals", "related_rows", "risk_totals",
]  # fmt: skip

_UNITS = "units"  # the name of the `unit_totals` among the reals of a sum
_PER_EVENT = 2.25  # trials of a concordance, as of Kendall's tau without censoring

_Reals = Mapping[str, Sequence[Fraction]]


def related_rows(table: SiteTable) -> RowUnits | None:
    """The time or the person of each row; None if the course names neither."""
    return table.timeline or (None if table.persons is None else RowUnits("persons", table.persons))


def label_predictions(scores: Numbers, labels: Numbers, units: RowUnits | None = None) -> Predictions:
    """The rows that have a label and a prediction. `scores`: as from `TableModel.scores`."""
    outputs = scores if scores.ndim == 2 else scores[:, None]
    known = ~np.isnan(labels) & ~np.isnan(outputs).any(axis=1)
    targets = labels[known].astype(np.int64) if scores.ndim == 2 else labels[known, None]
    return Predictions(outputs[known], targets, units and units.take(known))


def quality_totals(scores: Numbers, labels: Numbers, least: int = 0, persons: Persons = None) -> Numbers:
    """A site's share of the totals for `pooled_quality`, as reals. It may have no rows.

    `least`: the fewest persons behind a count of classes; see `totals_of`. A site with fewer adds nothing.
    """
    found, known = label_predictions(scores, labels), np.asarray(~np.isnan(np.column_stack([scores, labels])).any(1))
    classes = scores.shape[1] if scores.ndim == 2 else 0
    if persons_in(persons, known) < max(1, least * bool(classes)):
        return np.zeros(totals_size(classes, 1))
    return totals_of(found, least, None if persons is None else persons[known])


def quality_units(scores: Numbers, labels: Numbers, units: RowUnits | None, least: int) -> dict[str, Numbers]:
    """The reals that a site adds for the interval, if its rows are related. They are 0 with fewer than `least` keys."""
    if units is None:
        return {}
    found = label_predictions(scores, labels, units)
    enough = len(np.unique(found.clusters if units.kind == "persons" else np.arange(len(found.targets)))) >= least
    return {_UNITS: unit_totals(found, ranked=found.outputs.shape[1] <= MAX_RANKED) * enough}


def event_units(events: Numbers, units: RowUnits | None, *, enough: bool) -> dict[str, Numbers]:
    """The same for a concordance. The events of a unit count as copies."""
    if units is None:
        return {}
    effect = largest_effect(units.clusters, (events > 0).astype(np.float64))
    return {_UNITS: unit_sums(units, effect, effect) * (enough and len(events) > 0)}


def pooled_quality(totals: Sequence[float] | Numbers, classes: int, design: Design, reals: _Reals) -> Quality | None:
    """The metrics from the totals of all sites; None if too few rows leave none. `classes`: 0 for numbers.

    Raises CourseError.
    """
    found = _checked(totals, totals_size(classes, 1))
    least = math.inf if design.by_person and design.min_rows > 1 else design.min_rows  # the totals count only rows
    if found[0] < 1:
        return None
    quality = quality_from(found, classes, (), _units(reals), least)
    return None if quality.by in quality.left_out else quality


def concordance_totals(risks: Numbers, times: Numbers, events: Numbers) -> Numbers:
    """A site's rows, events, comparable pairs, and pairs in which the row with the higher risk has its event first.

    This is Harrell's rule: equal risks count half, and an event comes before a censoring at the same time.
    """
    known = ~(np.isnan(risks) | np.isnan(times) | np.isnan(events))
    happened, ranks = events[known] > 0, np.unique(risks[known], return_inverse=True)[1]
    turns = 2 * np.unique(times[known], return_inverse=True)[1] + ~happened
    width, pairs, right = int(ranks.max(initial=0)) + 1, 0, 0.0
    for bit in range(int(turns.max(initial=0)).bit_length()):  # a pair counts at the top bit where its turns differ
        blocks, late = turns >> (bit + 1), (turns >> bit) & 1 == 1
        keys, early = np.sort(blocks[late] * width + ranks[late]), happened & ~late
        start, own = blocks[early] * width, ranks[early]
        first, below, upto, end = (int(np.searchsorted(keys, start + at).sum()) for at in (0, own, own + 1, width))
        pairs, right = pairs + end - first, right + (below + upto) / 2 - first
    return np.array([len(ranks), happened.sum(), pairs, right], np.float64)


def ranking_totals(risks: Numbers, roles: Mapping[str, Numbers], events: Numbers) -> Numbers:
    """The `concordance_totals` of the pairs that are at risk together in one stratum. Weights do not count."""
    if not any(role == "entry" or is_stratum(role) for role in roles):
        return concordance_totals(risks, roles["time"], events)
    known = ~np.isnan(np.array([risks, events, *roles.values()])).any(0) & (roles.get("entry", -1.0) < roles["time"])
    rows, risks = FollowUp({role: each[known] for role, each in roles.items()}, events[known]), risks[known]
    cases = np.array([risks, rows.end, rows.events])[:, rows.events]
    waiting = np.column_stack([cases, [risks, rows.first, 0 * risks]])  # each row, as if censored when it enters
    too_early = concordance_totals(*waiting) - concordance_totals(*cases)
    return np.asarray(concordance_totals(risks, rows.end, events[known]) - too_early * [0, 0, 1, 1])


def risk_totals(design: Design, risks: Numbers, table: SiteTable) -> Numbers:
    """The `ranking_totals` of a table with the roles and the label of a design."""
    roles = {role: design.column(role, table) for role in design.roles if role != "weight"}
    return ranking_totals(risks, roles, design.labels(table))


def concordance_quality(totals: Sequence[float] | Numbers, reals: _Reals | None = None) -> Quality | None:
    """The concordance over the pairs within each site; None without such pairs. Raises CourseError."""
    rows, events, pairs, right = _checked(totals, 4).tolist()
    if min(rows, events, pairs) < 1:
        return None
    quality = Quality(int(rows), "concordance", {"concordance": right / pairs}, {"concordance": 0.5})
    return quality.with_interval(_PER_EVENT * events, SampleDesign.of(quality.rows, quality.by, _units(reals or {})))


def _units(reals: _Reals) -> Numbers | None:
    return _checked([*map(float, reals[_UNITS])], UNIT_TOTALS) if _UNITS in reals else None


def _checked(totals: Sequence[float] | Numbers, size: int) -> Numbers:
    found = np.array(totals, np.float64)
    if found.shape != (size,) or not np.isfinite(found).all():
        raise CourseError("the totals of the metrics are malformed")
    return found
