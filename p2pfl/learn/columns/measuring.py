"""Measures a model on tables by sums over rows, so that sites can pool its metrics in one more masked sum."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from p2pfl.errors import CourseError
from p2pfl.learn.columns.design import Design
from p2pfl.learn.columns.persons import Persons, persons_in
from p2pfl.learn.columns.site_table import Numbers, SiteTable
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.learn.evaluation.totals import Quality, quality_from, totals_of, totals_size

__all__ = [
    "concordance_quality", "concordance_totals", "label_predictions", "pooled_quality", "quality_totals", "risk_totals",
]  # fmt: skip


def label_predictions(scores: Numbers, labels: Numbers) -> Predictions:
    """The rows that have a label and a prediction. `scores`: as from `TableModel.scores`."""
    outputs = scores if scores.ndim == 2 else scores[:, None]
    known = ~np.isnan(labels) & ~np.isnan(outputs).any(axis=1)
    return Predictions(outputs[known], labels[known].astype(np.int64) if scores.ndim == 2 else labels[known, None])


def quality_totals(scores: Numbers, labels: Numbers, least: int = 0, persons: Persons = None) -> Numbers:
    """A site's share of the totals for `pooled_quality`, as reals. It may have no rows.

    `least`: the fewest persons behind a count of classes; see `totals_of`. A site with fewer adds nothing.
    """
    found, known = label_predictions(scores, labels), np.asarray(~np.isnan(np.column_stack([scores, labels])).any(1))
    classes = scores.shape[1] if scores.ndim == 2 else 0
    if persons_in(persons, known) < max(1, least * bool(classes)):
        return np.zeros(totals_size(classes, 1))
    return totals_of(found, least, None if persons is None else persons[known])


def pooled_quality(totals: Sequence[float] | Numbers, classes: int) -> Quality | None:
    """The metrics from the totals of all sites; None without rows. `classes`: 0 for numbers. Raises CourseError."""
    found = _checked(totals, totals_size(classes, 1))
    return quality_from(found, classes) if found[0] >= 1 else None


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


def risk_totals(design: Design, risks: Numbers, table: SiteTable) -> Numbers:
    """The `concordance_totals` of a table with the time and the label of a design."""
    return concordance_totals(risks, design.column("time", table), design.labels(table))


def concordance_quality(totals: Sequence[float] | Numbers) -> Quality | None:
    """The concordance over the pairs within each site; None without such pairs. Raises CourseError."""
    rows, events, pairs, right = _checked(totals, 4).tolist()
    if min(rows, events, pairs) < 1:
        return None
    chance = 2 / math.sqrt(12 * events)  # without information, the rank of each event's risk is uniform
    return Quality(int(rows), "concordance", {"concordance": right / pairs}, {"concordance": 0.5}, chance)


def _checked(totals: Sequence[float] | Numbers, size: int) -> Numbers:
    found = np.array(totals, np.float64)
    if found.shape != (size,) or not np.isfinite(found).all():
        raise CourseError("the totals of the metrics are malformed; install the same p2pfl on all hosts")
    return found
