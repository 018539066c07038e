"""Metrics that follow from sums over rows, so that sites can pool them, with the values that guessing gives.

To guess is to give the same answer for every row: the most common class, or the mean.
"""

import math
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from p2pfl.learn.evaluation.intervals import SampleDesign, trials_of, unit_totals
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.learn.metrics import definitions
from p2pfl.learn.metrics.definitions import BINS, METRICS, Floats, class_counts, error_sums, histograms

__all__ = ["MAX_RANKED", "Quality", "merged_classes", "quality_from", "quality_of", "totals_of", "totals_size"]

Keys = npt.NDArray[np.integer]

MAX_RANKED = 20
"""With more classes than this, there is no AUC, no rare class and no confusion matrix."""
_OF_RISKS = frozenset(("concordance",))
_GROUPS, _FEWEST_IN_GROUP = 10, 10  # the points of a calibration plot, and their rows
_RARE = 0.5  # of the share that a class would have if all were equally common
_LARGEST = 1e14  # a larger output counts as a failed prediction, and so cannot overflow a sum


@dataclass(frozen=True, slots=True)
class Quality:
    """The metrics of a model on held-out rows, and those of guessing."""

    rows: int
    by: str
    """The metric to judge by: `rmse`, `auc` with two classes, a rare one or a spoilt accuracy, else `accuracy`;
    `loss` for tokens."""
    metrics: dict[str, float]
    """Empty if the model's outputs are not finite. `rare_recall` is the recall of the class `rare`."""
    guessing: dict[str, float]
    chance: float = 0.0
    """A model that knows nothing can be this much better than guessing, by luck: about two standard errors."""
    rare: int | None = None
    """The rarest class, if it is rare."""
    interval: tuple[float, float] | None = None
    """The 95 % interval of the metric `by`, if it is known."""
    merged: bool = False
    """Whether a site has merged rows of similar scores, or left out extreme ones, so that the metrics are not exact."""
    confusion: list[list[int]] | None = None
    """The rows of each true class by their predicted class. None if it is not known, or would have a small count."""
    calibration: list[tuple[float, float, int]] | None = None
    """Of two classes, for groups of rows: the mean probability of the second, its observed share, and the rows."""
    left_out: tuple[str, ...] = ()
    """Metrics that would be wrong, because a site has hidden its few predictions of a class."""

    @property
    def lead(self) -> float:
        """The amount by which the model is better than guessing."""
        if self.by not in self.metrics:
            return -math.inf
        difference = self.metrics[self.by] - self.guessing[self.by]
        return -difference if definitions.direction_of(self.by) == "lowest" else difference

    @property
    def has_one_label(self) -> bool:
        """Whether guessing is perfect on these rows, so that no model can be better."""
        return self.guessing[self.by] == (1 if self.by == "accuracy" else 0)

    def with_interval(self, trials: float, sample: SampleDesign) -> Quality:
        """The same with the interval and the `chance` that these units give. `trials`: see `trials_of`."""
        value, guess = self.metrics[self.by], self.guessing[self.by]
        low, high = sample.interval(self.by, value, trials)
        if self.by == "rmse":  # outputs that are unrelated to the label correlate with it by reach / sqrt(rows)
            chance = min(high - value, guess * (1 - math.sqrt(max(0.0, 1 - sample.reach**2 / self.rows))))
        else:
            chance = sample.reach * math.sqrt(max(0.0, guess * (1 - guess)) / max(trials, 1e-3))
        return replace(self, chance=float(f"{chance:.6g}"), interval=(low, high))

    def without_small_counts(self, least: float) -> Quality:
        """The same without a confusion matrix or a calibration that has a count from 1 to below `least`."""
        events = [(round(share * rows), rows) for _, share, rows in self.calibration or ()]
        small = any(_has_small((hits, rows - hits), least) for hits, rows in events)
        confusion = None if any(_has_small(row, least) for row in self.confusion or ()) else self.confusion
        return replace(self, confusion=confusion, calibration=None if small else self.calibration)

    def of_merged_rows(self) -> Quality:
        """The same after a site has merged rows. It may then have hidden its few predictions of a rare class."""
        metrics = {name: value for name, value in self.metrics.items() if name != "rare_recall"}
        return replace(self, metrics=metrics, rare=None, merged=True, confusion=None, calibration=None)

    def is_sound(self, classes: int, *, risks: bool = False) -> bool:
        """Whether metrics from a peer can be those of a model with so many classes, or of one that predicts `risks`."""
        usual = {*METRICS, "rare_recall"}, ("accuracy", "auc") if classes else ("rmse",)
        names, by = (_OF_RISKS, _OF_RISKS) if risks else usual
        values = (*self.metrics.values(), *self.guessing.values(), self.chance, *(self.interval or ()))
        known = {*self.metrics, *self.guessing, *self.left_out} <= names and self.by in by and self.by in self.guessing
        rare = "rare_recall" not in self.metrics if self.rare is None else 0 <= self.rare < classes
        square = self.confusion is None or [*map(len, self.confusion)] == [classes] * classes
        points = self.calibration or ()
        groups = all(0 <= said <= 1 and 0 <= seen <= 1 and 0 < rows <= self.rows for said, seen, rows in points)
        counts = all(0 <= count <= self.rows for row in self.confusion or () for count in row)
        return known and rare and square and groups and counts and self.rows > 0 and all(map(math.isfinite, values))


