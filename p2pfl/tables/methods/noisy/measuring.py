"""The verdict of a model with noise, from two more sums. Its interval includes the noise.

The first sum is a histogram of the scores, or of the errors. It settles the bins or the bound of the second.
"""

import math
from collections.abc import Generator, Sequence
from typing import Annotated

import numpy as np
from msgspec import Meta

from p2pfl.data.site_table import Numbers
from p2pfl.learn.evaluation.totals import Quality
from p2pfl.learn.metrics.definitions import placements
from p2pfl.privacy.noisy_sums import CellTerms, NoisyTotal, RowTerms, SumNoise
from p2pfl.tables.methods.noisy.public import PublicRows, RowQuestion
from p2pfl.tables.methods.noisy.survey import CLEAR, NoisySurvey, counted, nearest_counts
from p2pfl.tables.models.tree_model import TreeEnsemble
from p2pfl.tables.regression.estimates import GlmResult
from p2pfl.tables.regression.tails import NORMAL_95
from p2pfl.tables.sums.noisy import NoisyQuestion

__all__ = ["MeasureModel", "measured"]

_FIRST = 0.25  # of the verdict's share, for the histogram
_SCORES = np.arange(-24, 17) / 4  # the edges of the histogram of log-odds
_ERRORS = np.sqrt(np.ldexp(1.0, np.arange(-12, 8)))  # those of the errors, in deviations of the label
_BEYOND = 1.5  # errors are cut at this multiple of the largest that stand out from the noise
_FEWEST_BINS, _MOST_BINS = 4, 32
_WIDEST = 0.5  # a wider interval of the AUC says nothing


class MeasureModel(RowQuestion):
    """Asks for the counts between these edges or, if `final`, for the totals of the metrics."""

    edges: Annotated[list[float], Meta(min_length=1, max_length=100)]
    """Of log-odds or of errors. The final sum of errors is cut at the only edge."""
    final: bool = False
    trees: TreeEnsemble | None = None
    regression: GlmResult | None = None

    def terms(self, rows: PublicRows, history: Sequence[bytes]) -> RowTerms:
        model, label = self.trees or self.regression, rows.design.label
        if model is None or label is None or model.design.label is None or model.design.label.values != label.values:
            raise ValueError("the model is for another label")
        scores, labels = model.scores(rows.table), rows.labels
        used = (rows.used & ~np.isnan(np.column_stack([scores])).any(1)).astype(float)
        if label.values is not None and len(label.values) > 2:
            return {"right": counted(2, (scores.argmax(1) == labels).astype(np.int64), used)}
        values = np.abs(scores - labels) if label.values is None else scores[:, 1] - scores[:, 0]
        places = np.searchsorted(np.sort(self.edges), values)
        if not self.final:
            return {"counts": counted(len(self.edges) + 1, places, used)}
        if label.values is None:
            squares = np.square(np.minimum(values / self.edges[0], 1))
            return {"errors": CellTerms(1, 0 * places, np.column_stack([squares, 1 - squares]) * used[:, None])}
        return {"ranks": counted(2 * (len(self.edges) + 1), 2 * places + (labels == 1), used)}


