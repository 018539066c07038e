"""Metrics that follow from sums over rows, so that sites can pool them, with the values that guessing gives.

To guess is to give the same answer for every row: the most common class, or the mean.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from p2pfl.learn.evaluation.predictions import Predictions

__all__ = ["METRICS", "Quality", "quality_from", "quality_of", "totals_of", "totals_size"]

Floats = npt.NDArray[np.float64]
Keys = npt.NDArray[np.integer]

METRICS = frozenset(("accuracy", "auc", "f1", "mae", "precision", "rare_recall", "recall", "rmse"))
"""All that can follow from totals."""

_OF_RISKS = frozenset(("concordance",))
_BINS = 512  # of the log-odds, for the AUC; they are narrowest near 0
_REACH = 6.0  # arsinh(200): log-odds beyond 200 share the outermost bins
_MAX_RANKED = 20  # classes; with more, there is no AUC and no rare class
_RARE = 0.5  # of the share that a class would have if all were equally common
_LARGEST = 1e14  # a larger output counts as a failed prediction, and so cannot overflow a sum


@dataclass(frozen=True, slots=True)
class Quality:
    """The metrics of a model on held-out rows, and those of guessing."""

    rows: int
    by: str
    """The metric to judge by: `rmse`, `auc` with two classes or a rare one, else `accuracy`; `loss` for tokens."""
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

    @property
    def lead(self) -> float:
        """The amount by which the model is better than guessing."""
        if self.by not in self.metrics:
            return -math.inf
        difference = self.metrics[self.by] - self.guessing[self.by]
        return -difference if self.by in ("rmse", "loss") else difference

    def of_merged_rows(self) -> Quality:
        """The same after a site has merged rows. It may then have hidden its few predictions of a rare class."""
        metrics = {name: value for name, value in self.metrics.items() if name != "rare_recall"}
        return replace(self, metrics=metrics, rare=None, merged=True)

    def is_sound(self, classes: int, *, risks: bool = False) -> bool:
        """Whether metrics from a peer can be those of a model with so many classes, or of one that predicts `risks`."""
        names, by = (METRICS, ("accuracy", "auc") if classes else ("rmse",)) if not risks else (_OF_RISKS, _OF_RISKS)
        values = (*self.metrics.values(), *self.guessing.values(), self.chance, *(self.interval or ()))
        known = {*self.metrics, *self.guessing} <= names and self.by in by and self.by in self.guessing
        rare = "rare_recall" not in self.metrics if self.rare is None else 0 <= self.rare < classes
        return known and rare and self.rows > 0 and all(map(math.isfinite, values))


def totals_size(classes: int, outputs: int) -> int:
    """The length of the totals for this many classes or, without classes, numbers in a target."""
    ranked = 0 if classes > _MAX_RANKED else 1 if classes == 2 else classes
    return 2 + (3 * classes + 2 * _BINS * ranked if classes else 3 + outputs)


def totals_of(found: Predictions, least: int = 0, persons: Keys | None = None) -> Floats:
    """Sums over the rows. The totals of several sites add up to those of all their rows.

    They are the rows, and whether a prediction failed. For numbers, there follow the absolute errors, the squared
    errors, the squared targets and the targets. For classes: the rows, the predictions and the correct predictions of
    each class, and then histograms of the log-odds of rows with and without it.

    `least`: rows are merged until each of these counts is taken among so many persons, which the rows must have.
    `persons`: a key for each row; by default, each is one.
    """
    rows, width = found.outputs.shape
    failed = not found.finite or np.abs(found.outputs).max() > _LARGEST
    found = replace(found, outputs=np.zeros_like(found.outputs)) if failed else found
    y = found.targets
    if not found.of_classes:
        errors = np.abs(found.outputs - y)
        return np.array([rows, failed, errors.sum(), np.square(errors).sum(), np.square(y).sum(), *y.sum(axis=0)])
    said, keys = found.outputs.argmax(axis=1), np.arange(rows) if persons is None else persons
    if least > 1:
        behind = np.array([len(np.unique(keys[said == each])) for each in range(width)])
        said = np.where(behind[said] < least, behind.argmax(), said)
    counts = [np.bincount(each.astype(np.int64), minlength=width) for each in (y, said, said[said == y])]
    for each, (scores, has) in enumerate(found.rankings() if width <= _MAX_RANKED else (), width == 2):
        bins = np.clip((np.arcsinh(scores) / _REACH + 1) * _BINS / 2, 0, _BINS - 1)
        for side in (said == each, said != each) if least > 1 else ():  # a group across them would show as a difference
            bins[side] = _merged(bins[side], keys[side], least)
        counts += [np.bincount(bins[which].astype(np.int64), minlength=_BINS) for which in (has, ~has)]
    return np.concatenate([[rows, failed], *counts], dtype=np.float64)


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


def quality_of(found: Predictions, wanted: Collection[str] = ()) -> Quality:
    """The quality on rows that are all here. Unlike that of `quality_from`, its AUC is exact."""
    quality = quality_from(totals_of(found), found.outputs.shape[1] if found.of_classes else 0, wanted)
    if "auc" not in quality.metrics:
        return quality
    return replace(quality, metrics=quality.metrics | {"auc": found.value("auc")})


def quality_from(totals: Floats, classes: int, wanted: Collection[str] = ()) -> Quality:
    """The quality that follows from totals of at least one row. `classes`: 0 for numbers.

    `wanted`: names of further metrics; `precision`, `recall` and `f1` are added.
    """
    rows, failed = int(totals[0]), totals[1] > 0
    quality = _of_classes(rows, totals[2:], classes, wanted) if classes else _of_numbers(rows, totals[2:])
    return replace(quality, metrics={}) if failed else quality


def _of_numbers(rows: int, totals: Floats) -> Quality:
    absolute, squared, squares, *sums = totals.tolist()
    count = rows * len(sums)
    spread = math.sqrt(max(0.0, squares - sum(each * each for each in sums) / rows) / count)
    metrics = {"rmse": math.sqrt(max(0.0, squared) / count), "mae": absolute / count}
    # Outputs that are unrelated to the label have a correlation below 2 / sqrt(rows), which explains this much.
    return Quality(rows, "rmse", metrics, {"rmse": spread}, spread * (1 - math.sqrt(max(0.0, 1 - 4 / rows))))


def _of_classes(rows: int, totals: Floats, classes: int, wanted: Collection[str]) -> Quality:
    there, said, correct = totals[: 3 * classes].reshape(3, classes)
    usual = float(there.max() / rows)
    metrics, guessing = {"accuracy": float(correct.sum() / rows)}, {"accuracy": usual}
    by, chance = "accuracy", 2 * math.sqrt(max(0.0, usual * (1 - usual)) / rows)
    rarest = int(np.where(there > 0, there, math.inf).argmin())
    rare = rarest if classes <= _MAX_RANKED and 0 < there[rarest] < _RARE * rows / classes else None
    ranked = [(good, bad) for good, bad in totals[3 * classes :].reshape(-1, 2, _BINS) if good.sum() * bad.sum() > 0]
    if ranked and (classes == 2 or rare is not None or "auc" in wanted):
        pairs = np.array([good.sum() * bad.sum() for good, bad in ranked])
        areas = np.array([(good * (bad.cumsum() - bad / 2)).sum() for good, bad in ranked]) / pairs
        metrics, guessing = {"auc": float(areas.mean()), **metrics}, {"auc": 0.5, **guessing}
        if classes == 2 or rare is not None:
            by, chance = "auc", 2 * math.sqrt(((rows + 1) / (12 * pairs)).sum()) / len(pairs)  # as in the U test
    if rare is not None:
        metrics["rare_recall"] = float(correct[rare] / there[rare])
    counted = (there + said > 0) & (np.arange(classes) >= (classes == 2))  # as in builtin.py
    for name, of in {"precision": said, "recall": there, "f1": (said + there) / 2}.items():
        if name in wanted and counted.any():
            metrics[name] = float((correct / np.maximum(of, 0.5))[counted].mean())
    return Quality(rows, by, metrics, guessing, chance, rare)
