"""`glm` against statsmodels, and its answers to tables that have no estimates."""

import io
from dataclasses import replace
from functools import cache

import msgspec
import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm

from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.policy.rules import SiteFacts, breaches
from p2pfl.errors import ConfigError, CourseError
from p2pfl.privacy.policy import Policy
from p2pfl.tables.methods.glm import GlmLearner, GlmSettings
from p2pfl.tables.regression.estimates import GlmResult
from tests.tables.methods.regressions import column, dealt, fitted, heart, matrix_of, setup_of

pytestmark = pytest.mark.slow
FAMILIES = {"binomial": sm.families.Binomial, "gaussian": sm.families.Gaussian, "poisson": sm.families.Poisson}
HEART = {"label": "ill", "categories": {"pain": [], "ecg": []}}


def hospitals():
    return [rows.drop(columns="hospital") for _, rows in heart().groupby("hospital")]


@cache
def people(family="binomial", rows=400):
    """Columns of very different scales, with missing cells."""
    rng = np.random.default_rng(1)
    frame = pd.DataFrame({"year": rng.integers(1990, 2020, rows), "dose": 1e-6 * rng.lognormal(size=rows)})
    frame["town"] = rng.choice(["Bonn", "Kiel", "Ulm"], rows)
    linear = (frame["year"] - 2005) / 15 + 2e5 * frame["dose"] - (frame["town"] == "Ulm")
    draws = {"binomial": rng.logistic(linear) > 0, "gaussian": 1e5 * rng.normal(linear + 9)}
    frame["y"] = (draws | {"poisson": rng.poisson(np.exp(linear))})[family] * 1
    frame.loc[::31, "dose"], frame.loc[::47, "town"] = np.nan, None
    return frame


def glm(frame, data=None, **settings):
    return fitted("glm", frame, {"label": "y", **(data or {})}, **settings)


def assert_equals(result, oracle):
    low, high = np.asarray(oracle.conf_int()).T
    for field, expected in {"estimate": oracle.params, "error": oracle.bse, "low": low, "high": high}.items():
        np.testing.assert_allclose(column(result, field), expected, rtol=1e-8)
    np.testing.assert_allclose(column(result, "p"), oracle.pvalues, rtol=1e-6, atol=1e-300)
    assert result.deviance == pytest.approx(oracle.deviance, rel=1e-10)


def refit(model, **options):
    """Fit twice, since statsmodels takes its errors from the weights before the last step."""
    return model.fit(model.fit(tol=1e-13).params, tol=1e-13, **options)


def test_heart_gives_the_pooled_logistic_regression():
    result, pooled = fitted("glm", hospitals(), HEART), heart().astype({"pain": str, "ecg": str})
    assert_equals(result, refit(sm.GLM(pooled["ill"], matrix_of(pooled, result), sm.families.Binomial())))
    male = column(result, "estimate")["male"], column(result, "error")["male"], result.deviance
    assert male == pytest.approx((1.299613, 0.256907, 621.7843), rel=2e-6)
    assert (result.rows, result.dropped, result.quality.rows) == (740, 0, 740)


@pytest.mark.parametrize("errors", ["model", "robust"])
@pytest.mark.parametrize("family", FAMILIES)
def test_weights_offsets_and_missing_cells_are_treated_as_by_statsmodels(family, errors):
    rng = np.random.default_rng(2)
    frame = people(family).assign(w=rng.integers(0, 9, 400) / 4, o=rng.normal(size=400))
    settings = {"family": family, "errors": errors, "weight": "w", "offset": "o"}
    result, used = glm(frame, **settings), frame.dropna().query("w > 0")
    model = sm.GLM(used["y"], matrix_of(used, result), FAMILIES[family](), offset=used["o"], var_weights=used["w"])
    oracle = refit(model, cov_type="HC0" if errors == "robust" else "nonrobust", use_t=family == "gaussian")
    assert_equals(result, oracle)
    assert (result.rows, result.dropped) == (len(used), 400 - len(used))
    scores = result.scores(setup_of("glm", [frame] * 3, {"label": "y"}, **settings).tables[1])
    expected = oracle.predict(which="linear" if family == "binomial" else "mean")
    np.testing.assert_allclose(scores.reshape(400, -1)[used.index, -1], expected, rtol=1e-7)
    assert np.isnan(scores[::31]).all()


