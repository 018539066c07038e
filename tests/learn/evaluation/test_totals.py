"""Metrics from sums over rows, and the comparison of two models, against scikit-learn and closed forms."""

import numpy as np
import pytest
from sklearn import metrics

from p2pfl.learn.evaluation.intervals import lead_of
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.learn.evaluation.totals import quality_from, quality_of, totals_of, totals_size

pytestmark = pytest.mark.slow


def classified(seed: int, shares: list[float], signal: float = 1.0, rows: int = 900) -> Predictions:
    rng = np.random.default_rng(seed)
    y = rng.choice(len(shares), rows, p=shares)
    return Predictions(rng.normal(size=(rows, len(shares))) + signal * np.eye(len(shares))[y] + np.log(shares), y)


def summed(found: Predictions, classes: int) -> np.ndarray:
    parts = np.array_split(np.argsort(found.outputs[:, 0]), 3)  # sites that differ
    totals = sum(totals_of(Predictions(found.outputs[rows], found.targets[rows])) for rows in parts)
    assert len(totals) == totals_size(classes, found.outputs.shape[1])
    return totals


@pytest.mark.parametrize(("shares", "rare"), [([0.5, 0.5], None), ([0.06, 0.94], 0), ([0.5, 0.45, 0.05], 2)])
def test_totals_of_sites_give_the_metrics_of_all_rows(shares, rare):
    found, classes = classified(0, shares), len(shares)
    y, said = found.targets, found.outputs.argmax(1)
    chances = np.exp(found.outputs) / np.exp(found.outputs).sum(1, keepdims=True)
    auc = metrics.roc_auc_score(y, chances[:, 1] if classes == 2 else chances, multi_class="ovr")
    pooled = quality_from(summed(found, classes), classes, ["f1"])
    assert (pooled.rows, pooled.by, pooled.rare) == (900, "auc", rare)
    assert pooled.metrics["auc"] == pytest.approx(auc, abs=1e-3)
    assert quality_of(found).metrics["auc"] == pytest.approx(auc, abs=1e-12)
    assert pooled.metrics["accuracy"] == metrics.accuracy_score(y, said)
    assert pooled.metrics["f1"] == pytest.approx(metrics.f1_score(y, said, average=("macro", "binary")[classes == 2]))
    assert pooled.metrics.get("rare_recall") == (None if rare is None else (said[y == rare] == rare).mean())
    assert pooled.guessing == {"auc": 0.5, "accuracy": np.bincount(y).max() / 900}


def test_guessing_a_number_is_the_mean_of_each_target():
    rng = np.random.default_rng(1)
    y = rng.normal([200_000, 3], [50_000, 1], (300, 2))
    found = Predictions(y + rng.normal(0, 1000, y.shape), y)
    quality = quality_from(summed(found, 0), 0)
    expected = metrics.mean_squared_error(y, found.outputs) ** 0.5, metrics.mean_absolute_error(y, found.outputs)
    assert (quality.metrics["rmse"], quality.metrics["mae"]) == pytest.approx(expected)
    assert quality.guessing == {"rmse": pytest.approx(y.var(axis=0).mean() ** 0.5)}


@pytest.mark.smoke
def test_outputs_that_are_not_finite_at_one_site_leave_no_metrics():
    good = classified(0, [0.5, 0.5])
    broken = Predictions(good.outputs * np.nan, good.targets)
    assert quality_from(totals_of(good) + totals_of(broken), 2).metrics == {}
    assert (lead_of(good, broken, "auc"), lead_of(broken, good, "auc")) == (1, -1)


@pytest.mark.parametrize("shares", [[0.5, 0.5], [0.9, 0.1], [0.5, 0.45, 0.05]])
def test_luck_is_rarely_taken_for_skill(shares):
    lucky = [quality_of(classified(seed, shares, signal=0, rows=200)) for seed in range(200)]
    assert 0 < sum(each.lead > each.chance for each in lucky) <= 12  # 2.3 % are expected
    skilled = quality_of(classified(0, shares, rows=200))
    assert skilled.lead > skilled.chance


@pytest.mark.parametrize("metric", ["auc", "accuracy"])
def test_only_a_real_difference_is_a_lead(metric):
    rng = np.random.default_rng(0)
    y = (rng.random(300) < 0.3).astype(int)

    def model(signal: float) -> Predictions:
        return Predictions(rng.normal(size=(300, 2)) + signal * np.eye(2)[y], y)

    assert 2 <= sum(lead_of(model(1), model(1), metric) != 0 for _ in range(300)) <= 27  # 4.6 % are expected
    assert (lead_of(model(2), model(0.5), metric), lead_of(model(0.5), model(2), metric)) == (1, -1)
