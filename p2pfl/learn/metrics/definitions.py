"""Defines each metric of classes and of numbers once: by totals over rows that can be added, and a value of these.

With two classes, `f1`, `precision`, `recall` and `auc` are those of the second class. With more, they are the mean over
the classes, and each class is measured against all others. A class that is neither predicted nor among the targets does
not count; a class that is only one of the two has the value 0. These are the conventions of scikit-learn.

`calibration` is the expected calibration error, with 15 bins, of C. Guo, G. Pleiss, Y. Sun, K. Weinberger: "On
Calibration of Modern Neural Networks", ICML 2017, https://arxiv.org/abs/1706.04599.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

__all__ = [
    "BINS", "METRICS", "Floats", "Metric", "bin_chances", "class_counts", "direction_of", "error_sums", "f1_parts",
    "histograms", "log_odds", "metrics_for", "placements", "score_bins", "tally", "title_of",
]  # fmt: skip

Floats = NDArray[np.float64]
Targets = NDArray[Any]

BINS = 512  # of the log-odds; they are narrowest near 0
_REACH = 6.0  # arsinh(200): log-odds beyond 200 share the outermost bins
_CONFIDENCES = 15


@dataclass(frozen=True, slots=True)
class Metric:
    """A metric of logits (rows, classes) and classes (rows,), or of numbers (rows, outputs) and their targets."""

    name: str
    better: Literal["highest", "lowest"]
    applies: tuple[Literal["classes", "labels", "numbers"], ...]
    """The kinds of targets. Of several `labels` that are each yes or no, it is the mean over the labels."""
    totals: Callable[[Floats, Targets], Floats]
    """Sums over some rows. Those of several sites add up to those of all their rows."""
    value: Callable[[Floats], float]
    """The metric of such totals; NaN if it is not defined for them."""
    exact: Callable[[Floats, Targets], float] | None = None
    """The metric of rows that are all here, if the totals only approximate it."""
    title: str = ""
    """Its spelling in a sentence, if that differs from its name."""

    def of(self, outputs: Floats, targets: Targets) -> float:
        """The value for these rows; NaN if there are none, or if an output is not finite."""
        if not len(targets) or not np.isfinite(outputs).all():
            return math.nan
        return self.exact(outputs, targets) if self.exact else self.value(self.totals(outputs, targets))


def class_counts(logits: Floats | np.typing.NDArray[np.bool_], y: Targets) -> Floats:
    """(3, classes) the rows that have each class, those for which it is predicted, and those with both."""
    said = logits.argmax(axis=1)
    return np.array([np.bincount(each, minlength=logits.shape[1]) for each in (y, said, said[said == y])], np.float64)


def f1_parts(there: Any, said: Any, correct: Any) -> tuple[Any, Any]:
    """The numerator and the divisor of F1 from `class_counts`, as arrays or tensors. Of pixels, this is Dice."""
    return 2 * correct, there + said


def _over_classes(counts: Floats, hits: Floats, tries: Floats) -> float:
    counted = (counts[0] + counts[1] > 0) & (np.arange(len(hits)) >= (len(hits) == 2))
    return float((hits / np.maximum(tries, 1))[counted].mean()) if counted.any() else math.nan


def log_odds(logits: Floats) -> dict[int, Floats]:
    """The log-odds of each class against all others, or only those of the second of two."""
    classes, padded = logits.shape[1], np.pad(logits, ((0, 0), (1, 1)), constant_values=-np.inf)
    before, after = (np.logaddexp.accumulate(each, axis=1)[:, :classes] for each in (padded, padded[:, ::-1]))
    odds = logits - np.logaddexp(before, after[:, ::-1])
    return {each: odds[:, each] for each in range(int(classes == 2), classes)}


def score_bins(odds: Floats) -> Floats:
    """The place of each of these log-odds among the bins, with its fraction."""
    return np.asarray(np.clip((np.arcsinh(odds) / _REACH + 1) * BINS / 2, 0, BINS - 1))


def bin_chances() -> Floats:
    """The probability in the middle of each bin."""
    return np.asarray(1 / (1 + np.exp(-np.sinh(((2 * np.arange(BINS) + 1) / BINS - 1) * _REACH))))


def tally(places: NDArray[Any], has: NDArray[np.bool_], size: int = BINS) -> Floats:
    """(2, size) the rows at each place that have a class, and those that do not."""
    return np.array([np.bincount(places[rows].astype(np.int64), minlength=size) for rows in (has, ~has)], np.float64)


def histograms(logits: Floats, y: Targets) -> Floats:
    """(classes or 1, 2, BINS) the `tally` of the log-odds of each class."""
    return np.array([tally(score_bins(odds), y == each) for each, odds in log_odds(logits).items()])


def placements(good: Floats, bad: Floats, total: Callable[[Floats], float] = np.sum) -> tuple[Floats, Floats]:
    """The share of its pairs that are in the right order, for a row with the class and one without it at each place.

    A pair has one row of each kind. Equal scores count half. The mean of either over its rows is the AUC. `total`
    adds up counts; with noise they are no whole numbers, and hosts need a sum that is the same on all processors.
    """
    return (bad.cumsum() - bad / 2) / total(bad), 1 - (good.cumsum() - good / 2) / total(good)


def _area(tallies: Iterable[Floats]) -> float:
    areas = [(good * placements(good, bad)[0]).sum() / good.sum() for good, bad in tallies if good.any() and bad.any()]
    return float(np.mean(areas)) if areas else math.nan


def _area_by_ranks(logits: Floats, y: Targets) -> float:
    ranks = ((each, np.unique(odds, return_inverse=True)[1]) for each, odds in log_odds(logits).items())
    return _area(tally(places, y == each, len(y)) for each, places in ranks)


def _confidence_gaps(logits: Floats, y: Targets) -> Floats:
    """The rows, and then for each bin the probabilities of the predicted classes minus the correct predictions."""
    sure = 1 / np.exp(logits - logits.max(axis=1, keepdims=True)).sum(axis=1)
    places = np.searchsorted(np.linspace(0, 1, _CONFIDENCES + 1)[1:-1], sure)
    return np.array([len(y), *np.bincount(places, sure - (logits.argmax(axis=1) == y), _CONFIDENCES)])


def error_sums(outputs: Floats, targets: Targets) -> Floats:
    """The number of errors, the sum of their sizes, and that of their squares."""
    errors = np.abs(outputs - targets)
    return np.array([errors.size, errors.sum(), np.square(errors).sum()])


_YES_OR_NO: Any = ("classes", "labels")
METRICS: Mapping[str, Metric] = {
    metric.name: metric
    for metric in (
        Metric("auc", "highest", _YES_OR_NO, histograms, _area, _area_by_ranks, title="AUC"),
        Metric("accuracy", "highest", ("classes",), class_counts, lambda n: float(n[2].sum() / n[0].sum())),
        Metric("calibration", "lowest", ("classes",), _confidence_gaps, lambda n: float(np.abs(n[1:]).sum() / n[0])),
        Metric("precision", "highest", _YES_OR_NO, class_counts, lambda n: _over_classes(n, n[2], n[1])),
        Metric("recall", "highest", _YES_OR_NO, class_counts, lambda n: _over_classes(n, n[2], n[0])),
        Metric("f1", "highest", _YES_OR_NO, class_counts, lambda n: _over_classes(n, *f1_parts(*n)), title="F1"),
        Metric("rmse", "lowest", ("numbers",), error_sums, lambda n: math.sqrt(max(0.0, n[2] / n[0])), title="RMSE"),
        Metric("mae", "lowest", ("numbers",), error_sums, lambda n: float(n[1] / n[0]), title="MAE"),
    )
}
"""A new metric is a row here. Hosts pool it if its totals are among those that they send; see evaluation/totals.py."""

_OTHERS = {
    "lowest": ("mse", "mape", "perplexity", "cross_entropy", "brier", "brier_score", "error", "errors", "cost"),
    "highest": ("sensitivity", "specificity", "r2", "dice", "iou"),
}
"""The names of metrics that tasks measure themselves, and usual names of the user's own."""


def metrics_for(*targets: str) -> tuple[str, ...]:
    """The names that `metrics.own` can have for these kinds of targets. Accuracy is measured in any case."""
    return tuple(sorted(name for name, each in METRICS.items() if name != "accuracy" and {*targets} & {*each.applies}))


def title_of(name: str) -> str:
    """The name of a metric, as a sentence spells it."""
    return name if name not in METRICS else METRICS[name].title or name


def direction_of(name: str) -> str:
    """The best value of a metric by the last words of its name: `lowest`, `highest`, or empty if they do not tell.

    >>> [direction_of(name) for name in ("client_RMSE", "logloss", "error_rate", "macro_f1", "staleness")]
    ['lowest', 'lowest', 'lowest', 'highest', '']
    """
    known = {word: better for better, words in _OTHERS.items() for word in words}
    known |= {metric.name: metric.better for metric in METRICS.values()}
    name = f"_{name.lower()}"
    if name.endswith(("loss", "_error_rate", "_errors_rate")):
        return "lowest"
    return next((better for word, better in known.items() if name.endswith(f"_{word}")), "")
