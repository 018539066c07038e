"""The verdict's interval covers the truth in seeded simulations, with rows of the same persons and of nearby days."""

from functools import cache

import numpy as np
import pytest
from scipy import signal, stats
from sklearn.metrics import confusion_matrix

from p2pfl.data.held_out import RowUnits
from p2pfl.learn.evaluation.intervals import lead_of, student, unit_totals
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.learn.evaluation.totals import quality_from, quality_of, totals_of

TRIALS = 200


def noise(rng, kind, units, each):
    """Standard normal numbers, of which those of a person or of nearby days are alike."""
    if kind == "times":
        shared = signal.lfilter([0.6], [1, -0.8], rng.normal(size=units + 50))[50:]
    else:
        shared = rng.normal(size=units)
    return 0.9 * shared.repeat(each) + 0.19**0.5 * rng.normal(size=units * each)


def drawn(seed, by, kind, units, each, skill=1.2):
    rng, keys = np.random.default_rng(seed), np.arange(units).repeat(each)
    errors, truth = noise(rng, kind, units, each), noise(rng, kind, units, each)
    related = None if kind == "rows" else RowUnits(kind, keys)
    if by == "rmse":
        return Predictions((skill * truth + errors)[:, None], 1.2 * truth[:, None], related)
    y = np.digitize(truth, [0.4] if by == "auc" else [-0.43, 0.43])
    logits = skill * np.eye(y.max(initial=1 + (by != "auc")) + 1)[y]
    logits[:, 1] += errors
    return Predictions(logits, y, related)


@cache
def truth_of(by):
    return drawn(0, by, "rows", 200_000, 1).value(by)


def pooled(found, sites=3):
    """Sites have different persons, and the same days."""
    rows = np.arange(len(found.targets))
    site = rows % sites if found.units is None or found.units.kind == "times" else found.units.keys % sites
    parts = [found.take(site == at) for at in range(sites)]
    classes = found.outputs.shape[1] * found.of_classes
    return quality_from(sum(map(totals_of, parts)), classes, (), sum(map(unit_totals, parts)))


@pytest.mark.pairings
@pytest.mark.slow
@pytest.mark.parametrize("quality", [quality_of, pooled])
@pytest.mark.parametrize("by", ["auc", "accuracy", "rmse"])
@pytest.mark.parametrize(
    ("kind", "units", "each"), [("rows", 150, 1), ("persons", 60, 12), ("persons", 10, 12), ("times", 200, 3)]
)
def test_the_interval_covers_the_truth_and_is_not_much_wider_than_needed(quality, by, kind, units, each):
    found = [quality(drawn(seed, by, kind, units, each)) for seed in range(TRIALS)]
    values, low, high = np.array([(one.metrics[by], *one.interval) for one in found if one.by == by]).T
    assert np.mean((low <= truth_of(by)) & (truth_of(by) <= high)) >= 0.91  # 2.5 standard errors below 0.95
    assert np.median(high - low) < (2.8 if units < 15 else 1.8) * 3.92 * values.std()  # few units count as copies


@pytest.mark.slow
def test_an_interval_that_counts_rows_is_too_narrow_for_persons():
    found = [quality_of(drawn(seed, "auc", "rows", 60, 12)).interval for seed in range(TRIALS)]
    assert np.mean([low <= truth_of("auc") <= high for low, high in found]) < 0.8


@pytest.mark.pairings
@pytest.mark.slow
@pytest.mark.parametrize("quality", [quality_of, pooled])
@pytest.mark.parametrize("by", ["auc", "rmse"])
@pytest.mark.parametrize(("kind", "units", "each"), [("persons", 18, 12), ("times", 100, 3)])
def test_luck_with_few_units_is_not_taken_for_skill(quality, by, kind, units, each):
    lucky = [quality(drawn(seed, by, kind, units, each, skill=0)) for seed in range(TRIALS)]
    assert np.mean([one.lead > one.chance for one in lucky]) <= 0.05
    skilled = quality(drawn(0, by, kind, 10 * units, each))
    assert skilled.lead > skilled.chance


def test_equally_good_models_seldom_lead_on_the_visits_of_a_few_persons():
    def leads(seed):
        first = drawn(seed, "rmse", "persons", 20, 12)
        errors = noise(np.random.default_rng([seed, 1]), "persons", 20, 12)[:, None]
        return lead_of(first, Predictions(first.targets + errors, first.targets), "rmse") != 0

    assert 0 < np.mean([leads(seed) for seed in range(TRIALS)]) <= 0.08


@pytest.mark.parametrize(("events", "visits", "lead"), [(4, 1, 0), (4, 12, 0), (12, 1, 1)])
def test_a_handful_of_events_gives_no_lead(events, visits, lead):
    persons = np.arange(200).repeat(visits)
    y = (persons < events).astype(int)
    right, wrong = (Predictions(sign * np.eye(2)[y], y, RowUnits("persons", persons)) for sign in (1, -1))
    assert lead_of(right, wrong, "auc") == lead


def test_closed_forms():
    freedoms = [2, 3, 7, 30, 1000]
    assert [*map(student, freedoms)] == pytest.approx(stats.t.ppf(0.975, freedoms), rel=0.008)
    y = np.arange(3000) % 3
    quality = quality_of(Predictions(np.eye(3)[np.where(np.arange(3000) < 2400, y, (y + 1) % 3)], y))
    assert quality.interval == pytest.approx(stats.binomtest(2400, 3000).proportion_ci(method="wilson"), abs=2e-5)


@pytest.mark.parametrize("by", ["auc", "accuracy"])
def test_the_confusion_matrix_is_that_of_scikit_learn_unless_a_count_is_small(by):
    found = drawn(0, by, "rows", 500, 1)
    expected = confusion_matrix(found.targets, found.outputs.argmax(1))
    least = expected[expected > 0].min()
    assert quality_of(found, least=least).confusion == expected.tolist()
    assert quality_of(found, least=least + 1).confusion is None


@pytest.mark.parametrize("least", [0, 10, 60])
def test_a_calibrated_model_lies_on_the_diagonal_and_no_group_has_a_small_count(least):
    rng = np.random.default_rng(0)
    odds = rng.normal(-2, 2, 3000)
    chances = 1 / (1 + np.exp(-odds))
    y = (rng.random(3000) < chances).astype(int)
    said, seen, rows = np.array(quality_of(Predictions(np.c_[0 * odds, odds], y), least=least).calibration).T
    assert (rows.sum(), said @ rows, seen @ rows) == pytest.approx((3000, chances.sum(), y.sum()), rel=0.005)
    assert len(rows) > 3 and said == pytest.approx(seen, abs=0.06)
    counts = np.rint([seen * rows, (1 - seen) * rows])
    assert counts[counts > 0].min() >= least