def _has_small(counts: Iterable[float], least: float) -> bool:
    return any(0 < count < least for count in counts)


def totals_size(classes: int, outputs: int) -> int:
    """The length of the totals for this many classes or, without classes, numbers in a target."""
    ranked = 0 if classes > MAX_RANKED else 1 if classes == 2 else classes
    return 2 + (3 * classes + 2 * BINS * ranked if classes else 3 + outputs)


def totals_of(found: Predictions, least: int = 0, persons: Keys | None = None) -> Floats:
    """Sums over the rows. The totals of several sites add up to those of all their rows.

    They are the rows, and whether a prediction failed. For numbers, there follow the absolute errors, the squared
    errors, the squared targets and the targets. For classes: the rows, the predictions and the correct predictions of
    each class, and then histograms of the log-odds of rows with and without it.

    `least`: rows are merged until each of these counts is taken among so many persons, which the rows must have. If
    that changes a predicted class, the totals say so by having one prediction more than rows.
    `persons`: a key for each row; by default, each is one.
    """
    rows, width = found.outputs.shape
    failed = not found.finite or np.abs(found.outputs).max() > _LARGEST
    found = replace(found, outputs=np.zeros_like(found.outputs)) if failed else found
    y = found.targets
    if not found.of_classes:
        return np.array([rows, failed, *error_sums(found.outputs, y)[1:], np.square(y).sum(), *y.sum(axis=0)])
    said, keys = found.outputs.argmax(axis=1), np.arange(rows) if persons is None else persons
    if least > 1:
        said = merged_classes(found, keys, least)
    by_class = class_counts(said[:, None] == np.arange(width), y)
    by_class[1, by_class[1].argmax()] += (said != found.outputs.argmax(axis=1)).any()
    counts = [by_class.ravel()]
    for each, odds in definitions.log_odds(found.outputs).items() if width <= MAX_RANKED else ():
        bins = definitions.score_bins(odds)
        for side in (said == each, said != each) if least > 1 else ():  # a group across them would show as a difference
            bins[side] = _merged(bins[side], keys[side], least)
        counts += [definitions.tally(bins, y == each).ravel()]
    return np.concatenate([np.array([rows, failed]), *counts], dtype=np.float64)


def merged_classes(found: Predictions, persons: Keys, least: int) -> Keys:
    """The predicted classes, with the most common one in place of each that fewer than `least` persons have."""
    said = found.outputs.argmax(axis=1)
    behind = np.array([len(np.unique(persons[said == each])) for each in range(found.outputs.shape[1])])
    return np.where(behind[said] < least, behind.argmax(), said)


def _merged(scores: Floats, persons: Keys, least: int) -> Floats:
    """The mean score of each row's group. Groups are the shortest runs of `least` persons; the last takes the rest."""
    order, groups, full, seen = np.argsort(scores, kind="stable"), np.zeros(len(scores), np.int64), 0, set()
    for row, person in zip(order.tolist(), persons[order].tolist(), strict=True):
        groups[row] = full
        seen.add(person)
        if len(seen) == least:
            full, seen = full + 1, set()
    groups = groups.clip(max=max(0, full - 1))
    return np.asarray((np.bincount(groups, scores) / np.bincount(groups))[groups])


def quality_of(found: Predictions, wanted: Collection[str] = (), least: float = 0) -> Quality:
    """The quality on rows that are all here. Unlike `quality_from`, it has the exact AUC and any confusion matrix."""
    classes = found.outputs.shape[1] if found.of_classes else 0
    units = unit_totals(found, ranked=classes <= MAX_RANKED)
    quality = quality_from(totals_of(found), classes, wanted, units, least, found)
    if not quality.metrics or not 2 < classes <= MAX_RANKED:
        return quality
    pairs = np.bincount(found.targets.astype(np.int64) * classes + found.outputs.argmax(axis=1), minlength=classes**2)
    return replace(quality, confusion=pairs.reshape(classes, classes).tolist()).without_small_counts(least)


