"""Finds the smallest trees that lose nothing on one site's rows. The sums of small trees show fewer single rows."""

import math
from collections.abc import Callable
from dataclasses import replace

import msgspec
import numpy as np

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup
from p2pfl.data.held_out import RowUnits, held_out
from p2pfl.data.site_table import Numbers, SiteTable
from p2pfl.tables.methods.boost import RowBoostSettings
from p2pfl.tables.methods.forest import RowForestSettings
from p2pfl.tables.models.tree_model import TreeEnsemble
from p2pfl.tables.sums.method import run_alone
from p2pfl.tables.variables.measuring import label_predictions

__all__ = ["sizes_of", "smallest_trees"]

_SIZES: dict[type, tuple[tuple[int, int], ...]] = {
    RowBoostSettings: ((3, 16), (4, 32), (4, 64), (5, 128), (6, 256)),
    RowForestSettings: ((3, 16), (5, 32), (7, 64), (10, 256)),
}
_QUICK: dict[type, dict[str, float]] = {RowBoostSettings: {"rounds": 33, "lr": 0.3}, RowForestSettings: {"rounds": 10}}
_CELLS, _FEWEST_ROWS = 400_000, 2000  # of the sample of a large table
_FOLDS, _ENOUGH = 3, 8000  # further folds are left out once so many rows have been held out


def sizes_of(settings: object) -> tuple[tuple[int, int], ...]:
    """The pairs of course.depth and course.bins that are tried, up to the defaults."""
    return _SIZES[type(settings)]


def smallest_trees(setup: Setup, trying: Callable[[int, int], None]) -> tuple[int, int]:
    """The first depth and bins whose AUC or RMSE is within a standard error of the best, on held-out persons.

    `setup`: of one site. `trying` is told each size. Raises CourseError if the table is too poor to grow trees.
    """
    (table,), config = setup.tables.values(), setup.config
    rows = np.random.default_rng(config.seed).permutation(len(table))[: max(_FEWEST_ROWS, _CELLS // len(table.columns))]
    persons = rows if table.persons is None else table.persons[rows].view(np.int64)
    sample = replace(table.take(rows), persons=None)  # min_rows persons of one site would hardly allow a split
    folds = np.sum([held_out(RowUnits("persons", persons), cut / _FOLDS, config.seed) for cut in range(1, _FOLDS)], 0)
    held = [folds == fold for fold in range(min(_FOLDS, math.ceil(_FOLDS * _ENOUGH / len(rows))))]
    scores, sizes = [], sizes_of(config.course)
    for depth, bins in sizes:
        trying(depth, bins)
        course = replace(config.course, depth=depth, bins=bins, holdout=0.0, **_QUICK[type(config.course)])
        small = replace(setup, config=replace(config, course=course))
        scores.append(np.concatenate([_scores(small, sample.take(~each), sample.take(each)) for each in held]))
    _, places = np.unique(np.concatenate([persons[each] for each in held]), return_inverse=True)
    losses = max(scores, key=np.sum) - np.array(scores)
    errors = [np.linalg.norm(np.bincount(places, each - each.mean())) for each in losses]  # of totals, by person
    return next(size for size, each, error in zip(sizes, losses, errors, strict=True) if each.sum() <= error)


def _scores(setup: Setup, training: SiteTable, held: SiteTable) -> Numbers:
    """The part of each held-out row in the metric; see `Predictions.by_row`. It is 0 where the metric has no value."""
    from p2pfl.tables.sums.engine import TableNode  # noqa: PLC0415 - loads the node

    method = next(role.method for role in setup.roles(min(setup.tables), Inline()) if isinstance(role, TableNode))
    model = msgspec.json.decode(run_alone(method, [training]), type=TreeEnsemble)
    labels, found = model.design.labels(held), np.zeros(len(held))
    predictions = label_predictions(model.scores(held), labels)
    found[~np.isnan(labels)] = predictions.by_row("auc" if predictions.of_classes else "rmse")
    return np.nan_to_num(found)
