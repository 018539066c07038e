"""Each method with noise, against its exact twin and against known truths."""

import math

import numpy as np
import polars as pl
import pytest
import statsmodels.api as sm
import xgboost
from scipy import stats
from sklearn.metrics import adjusted_rand_score, roc_auc_score

from tests.sweeps import sweep
from tests.tables.methods.noisy.kit import (
    TRUE,
    coverage,
    listing,
    result,
    setup_of,
    setups_of,
    study,
    table_of,
    tables_of,
)

pytestmark = pytest.mark.slow
HUGE = 1e5  # an epsilon whose noise hardly shows


@pytest.mark.parametrize("family", ["binomial", "gaussian", "poisson"])
def test_with_hardly_any_noise_glm_is_the_pooled_model_with_robust_errors(family):
    frame, data = study(family, 3000, 1)
    model = result(setup_of("glm", frame, data, HUGE, kind=family))
    x = np.column_stack(
        [np.ones(3000), frame["a"], frame["b"], frame["flag"], *(frame["arm"] == v for v in ("low", "mid"))]
    )
    y = (frame["y"] == "yes" if family == "binomial" else frame["y"]).to_numpy().astype(float)
    fit = sm.GLM(y, x, getattr(sm.families, family.title())()).fit(cov_type="HC0")
    assert [each.name for each in model.coefficients] == [*TRUE]
    assert np.abs([each.estimate for each in model.coefficients] - fit.params).max() < 0.01
    assert [each.error for each in model.coefficients] == pytest.approx(fit.bse, rel=0.05)


def test_the_intervals_of_glm_include_the_noise():
    covered, given = coverage("binomial", 3000, 40)
    assert given.mean() > 0.95 and covered.sum() / given.sum() >= 0.93


@pytest.mark.parametrize("rows", sweep([1500, 2000, 5000, 30_000], [1500]))
@pytest.mark.parametrize("family", ["binomial", "gaussian", "skewed", "poisson"])
def test_the_intervals_of_glm_cover_the_truth_in_200_studies(family, rows):
    covered, given = coverage(family, rows, 200)
    assert covered.sum() >= 0.93 * given.sum() and (rows < 5000 or given.all())


@pytest.mark.smoke
def test_glm_gives_no_interval_where_the_noise_is_too_large():
    model = result(setup_of("glm", *study("binomial", 500, 0)))
    assert {each.low for each in model.coefficients} == {None}
    assert "none" in model.shown().tables[0].rows[1] and any("interval" in note for note in model.notes)
    assert model.files()["coefficients.csv"].splitlines()[1].count(b",,") >= 2


@pytest.mark.smoke
def test_glm_gives_no_interval_for_collinear_columns_but_for_the_others():
    frame, data = study("gaussian", 30_000, 0)
    data["ranges"] = data["ranges"] | {"twice": [-8, 8]}
    model = result(setup_of("glm", frame.with_columns(twice=2 * pl.col("a")), data))
    assert [each.name for each in model.coefficients if each.low is None] == ["a", "twice"]


def curved(rows, seed, kind):
    draws = np.random.default_rng(seed)
    a, b, town = draws.normal(size=rows), draws.lognormal(size=rows), draws.choice(["x", "y", "z"], rows)
    signal = np.abs(a) * 2 - 1.5 + (town == "y") + np.log(b) / 2
    noisy = signal + draws.logistic(size=rows) * (1 if kind == "two" else 0.3)
    y = {"two": np.where(noisy > 0, "yes", "no"), "three": np.digitize(noisy, [0, 1]).astype(str), "number": noisy}
    return pl.DataFrame({"a": a, "b": b, "town": town, "y": y[kind]}), signal


def test_trees_come_near_the_truth_and_their_verdict_covers_new_rows():
    (frame, _), (new, signal) = curved(9000, 0, "two"), curved(9000, 1, "two")
    setup, rows, covered = setup_of("boost", frame, rounds=40), table_of(new), 0
    for seed in range(5):
        model = result(setup, seed)
        auc = roc_auc_score(new["y"] == "yes", model.scores(rows)[:, 1])
        assert auc > roc_auc_score(new["y"] == "yes", signal) - 0.04
        covered += model.quality.interval[0] < auc < model.quality.interval[1] < model.quality.interval[0] + 0.25
    assert covered >= 4
    booster = xgboost.Booster(model_file=bytearray(model.files()["model.json"]))
    theirs = booster.inplace_predict(model.design.matrix(rows), predict_type="margin")
    assert theirs == pytest.approx(model.scores(rows)[:, 1], abs=1e-4)
    assert [*model.files()] == ["model.json"] and not model.shown().pictures