def test_the_family_follows_from_the_label_and_the_event_is_shown():
    frame = people().replace({"y": {0: "well", 1: "ill"}})
    usual, chosen = glm(frame), glm(frame, event="ILL")
    assert "y=well" in usual.shown().sentence and "y=ill" in chosen.shown().sentence
    np.testing.assert_allclose(column(usual, "estimate"), -column(chosen, "estimate"), rtol=1e-9)
    assert (usual.family, glm(people("poisson")).family) == ("binomial", "gaussian")


def test_each_site_but_the_first_gets_an_intercept():
    result = fitted("glm", hospitals(), HEART, site_intercepts=True)
    pooled = heart().astype({"pain": str, "ecg": str})
    pooled = pooled.assign(**{f"(site {at + 1})": pooled["hospital"] == at for at in range(4)})
    assert [each.kind for each in result.coefficients].count("site") == 3
    assert_equals(result, refit(sm.GLM(pooled["ill"], matrix_of(pooled, result), sm.families.Binomial())))


def test_intercepts_of_sites_need_the_consent_of_each():
    terms = terms_of(setup_of("glm", hospitals(), HEART, site_intercepts=True).config)
    found = [breaches(Policy(site_statistics=allowed), terms, SiteFacts()) for allowed in (False, True)]
    assert [[breach.rule for breach in each if breach.binding] for each in found] == [["site_statistics"], []]


def test_a_collinear_term_is_named_and_left_out_as_in_r():
    frame = people().assign(south=(people()["town"] == "Ulm") * 1, days=people()["year"] * 365.25 + 7)
    result = glm(frame)
    assert column(result, "estimate").to_dict() == pytest.approx(column(glm(people()), "estimate").to_dict())
    for pair in (("'south'", "'town=Ulm'"), ("'days'", "'year'")):
        assert any(all(name in note for name in pair) for note in result.notes)


@pytest.mark.parametrize(
    ("family", "telling"),
    [
        ("binomial", lambda frame: frame["y"] + np.linspace(0, 0.99, 400)),
        ("binomial", lambda frame: frame["y"] * (frame.index % 9 == 0)),
        ("poisson", lambda frame: (frame["y"] == 0) * (frame.index % 4 == 0) * 1),
    ],
)
def test_a_separating_column_is_named_and_the_penalty_that_is_advised_works(family, telling):
    frame = people(family).assign(leak=telling)
    with pytest.raises(CourseError, match=r"of 'leak' .*course\.l2"):
        glm(frame, family=family)
    result, used = glm(frame, family=family, l2=1.0), frame.dropna()
    matrix, estimates, scales = matrix_of(used, result), column(result, "estimate"), column(result, "scale")
    scales.update(frame[["year", "dose", "leak"]].std())
    gradient = sm.GLM(used["y"], matrix, FAMILIES[family]()).score(estimates.to_numpy()) / scales
    np.testing.assert_allclose(gradient, estimates * scales * (estimates.index != "(intercept)"), atol=1e-7)


def test_separation_does_not_name_the_class_that_the_rows_lack():
    frame = people().assign(never=lambda frame: (frame["y"] == 0) * (frame.index % 4 == 0) * 1)
    with pytest.raises(CourseError, match=r"of 'never' .*'y'") as refusal:
        glm(frame)
    assert "y=1" not in str(refusal.value)


def test_a_note_ranks_the_columns_with_missing_cells():
    assert "in 'dose', 'town'" in glm(people()).notes[0]


def test_counts_that_vary_too_much_get_a_note_with_their_dispersion():
    usual = people("poisson").dropna()
    wide = usual.assign(y=usual["y"] * (usual.index % 3) * 3)
    result = glm(wide, family="poisson")
    oracle = sm.GLM(wide["y"], matrix_of(wide, result), sm.families.Poisson()).fit()
    assert f" {oracle.pearson_chi2 / oracle.df_resid:.1f}," in result.notes[0] and "course.errors" in result.notes[0]
    assert glm(usual, family="poisson").notes == glm(wide, family="poisson", errors="robust").notes == []


def test_a_step_that_overshoots_is_halved():
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"flag": (np.arange(3000) % 200 == 0) * 1})
    frame["y"] = rng.poisson(np.where(frame["flag"], 1e6, 1))
    means = frame.groupby("flag")["y"].mean()
    assert column(glm(frame, family="poisson"), "estimate")["flag"] == pytest.approx(np.log(means[1] / means[0]))