def quality_from(
    totals: Floats,
    classes: int,
    wanted: Collection[str] = (),
    units: Floats | None = None,
    least: float = 0,
    found: Predictions | None = None,
    *,
    trusts_accuracy: bool = False,
) -> Quality:
    """The quality that follows from totals of at least one row. `classes`: 0 for numbers.

    `wanted`: names of further metrics. `units`: the `unit_totals`, if rows belong together. `least`: the smallest count
    that may be shown. `found`: the rows themselves, if they are all here. `trusts_accuracy`: whether sites hide so few
    predictions that the accuracy hardly changes.
    """
    rows, rest = int(totals[0]), totals[2:]
    known: dict[object, Floats]  # by the function that gives these totals
    spoilt: set[str] = set()
    if classes:
        counts, ranked = rest[: 3 * classes].reshape(3, classes), rest[3 * classes :].reshape(-1, 2, BINS).clip(0)
        known = {class_counts: counts, histograms: ranked}
        spoilt = _spoilt(counts, trusts_accuracy=trusts_accuracy)
        quality = _of_classes(rows, counts, ranked, wants_auc="auc" in wanted, needs_auc="accuracy" in spoilt)
    else:
        known, quality = {error_sums: np.array([rows * len(rest[3:]), *rest[:2]])}, _of_numbers(rows, *rest[2:])
    if totals[1] > 0:
        return replace(quality, metrics={})
    kind, values = "classes" if classes else "numbers", {}
    shown = {*quality.guessing, "mae", *({*wanted} - {"auc"})}
    for name, metric in METRICS.items():
        if kind in metric.applies and name in shown:
            if found is not None and (metric.exact or metric.totals not in known):
                values[name] = found.value(name)
            elif metric.totals in known:
                values[name] = metric.value(known[metric.totals])
    values = {name: value for name, value in values.items() if math.isfinite(value)}
    if not values.keys() >= quality.guessing.keys():
        return replace(quality, metrics={})
    quality = replace(quality, metrics={name: values[name] for name in quality.guessing} | quality.metrics | values)
    trials = trials_of(quality.by, known[METRICS[quality.by].totals], rows)
    quality = quality.with_interval(trials, SampleDesign.of(rows, quality.by, units))
    if spoilt:
        return _without(quality.of_merged_rows(), spoilt)
    return _with_plots(quality, counts, ranked[0], least) if classes == 2 else quality


def _spoilt(counts: Floats, *, trusts_accuracy: bool) -> set[str]:
    """The metrics that these `class_counts` would get wrong, because a site has hidden predictions."""
    there, said, _ = counts
    if said.sum() <= there.sum():
        return set()
    names = {name for name, metric in METRICS.items() if metric.totals is class_counts}
    return names - {"accuracy"} if trusts_accuracy else names


def _without(quality: Quality, spoilt: Collection[str]) -> Quality:
    left_out = tuple(name for name in quality.metrics if name in spoilt)
    metrics = {name: value for name, value in quality.metrics.items() if name not in spoilt}
    return replace(quality, metrics=metrics, left_out=left_out, interval=quality.interval if metrics else None)


def _of_numbers(rows: int, squares: float, *sums: float) -> Quality:
    spread = math.sqrt(max(0.0, squares - sum(each * each for each in sums) / rows) / (rows * len(sums)))
    return Quality(rows, "rmse", {}, {"rmse": spread})


def _of_classes(rows: int, counts: Floats, ranked: Floats, *, wants_auc: bool, needs_auc: bool) -> Quality:
    """The metric to judge by, the values of guessing, and the recall of a rare class."""
    (there, _, correct), classes = counts, counts.shape[1]
    rarest = int(np.where(there > 0, there, math.inf).argmin())
    rare = rarest if classes <= MAX_RANKED and 0 < there[rarest] < _RARE * rows / classes else None
    has_auc = any(good.any() and bad.any() for good, bad in ranked)
    by = "auc" if has_auc and (classes == 2 or rare is not None or needs_auc) else "accuracy"
    guessing = {"auc": 0.5} if has_auc and (by == "auc" or wants_auc) else {}
    metrics = {} if rare is None else {"rare_recall": float(correct[rare] / there[rare])}
    return Quality(rows, by, metrics, guessing | {"accuracy": float(there.max() / rows)}, rare=rare)


def _with_plots(quality: Quality, counts: Floats, tallies: Floats, least: float) -> Quality:
    """Add the confusion matrix and the calibration of two classes."""
    (no, yes), _, (right_no, right_yes) = counts.astype(np.int64).tolist()
    quality = replace(quality, confusion=[[right_no, no - right_no], [yes - right_yes, right_yes]])
    quality = quality.without_small_counts(least)
    cells = np.column_stack([*tallies, tallies.sum(0) * definitions.bin_chances()])
    sides = np.split(cells, 2 if quality.confusion else 1)  # a group across both classes would show as a difference
    size = max(_FEWEST_IN_GROUP, quality.rows / _GROUPS)
    groups = [(said, good, good + bad) for side in sides for good, bad, said in _groups(side, size, least)]
    calibration = [(round(said / rows, 3), good / rows, int(rows)) for said, good, rows in groups]
    return replace(quality, calibration=calibration).without_small_counts(least)


def _groups(cells: Floats, size: float, least: float) -> Iterator[list[float]]:
    """Sums of runs of bins with about `size` rows. The first two columns count rows; no run makes these small."""
    done, summed = np.zeros(3), cells.cumsum(axis=0)
    for upto in summed[cells[:, :2].any(axis=1)]:  # no run ends at an empty bin, and most are empty
        group, rest = (upto - done)[:2], (summed[-1] - upto)[:2]
        full = group.sum() >= size and rest.sum() >= size / 2 and not _has_small((*group, *rest), least)
        if full or (group.any() and not rest.any()):
            yield (upto - done).tolist()
            done = upto
