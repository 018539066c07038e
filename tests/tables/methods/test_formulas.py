"""course.formula against R, and against the policy of a site."""

from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np
import pandas as pd
import pytest

from p2pfl.compute.inline import Inline
from p2pfl.course.config import course_hash, from_mapping, to_mapping
from p2pfl.errors import ConfigError, CourseError
from p2pfl.tables.methods.regressing import FitQuestion
from p2pfl.tables.sums.method import run_alone
from tests.published.live_r import r_frame
from tests.tables.methods.regressions import column, decoded, fitted, setup_of

pytestmark = pytest.mark.slow
BIRTHS = pd.read_csv(Path(__file__).parents[2] / "published" / "r" / "birthwt.csv")
ESTIMATES = "data.frame(estimate = coef(m), error = sqrt(diag(vcov(m))))"


def sites(frame):
    return [frame.iloc[site::3] for site in range(3)]


def method_of(formula, frame=BIRTHS, name="glm", data=None, **settings):
    setup = setup_of(name, sites(frame), data or {}, formula=formula, **settings)
    return setup.roles(1, Inline())[0].method, list(setup.tables.values())


def fit(formula, frame=BIRTHS, name="glm", data=None, **settings):
    return decoded(name, run_alone(*method_of(formula, frame, name, data, **settings)))


def assert_equal(result, expected):
    for field in ("estimate", "error"):
        assert column(result, field).tolist() == pytest.approx(expected[field].tolist(), rel=1e-6)


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ("C(race) * smoke + log(lwt)", "factor(race) * smoke + log(lwt)"),
        ("C(smoke, ref=1) * age + I(lwt^2)", "relevel(factor(smoke), '1') * age + I(lwt^2)"),
        ("(age + lwt + smoke)^2 - age:lwt", ""),
        ("age * lwt * smoke + offset(log(age))", ""),
        ("C(race):age + C(smoke) + C(smoke):C(race)", "factor(race):age + factor(smoke) + factor(smoke):factor(race)"),
        ("ns(age, [22], [16, 35]) * C(smoke)", "ns(age, knots=22, Boundary.knots=c(16, 35)) * factor(smoke)"),
        ("bs(lwt, [120], [80, 250], degree=2)", "bs(lwt, knots=120, Boundary.knots=c(80, 250), degree=2)"),
        ("cut(age, [20, 25]) + I(ptl > 0)", "cut(age, c(0, 20, 25, 99), right=FALSE) + I(ptl > 0)"),
    ],
)
def test_birthwt_equals_r(ours, theirs):
    model = f"m <- glm(low ~ {theirs or ours}, binomial, d, epsilon=1e-14); m <- update(m, start=coef(m))"
    assert_equal(fit(f"low ~ {ours}", min_rows=0), r_frame(f"{model}; {ESTIMATES}", BIRTHS, ("splines",)))


def test_birthwt_over_masked_sums_has_the_values_that_r_gave():
    result = fitted("glm", sites(BIRTHS), {}, formula="low ~ C(smoke) * age + log(lwt)")
    assert list(column(result, "p").index) == ["(intercept)", "smoke=1", "age", "log(lwt)", "smoke=1:age"]
    estimates = [8.801102688, -0.9863576406, -0.07125062128, -1.709429094, 0.07254318316]
    errors = [3.98087811, 1.533757605, 0.04589717193, 0.8215947378, 0.06632998816]
    assert_equal(result, pd.DataFrame({"estimate": estimates, "error": errors}))


def test_rotterdam_with_splines_and_strata_equals_r():
    frame = r_frame("rotterdam").assign(site=lambda each: each.index % 3)
    rest = "hormon * size + log(nodes + 1) + strata(meno)"
    ours = f"Surv(dtime, death) ~ ns(age, knots=[45, 55, 65], bounds=[30, 85]) + {rest}"
    theirs = f"Surv(dtime, death) ~ ns(age, knots=c(45, 55, 65), Boundary.knots=c(30, 85)) + {rest} + strata(site)"
    model = f"d$size <- factor(d$size, c('20-50', '<=20', '>50')); m <- coxph({theirs}, d, eps=1e-11)"
    result = fit(ours, frame, "cox", ph_test="identity")
    assert_equal(result, r_frame(f"{model}; {ESTIMATES}", frame, ("survival", "splines")))
    tests = r_frame(f"{model}; cox.zph(m, 'identity')$table", frame, ("survival", "splines"))
    assert [each.statistic for each in result.ph_tests] == pytest.approx(tests["chisq"].tolist(), rel=1e-6)