def measured(
    model: TreeEnsemble | GlmResult, survey: NoisySurvey, noise: SumNoise, share: float, *, held_out: bool
) -> Generator[NoisyQuestion, NoisyTotal, Quality | None]:
    """Ask for the metrics of a model. None if the noise drowns the rows."""
    label = survey.design.label
    assert label is not None, "the model has a label"

    def ask(edges: Numbers, part: float, *, final: bool = False) -> NoisyQuestion:
        trees, regression = (model, None) if isinstance(model, TreeEnsemble) else (None, model)
        return NoisyQuestion(MeasureModel(edges.tolist(), final, trees, regression), part * share, held_out)

    classes = survey.histograms[label.name].counts[: len(label.terms())]
    usual = float(classes.max()) / max(1.0, math.fsum(classes))
    if len(classes) > 2:
        total = yield ask(_SCORES, 1.0)
        return _of_accuracy(total.sums["right"], total.deviation, usual)
    edges = _ERRORS * label.deviation if label.values is None else _SCORES
    first = yield ask(edges, _FIRST)
    rows = max(1.0, math.fsum(first.sums["counts"]))
    counts = nearest_counts(first.sums["counts"], rows)
    if label.values is None:
        beyond = np.cumsum(counts[::-1])[::-1][1:]
        bound = edges[min(len(edges) - 1, int((beyond > CLEAR * first.deviation).sum()))] * _BEYOND
        total = yield ask(np.array([bound]), 1 - _FIRST, final=True)
        return _of_errors(total, float(bound), label.deviation)
    rare = rows * (1 - usual) / noise.deviation(share)
    bins = int(np.clip(3 * math.sqrt(rare), _FEWEST_BINS, _MOST_BINS))
    places = np.searchsorted(np.cumsum(counts), rows * np.arange(1, bins) / bins)
    total = yield ask(edges[np.unique(places.clip(0, len(edges) - 1))], 1 - _FIRST, final=True)
    return _of_ranks(total)


def _share(part: float, rest: float, deviation: float) -> tuple[float, float]:
    """The share of the first of two noisy sums of values from 0 to 1, and a bound of its variance."""
    rows = part + rest
    share = min(1.0, max(0.0, part / rows))
    noise = deviation * deviation * (share * share + (1 - share) * (1 - share)) / rows
    return share, (share * (1 - share) + noise) / rows


def _interval(value: float, variance: float) -> tuple[float, float]:
    reach = NORMAL_95 * math.sqrt(variance)
    return max(0.0, value - reach), min(1.0, value + reach)


def _of_accuracy(counts: Numbers, deviation: float, usual: float) -> Quality | None:
    wrong, right = counts.tolist()
    if wrong + right < max(1.0, CLEAR * deviation):
        return None
    value, variance = _share(right, wrong, deviation)
    metrics, chance = {"accuracy": value}, 2 * math.sqrt(variance)
    return Quality(
        round(wrong + right), "accuracy", metrics, {"accuracy": usual}, chance, None, _interval(value, variance)
    )


def _of_errors(total: NoisyTotal, bound: float, guessing: float) -> Quality | None:
    squares, rest = total.sums["errors"].tolist()
    if squares + rest < max(1.0, CLEAR * total.deviation):
        return None
    value, variance = _share(squares, rest, total.deviation)
    rmse, low, high = (bound * math.sqrt(each) for each in (value, *_interval(value, variance)))
    return Quality(round(squares + rest), "rmse", {"rmse": rmse}, {"rmse": guessing}, high - rmse, None, (low, high))


def _of_ranks(total: NoisyTotal) -> Quality | None:
    """The AUC. Its variance is DeLong's, plus that of the noise by the same derivatives."""
    deviation, (without, within) = total.deviation, total.sums["ranks"].reshape(-1, 2).T
    negatives, positives = math.fsum(without), math.fsum(within)
    if min(negatives, positives) < max(1.0, deviation * math.sqrt(len(within))):
        return None
    below, above = placements(within, without, math.fsum)
    auc = math.fsum(within * below) / positives
    variance = math.fsum(
        math.fsum((np.maximum(counts, 0) + deviation * deviation) * np.square((ranks - auc) / size))
        for counts, ranks, size in ((within, below, positives), (without, above, negatives))
    )
    low, high = _interval(auc := min(1.0, max(0.0, auc)), variance)
    tied = math.fsum(np.maximum(within, 0) * np.maximum(without, 0)) / (positives * negatives)
    high = min(1.0, high + tied * tied)  # pairs within a bin count half, but the model orders them a little better
    if 2 * NORMAL_95 * math.sqrt(variance) > _WIDEST:
        return None
    return Quality(round(positives + negatives), "auc", {"auc": auc}, {"auc": 0.5}, auc - low, None, (low, high))