@pytest.mark.parametrize("kind", ["three", "number"])
def test_trees_learn_several_classes_and_numbers(kind):
    (frame, _), (new, _) = curved(9000, 0, kind), curved(3000, 1, kind)
    model = result(setup_of("boost", frame, listing(frame, classes=kind == "three"), 3.0, rounds=40))
    scores, labels = model.scores(table_of(new)), model.design.labels(table_of(new))
    if kind == "three":
        assert (value := (scores.argmax(1) == labels).mean()) > 0.65
    else:
        assert (value := math.sqrt(np.square(scores - labels).mean())) < 0.55 * labels.std()
    assert model.quality.interval[0] - 0.02 < value < model.quality.interval[1] + 0.02


@pytest.mark.smoke
def test_kmeans_finds_clusters_that_lie_apart():
    draws = np.random.default_rng(0)
    own, centres = draws.integers(3, size=6000), np.array([[0, 0, 50], [6, 0, 50], [0, 6, 110]])
    frame = pl.DataFrame(centres[own] + draws.normal(size=(6000, 3)) * [1, 1, 10], schema=["a", "b", "c"])
    model = result(setup_of("kmeans", frame, listing(frame, label="none")))
    assert adjusted_rand_score(own, model.scores(table_of(frame))) > 0.97
    assert model.sizes == pytest.approx([2000] * 3, abs=200) and model.explained == pytest.approx(8 / 9, abs=0.06)


TRIAL = {
    "label": "y",
    "labels": ["0", "1"],
    "time": "days",
    "ranges": {"days": [0, 1500]},
    "categories": {"arm": ["a", "b"]},
}


def trial(rows, seed, ratio):
    draws = np.random.default_rng(seed)
    arm = draws.choice(["a", "b"], rows)
    ends, leaves = draws.exponential(500 / np.where(arm == "a", 1, ratio)), draws.uniform(0, 2000, rows)
    return pl.DataFrame({"arm": arm, "days": np.minimum(ends, leaves), "y": np.where(ends < leaves, "1", "0")})


def test_survival_bands_cover_the_true_curve_and_the_test_keeps_its_level():
    setups = setups_of(tables_of("kaplan-meier", TRIAL, by="arm"), [trial(900, seed, 1.0) for seed in range(100)])
    results = [result(setup, seed) for seed, setup in enumerate(setups)]
    steps = [step for each in results for curve in each.curves for step in curve.steps]
    assert len(steps) > 600
    assert np.mean([step.low <= math.exp(-step.time / 500) <= step.high for step in steps]) > 0.93
    medians = [(curve.median_low, curve.median_high or math.inf) for each in results for curve in each.curves]
    assert np.mean([low <= 500 * math.log(2) <= high for low, high in medians]) > 0.92
    assert stats.kstest([each.log_rank.p for each in results], "uniform").pvalue > 0.01
    assert result(setup_of("kaplan-meier", trial(900, 0, 2.0), TRIAL, by="arm")).log_rank.p < 0.01


def test_statistics_lie_within_their_margins():
    frame, data = study("binomial", 6000, 0)
    setup, within = setup_of("statistics", frame, data | {"categories": listing(frame, "")["categories"]}, by="y"), []
    groups = [frame, frame.filter(y="no"), frame.filter(y="yes")]
    for seed in range(30):
        found = result(setup, seed)
        columns = {each.name: each for each in found.columns}
        for at, group in enumerate(groups):
            within += [abs(columns[n].mean[at] - group[n].mean()) <= columns[n].margin[at] for n in ("a", "b", "flag")]
            within.append(abs(columns["arm"].parts[0].counts[at] - (group["arm"] == "high").sum()) <= found.margin)
    assert 0.92 < np.mean(within) < 1
    assert columns["a"].margin[0] < 0.1 and found.groups[:2] == ["no", "yes"]
    assert columns["a"].deviation[0] == pytest.approx(1, abs=0.2)
    assert columns["b"].quantiles[0][1:4] == pytest.approx(np.quantile(frame["b"], [0.25, 0.5, 0.75]), abs=5)
    assert "±" in found.shown().tables[1].rows[0][3]


@pytest.mark.smoke
def test_values_that_the_course_does_not_list_get_a_note():
    frame, data = study("binomial", 9000, 0)
    frame = frame.with_columns(y=pl.when(pl.col("flag") == 1).then(pl.lit("1")).otherwise("y"))
    data |= {"ranges": {"a": [-1, 1]}, "categories": {"arm": ["high"]}}
    design = result(setup_of("boost", frame, data, rounds=1)).design
    notes = " ".join(design.notes)
    assert [each.count for each in design.changes] == [None] * 3
    assert all(setting in notes for setting in ("data.ranges", "data.categories", "data.labels"))


def test_a_verdict_that_the_noise_drowns_gives_no_number():
    frame, _ = curved(3000, 0, "two")
    frame = frame.with_columns(y=pl.when(pl.col("a") > 1.6).then(pl.lit("yes")).otherwise(pl.lit("no")))
    setup = setup_of("boost", frame, rounds=10)
    found = [result(setup, seed).quality for seed in range(10)]
    assert None in found
    assert all(each.interval[1] - each.interval[0] < 0.6 and [*each.metrics] == ["auc"] for each in found if each)