def test_start_stop_and_clusters_equal_r():
    frame = r_frame("cgd").assign(site=lambda each: each["id"] % 3)
    formula = "Surv(tstart, tstop, status == 1) ~ treat * age + cluster(id)"
    result = fitted("cox", [rows for _, rows in frame.groupby("site")], {}, formula=formula, min_rows=0)
    assert_equal(result, r_frame(f"m <- coxph({formula} + strata(site), d, eps=1e-11); {ESTIMATES}", frame))


@pytest.mark.parametrize(("right", "by"), [("1", ""), ("smoke", "smoke")])
def test_kaplan_meier_equals_the_course_with_settings(right, by):
    expected = fit("", BIRTHS, "kaplan-meier", {"label": "low", "time": "age"}, by=by)
    assert fit(f"Surv(age, low) ~ {right}", BIRTHS, "kaplan-meier").curves == expected.curves


def test_the_linear_predictor_gives_the_scores_of_the_model():
    formula = "low ~ C(race):age + I(ftv > 0):log(lwt) + ns(lwt, [120], [80, 250]) * C(smoke, ref=1) + offset(log(age))"
    result = fit(formula)
    table = method_of("low ~ score", data={"derive": {"score": result.linear_predictor()}})[1][0]
    assert table.numbers("score") == pytest.approx(result.scores(method_of(formula)[1][0])[:, 1], abs=1e-12)


def test_a_stored_course_reads_back_as_it_was():
    config = from_mapping({"course": {"name": "cox", "formula": "Surv(a, b, c) ~ log(x) + strata(s) + cluster(id)"}})
    assert course_hash(from_mapping(to_mapping(config))) == course_hash(config)
    assert (config.course.entry, config.data.time, config.data.person, config.course.strata) == ("a", "b", "id", ("s",))


@pytest.mark.parametrize(
    "formula",
    [
        "y ~ __import__('os')", "y ~ ./mine.py:f", "y ~ /etc/passwd", "y ~ " + "(" * 5000 + "a" + ")" * 5000,
        "y ~ " + "*".join(f"x{at}" for at in range(30)), "y ~ (" + "+".join(f"x{at}" for at in range(90)) + ")^3",
        "y ~ (a + b)^999999999", "y ~ 0", "y ~ a:0", "y ~ . - a", "y ~ y", "y ~ a + C(a)", "y ~ a^2", "y",
        "Surv(t, y) ~ a", "y ~ a + strata(b)", "y ~ a:offset(b)", "y ~ id", "y ~ a + cluster(b)", "y ~ a | b", " ",
        "y ~ w", "y ~ ns(a, df=30)", "y ~ ns(a, [5], [0, 1])", "y ~ Surv(a, b)", "y ~ __import__",
    ],
    ids=lambda formula: formula[:30],
)  # fmt: skip
def test_a_bad_formula_is_refused_when_the_course_is_read(formula):
    with pytest.raises(ConfigError, match=r"^course\.formula"):
        from_mapping({"course": {"name": "glm", "formula": formula, "weight": "w"}, "data": {"person": "id"}})


@pytest.mark.smoke
def test_a_condition_has_a_slope_for_either_group():
    result = fit("age ~ I(lwt > 120):lwt")
    assert list(column(result, "p").index) == ["(intercept)", "I(lwt > 120)=FALSE:lwt", "I(lwt > 120)=TRUE:lwt"]
    matrix = np.column_stack([1 + 0 * BIRTHS.lwt, BIRTHS.lwt * (BIRTHS.lwt <= 120), BIRTHS.lwt * (BIRTHS.lwt > 120)])
    assert column(result, "estimate").tolist() == pytest.approx(
        np.linalg.lstsq(matrix, BIRTHS.age, rcond=None)[0].tolist()
    )


