"""An analysis with an external control arm, against the answers that r/external_arm.R has stored.

One site has only treated patients, and two have only controls.
"""

from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from msgspec.structs import astuple

import p2pfl
from p2pfl.tables.regression.tails import NORMAL_95

pytestmark = pytest.mark.slow
R = Path(__file__).parent / "r"
ARMS = ("control", "treated")
CURVES = "Surv(months, status) ~ arm"


@cache
def stored(name):
    answers = pd.read_csv(R / "external_arm.csv")
    return answers["value"][answers["name"] == name].to_numpy()


@pytest.fixture(scope="module")
def study():
    rows = pd.read_csv(R / "colon.csv", index_col=0).query("rx != 'Lev'").dropna(subset="nodes")
    rows = rows[(rows["rx"] == "Lev+5FU") | (rows["age"] > 60) | (rows.index % 3 == 0)]
    rows = rows.assign(arm=np.where(rows["rx"] == "Obs", *ARMS), months=np.ceil(rows["time"] / 30))
    rows = rows.assign(outcome=rows["status"] * (1 + rows["sex"]))
    controls, treated = (rows[rows["arm"] == arm] for arm in ARMS)
    return p2pfl.study(data=[treated, controls[::2], controls[1::2]]).with_propensity("arm ~ age + sex + node4")


def estimates(fit):
    return np.ravel([(each.estimate, each.error) for each in fit.coefficients])


def test_table_one_equals_survey(study):
    result = study.describe(["age", "C(obstruct)"], by="arm", weight="weight")
    age, obstruct = result.columns
    for at, arm in enumerate(ARMS, 1):
        assert [result.weights[at], result.effective_rows[at]] == pytest.approx(stored(f"size {arm}"))
        assert [age.mean[at], age.deviation[at]] == pytest.approx(stored(f"age {arm}"))
        assert age.quantiles[at][1:4] == pytest.approx(stored(f"quantiles {arm}"))
        assert [part.shares[at] for part in obstruct.parts[:2]] == pytest.approx(stored(f"shares {arm}"))
    means, deviations = np.transpose([stored(f"age {arm}") for arm in ARMS])
    assert age.difference == pytest.approx(np.diff(means)[0] / np.sqrt(np.mean(deviations**2)), rel=1e-5)
    shares = np.array([stored(f"shares {arm}")[1] for arm in ARMS])
    assert obstruct.parts[1].difference == pytest.approx(np.diff(shares)[0] / np.sqrt(np.mean(shares * (1 - shares))))
    table = result.table_one()
    assert not table.tests and not result.correlated and age.information_value is None
    assert table.frame().columns[-1] == "std. difference"
    assert f"{obstruct.parts[1].counts[1]} ({shares[0]:.0%})" in str(table)


@pytest.mark.parametrize("min_rows", [0, 10])
def test_curves_equal_survfit_with_robust_errors(study, min_rows):
    result = study.kaplan_meier(CURVES, weight="weight", min_rows=min_rows)
    for arm, curve in zip(ARMS, result.curves, strict=True):
        expected = {line[0]: line[1:] for line in stored(f"curve {arm}").reshape(-1, 4)}
        assert len(curve.steps) >= 6 if min_rows else len(curve.steps) == len(expected)
        for step in curve.steps:
            assert astuple(step)[2:] == pytest.approx(expected[step.time]) and step.events >= min_rows
        medians = np.array([curve.median, curve.median_low, curve.median_high], float)
        np.testing.assert_array_equal(medians, stored(f"median {arm}"))
    assert result.log_rank.statistic == pytest.approx(stored("log-rank")[0])
    assert "errors are robust" in str(result)


@pytest.mark.smoke
def test_four_curves_have_the_robust_score_test(study):
    test = study.kaplan_meier(f"{CURVES} + sex", weight="weight").log_rank
    assert (test.statistic, test.freedom) == pytest.approx((stored("log-rank of four")[0], 3))


def test_cumulative_incidence_equals_survfit(study):
    result = study.cumulative_incidence("Surv(months, outcome) ~ arm", weight="weight")
    for arm, curve in zip(ARMS, result.curves, strict=True):
        expected = {line[0]: line[1:] for line in stored(f"incidence {arm}").reshape(-1, 3)}
        assert curve.causes[0].steps
        for step in curve.causes[0].steps:
            value, error = expected[step.time]
            reach = np.exp(NORMAL_95 * error / value / np.log(value))
            assert astuple(step)[2:] == pytest.approx([value, value ** (1 / reach), value**reach])


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("name", "terms", "settings", "errors"),
    [
        ("cox", "", {"weight": "weight"}, "robust"),
        ("cox adjusted", " + age + node4", {"weight": "weight"}, "robust"),
        ("cox unweighted", " + age", {"errors": "robust"}, "robust"),
        ("cox counts", " + age", {"weight": "extent"}, "model"),
    ],
)
def test_cox_with_a_common_baseline_equals_coxph(study, name, terms, settings, errors):
    fit = study.cox(CURVES + terms, baseline="common", min_rows=0, **settings)
    assert estimates(fit) == pytest.approx(stored(name)) and fit.errors == errors


def test_merged_times_move_the_hazard_ratio_little(study):
    fit = study.cox(CURVES, baseline="common", weight="weight")
    assert estimates(fit) == pytest.approx(stored("cox"), rel=0.02)


@pytest.mark.parametrize(
    ("name", "settings", "said"),
    [
        ("glm", {"weight": "weight"}, "robust"),
        ("glm model", {"weight": "weight", "errors": "model"}, "model-based"),
        ("glm counts", {"weight": "extent"}, "model-based"),
    ],
)
def test_glm_has_robust_errors_unless_the_weights_are_whole(study, name, settings, said):
    fit = study.glm("status ~ arm", **settings)
    assert estimates(fit) == pytest.approx(stored(name)) and f"Errors are {said}" in str(fit)