@pytest.mark.parametrize(("rows", "term"), [(3, False), (12, True)])
def test_rare_values_get_a_term_together_or_count_as_the_reference(rows, term):
    frame = people().dropna().reset_index(drop=True)
    frame.loc[: rows - 1, "town"] = [f"village {at}" for at in range(rows)]
    result = glm(frame)
    assert ("town=(other)" in column(result, "p")) == ("'town=(other)'" in result.notes[0]) == term
    assert "the reference level 'town=Bonn'" in result.notes[0]
    assert b"village" not in msgspec.json.encode(result)


FEW = np.arange(400) % 100 == 1


@pytest.mark.parametrize(
    ("columns", "settings", "error", "words"),
    [
        ({"gene": FEW * 1}, {}, CourseError, "'gene'"),
        ({"gene": 2 - FEW}, {}, CourseError, "'gene'"),
        ({"gene": np.where(FEW, "yes", "no")}, {}, CourseError, "'gene'"),
        ({"gene": (np.arange(400) % 20 == 1) * 1}, {"privacy": "plain"}, CourseError, "'gene'.* this site"),
        ({"y": FEW * 1}, {}, CourseError, r"data\.label"),
        ({f"x{at}": [f"v{row // 10}" for row in range(400)] for at in range(4)}, {}, CourseError, "terms"),
        (
            {f"x{at}": np.sin(np.arange(400) * at) for at in range(1, 40)},
            {"privacy": "plain"},
            CourseError,
            "this site",
        ),
        ({"lab": np.where(np.arange(400) % 33, np.nan, np.arange(400))}, {}, CourseError, r"'lab'.*data\.drop"),
        ({"y": np.arange(400) % 3}, {"family": "binomial"}, ConfigError, r"data\.label"),
        ({"y": np.array(list("abcd") * 100)}, {}, ConfigError, r"data\.label"),
        ({"y": np.arange(400) / 2}, {"family": "poisson"}, ConfigError, r"course\.family"),
        ({"y": 5}, {"family": "gaussian"}, CourseError, r"data\.label"),
        ({"y": lambda frame: 2 * frame["year"]}, {}, CourseError, "'year'"),
        ({"w": 1e-15}, {"weight": "w"}, CourseError, r"course\.weight"),
        ({"w": 0.0}, {"weight": "w"}, ConfigError, r"course\.weight"),
        ({"w": -1.0}, {"weight": "w"}, ConfigError, r"course\.weight"),
        ({"days": 365.0}, {"offset": "days", "family": "poisson"}, CourseError, r"course\.offset"),
        ({}, {"event": "dead"}, CourseError, r"course\.event"),
        ({}, {"l2": -1.0}, ConfigError, r"course\.l2"),
    ],
)
def test_bad_input_gets_a_sentence(columns, settings, error, words):
    with pytest.raises(error, match=words):
        glm(people().assign(**columns), **settings)


@pytest.mark.smoke
def test_a_flag_that_is_rare_only_at_each_site_is_fine_under_masks():
    assert "gene" in column(glm(people().assign(gene=(np.arange(400) % 20 == 1) * 1)), "p")


def test_the_file_and_the_forest_plot_have_the_odds_ratios_and_names_stay_text():
    result = glm(people().drop(columns="dose").rename(columns={"year": "=1+1"}))
    written = pd.read_csv(io.BytesIO(result.files()["coefficients.csv"]))
    assert written["estimate"].tolist() == pytest.approx(column(result, "estimate").tolist(), rel=1e-13)
    np.testing.assert_allclose(written["odds_ratio_low"][1], np.exp(written["low"][1]))
    assert written["term"][1].endswith("=1+1") and not written["term"][1].startswith("=")
    (plot,) = result.shown().pictures
    assert [each.value for each in plot.estimates] == pytest.approx(written["odds_ratio"][1:].tolist())
    assert "town=Bonn" in result.shown().legend


def test_a_site_keeps_its_own_limit_and_a_malformed_result_is_refused():
    result, learner = glm(people()), GlmLearner(GlmSettings())
    table = setup_of("glm", dealt(people()), {"label": "y"}).tables[1]
    question = learner.begin(result.design, {}).content
    assert learner.answer(question, table).counts["rows"][0] > 0
    with pytest.raises(CourseError, match="min_rows"):
        learner.answer(question, replace(table, min_rows=11))
    result.coefficients[1].feature = 9
    with pytest.raises(msgspec.DecodeError):
        msgspec.json.decode(msgspec.json.encode(result), type=GlmResult)