def test_without_an_intercept_each_level_has_its_mean():
    result = fit("lwt ~ factor(race) - 1")
    assert column(result, "estimate").tolist() == pytest.approx(BIRTHS.groupby("race").lwt.mean().tolist())
    assert "compared with" not in result.shown().legend


def test_a_level_without_complete_rows_is_no_reference():
    frame = BIRTHS.assign(age=BIRTHS.age.where(BIRTHS.race != 1))
    assert list(column(fit("lwt ~ factor(race) + age", frame), "p").index) == ["(intercept)", "race=3", "age"]


def test_a_constant_condition_does_not_take_its_slope_away():
    with pytest.raises(CourseError, match=r"course\.formula.*hardly varies"):
        fit("lwt ~ smoke + I(age > 0):age")


def test_a_dot_is_all_that_the_outcome_does_not_read():
    frame = BIRTHS[["lwt", "age", "smoke"]]
    assert fit("log(lwt) ~ .", frame).coefficients[1].estimate == fit("log(lwt) ~ age + smoke").coefficients[1].estimate
    assert list(column(fit("log(lwt) ~ . - 1", frame), "p").index) == ["age", "smoke"]


@pytest.mark.parametrize("where", ["", "a > 1"])
def test_a_column_that_is_taken_out_leaves_the_course_file_as_it_was(where):
    config = from_mapping({"course": {"name": "glm", "formula": "y ~ a + b - b"}, "data": {"where": where}})
    assert "b" in config.data.inputs and replace(config).data == config.data
    assert to_mapping(config)["data"]["where"] == where


def test_an_unknown_reference_is_refused():
    with pytest.raises(CourseError, match=r"course\.formula.*'nobody'"):
        fit("low ~ C(race, ref='nobody')")


def crossed(shared):
    """600 rows in which a and b are frequent, but meet in only so many."""
    row, draws = np.arange(600), np.random.default_rng(0)
    a, b = 1 * (row < 200 + shared), 1 * ((row >= 200) & (row < 540))
    return pd.DataFrame({"y": draws.normal(size=600), "a": a, "b": b, "dose": b * draws.random(600), "c": row % 2})


@pytest.mark.parametrize("right", ["a * b", "C(a) * C(b)", "I(10 + 5 * a):I(1 - b)", "a * dose"])
def test_each_cell_of_an_interaction_needs_min_rows(right):
    assert fit(f"y ~ {right}", crossed(10), min_rows=10).rows == 600
    for frame, privacy in ((crossed(9), "masked"), (crossed(10), "plain")):
        with pytest.raises(CourseError, match=r"course\.formula.*cell"):
            fit(f"y ~ {right}", frame, min_rows=10, privacy=privacy)


def test_a_rare_cell_of_an_interaction_and_another_flag_stays_hidden():
    formula = "y ~ I(1 - a) * I(1 - b) + c"
    assert fit(formula, crossed(20), min_rows=10).covariance
    assert fit(formula, crossed(12), min_rows=10).covariance is None
    method, tables = method_of(formula, crossed(12), min_rows=10)
    with pytest.raises(CourseError, match="single rows"):
        run_alone(method, [replace(each, strict=True) for each in tables], 10)


def test_the_rows_behind_the_slope_of_a_false_condition_need_min_rows():
    frame = crossed(0).assign(x=np.arange(600) - 200.0)
    frame["x"] = frame.x.clip(lower=0).where(frame.index >= 3, 1.5)
    with pytest.raises(CourseError, match=r"course\.formula.*cell"):
        fit("y ~ I(a == 0):x", frame, min_rows=10)


def test_a_site_multiplies_only_the_columns_of_its_own_formula():
    result, (method, tables) = fit("y ~ a * b", crossed(50)), method_of("y ~ a + b", crossed(50))
    asked = FitQuestion(stage="step", design=result.design, terms=result.coefficients, fitted=[0.0] * 4)
    with pytest.raises(CourseError, match=r"course\.formula"):
        method.learner.answer(msgspec.msgpack.encode(asked), tables[0])
