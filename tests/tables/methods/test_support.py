"""Weights, strata, late entry and the covariance: their values without R, and their limits."""

import msgspec
import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm

from p2pfl.cli.init import init_command
from p2pfl.cli.simulate import simulate_command
from p2pfl.course.trained_models.table_run import open_table_run
from p2pfl.errors import ConfigError, CourseError
from p2pfl.tables.variables.follow_up import FollowUp
from tests.tables.methods.regressions import SURVIVAL, column, dealt, fitted, matrix_of

pytestmark = pytest.mark.slow
ROW = np.arange(400)
ALL = {"weight": "w", "strata": ["ward"], "entry": "start"}


def patients(**changes):
    draw = np.random.RandomState(0)
    x, start = draw.normal(size=400), draw.randint(0, 9, 400)
    time, cens = start + np.ceil(draw.exponential(12 * np.exp(-x / 2))), draw.binomial(1, 0.7, 400)
    frame = pd.DataFrame({"x": x, "arm": ROW % 2, "start": start, "time": time, "cens": cens})
    return frame.assign(w=draw.uniform(0.5, 3, 400), ward=draw.choice(list("abc"), 400)).assign(**changes)


@pytest.mark.parametrize(("scale", "how"), [(1, {}), (1e-5, {"topology": "full"}), (1e6, {"privacy": "plain"})])
def test_all_settings_together_give_the_values_of_r(scale, how):
    """coxph(Surv(start, time, cens) ~ x + arm + strata(site, ward), weights = w, cluster = id), and its cox.zph."""
    frame = patients(id=ROW // 2, w=lambda each: each["w"] * scale)
    result = fitted("cox", frame, {**SURVIVAL, "person": "id"}, ph_test="log", **ALL, **how)
    found = [*column(result, "estimate"), *column(result, "error"), result.ph_tests[-1].statistic / scale]
    assert found == pytest.approx([0.4716923944, -0.1409053942, 0.0675688464, 0.1264863227, 1.1111502624], rel=1e-6)


def test_rows_without_a_stratum_or_a_weight_are_dropped_and_a_site_needs_no_event():
    frame = patients(ward=lambda each: each["ward"].mask(ROW < 112), w=lambda each: each["w"].mask(ROW == 112, 0))
    sites = dealt(frame)
    whole = fitted("cox", [*sites, sites[2].assign(cens=0)], SURVIVAL, ph_test="log", **ALL)
    rest = fitted("cox", [sites[1][13:], *sites[2:]], SURVIVAL, **ALL)
    assert whole.dropped == 113
    assert np.array(whole.covariance) == pytest.approx(np.array(rest.covariance))


def test_evaluation_compares_the_same_pairs_and_no_stratum_is_named(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    files = [f"{at}.csv" for at in range(4)]
    for file, frame in zip(files, dealt(patients(ward=lambda each: "secret " + each["ward"])), strict=True):
        frame.to_csv(file, index=False)
    assert init_command(["--data", *files, "--algorithm", "cox", "--label", "cens", "--time", "time"]) == 0
    options = ["--course.weight", "w", "--course.entry", "start", "--course.strata", "ward", "arm"]
    assert simulate_command(["course.toml", "--run", "run", *options, "--course.ph_test", "log"]) == 0
    run = open_table_run(tmp_path / "runs" / "run")
    assert run.measured([run.read(each, labelled=True).table for each in files], [])[1] == run.model.quality.metrics
    assert b"secret" not in msgspec.json.encode(run.model)


@pytest.mark.parametrize("privacy", ["masked", "plain"])
@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"ward": np.maximum(ROW, 5)}, "course.strata"),
        ({"ward": np.where(ROW == 1, 0, ROW % 2)}, "'arm'"),
        ({"start": np.where(ROW < 6, 0, ROW), "time": ROW + 1}, "at risk together"),
        ({"w": np.where(ROW == 7, 1e4, 1)}, "course.weight"),
        ({"w": np.where((ROW % 2 == 0) | (ROW == 7), 1, 1e-5)}, "course.weight"),
        ({"time": np.where(ROW == 7, 1e6, ROW + 10), "cens": np.sign(ROW % 5)}, "course.ph_test"),
    ],
)
def test_settings_that_single_out_rows_stop_the_run(changes, field, privacy):
    with pytest.raises(CourseError, match=field):
        fitted("cox", patients(**changes), SURVIVAL, ph_test="identity", privacy=privacy, **ALL)


@pytest.mark.parametrize(
    ("changes", "settings", "field"),
    [
        ({"start": 5}, {}, "course.entry"),
        ({"w": -1}, {}, "course.weight"),
        ({"w": 1e-12}, {}, "course.weight"),
        ({}, {"strata": ["nowhere"]}, "course.strata:"),
        ({}, {"strata": ["ward", "ward"]}, "course.strata is"),
        ({}, {"baseline": "common"}, "course.baseline"),
        ({}, {"ph_test": "log", "l2": 1}, "course.l2"),
        ({"start": -1, "time": ROW % 9}, {"ph_test": "log"}, "course.ph_test"),
        ({"x": lambda each: each["cens"]}, {}, "separation"),
    ],
)
def test_bad_input_names_its_field(changes, settings, field):
    with pytest.raises((ConfigError, CourseError), match=field):
        fitted("cox", patients(**changes), SURVIVAL, **ALL | settings)


@pytest.mark.smoke
def test_a_small_risk_keeps_its_digits_beside_large_ones():
    rows, risks = FollowUp({"entry": ROW + 0.0, "time": ROW + 1.0}, np.ones(400)), 1e30 ** (ROW % 3)
    assert rows.by_moment(risks).tolist() == rows.by_row(risks).tolist() == risks.tolist()


@pytest.mark.parametrize(("label", "family"), [("cens", sm.families.Binomial), ("time", sm.families.Gaussian)])
def test_the_covariance_of_glm_is_that_of_statsmodels(label, family):
    result = fitted("glm", frame := patients(), {"label": label})
    expected = sm.GLM(frame[label], matrix_of(frame, result), family()).fit(tol=1e-13).cov_params()
    assert np.array(result.covariance) == pytest.approx(expected.to_numpy(), rel=1e-6)


@pytest.mark.parametrize(("name", "data"), [("glm", {"label": "time"}), ("cox", SURVIVAL)])
@pytest.mark.parametrize(("common", "shown"), [(0, True), (1, False), (9, False), (10, True)])
def test_the_covariance_is_withheld_if_two_flags_meet_in_few_rows(name, data, common, shown):
    first = np.where(ROW % 2, common > ROW // 2, ROW % 4 == 0)
    frame = patients(ward=np.where(first, "a", np.where(ROW % 3, "b", "c")))
    assert (fitted(name, frame, data).covariance is not None) == shown


def test_the_covariance_is_withheld_if_its_means_would_tell_a_dropped_row():
    frame = patients(x=lambda each: each["x"].mask(ROW == 3))
    assert fitted("glm", frame, {"label": "time"}).covariance is None
    assert fitted("glm", frame, {"label": "time"}, min_rows=0).covariance
