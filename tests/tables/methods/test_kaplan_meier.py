"""`kaplan-meier` against statsmodels and scipy, and what its result hides."""

import numpy as np
import pandas as pd
import pytest
from scipy import stats
from statsmodels.duration.survfunc import SurvfuncRight, survdiff

from p2pfl.errors import ConfigError, CourseError
from tests.published.live_r import r_frame
from tests.tables.methods.regressions import SURVIVAL, fitted, gbsg2

pytestmark = pytest.mark.slow


def curves(frame, **settings):
    return fitted("kaplan-meier", frame, SURVIVAL, **settings)


def test_exact_times_give_the_pooled_curve_with_its_band():
    frame = gbsg2()
    (curve,) = curves(frame, step=1.0, min_rows=0).curves
    times, *values = np.array([(each.time, each.survival, each.low, each.high) for each in curve.steps]).T
    oracle = stats.ecdf(stats.CensoredData.right_censored(frame["time"], frame["cens"] == 0)).sf
    with pytest.warns(RuntimeWarning):  # before the first event, scipy has no band
        band = oracle.confidence_interval(method="log-log")
    np.testing.assert_allclose(values, [each.evaluate(times) for each in (oracle, band.low, band.high)], rtol=1e-12)
    assert (curve.median, curve.rows, curve.events) == (1807, 686, 299)
    assert values[0][times <= 1825][-1] == pytest.approx(0.491645, abs=1e-6)
    assert (curve.median_low, curve.median_high) == SurvfuncRight(frame["time"], frame["cens"]).quantile_ci(0.5)


@pytest.mark.parametrize(("by", "published"), [("horTh", 8.56478), ("tgrade", None)])
def test_the_log_rank_test_equals_that_of_statsmodels(by, published):
    test, frame = curves(gbsg2(), by=by).log_rank, gbsg2()
    assert (test.statistic, test.p) == pytest.approx(survdiff(frame["time"], frame["cens"], frame[by]), rel=1e-9)
    assert published in (None, round(test.statistic, 5))


def test_merged_steps_have_enough_events_and_lie_on_the_exact_curve():
    merged, exact = curves(gbsg2(), by="horTh"), curves(gbsg2(), by="horTh", min_rows=0)
    for curve, whole, (_, rows) in zip(merged.curves, exact.curves, gbsg2().groupby("horTh"), strict=True):
        assert len(curve.steps) > 5 and min(each.events for each in curve.steps) >= 10
        assert {(each.time, each.survival) for each in curve.steps} < {
            (each.time, each.survival) for each in whole.steps
        }
        assert (curve.median, curve.end) == (whole.median, rows["time"].nlargest(10).min())
    (picture,) = merged.shown().pictures
    assert [each.name for each in picture.curves] == ["horTh=no", "horTh=yes"]
    assert len(merged.files()["survival.csv"].splitlines()) == 1 + sum(len(each.steps) for each in merged.curves)


def test_times_are_rounded_up_to_the_step():
    frame = gbsg2().assign(time=np.ceil(gbsg2()["time"] / 36.5) / 10)
    (curve,) = curves(frame, step=0.1, min_rows=0).curves
    assert [each.time for each in curve.steps] == sorted(set(frame.query("cens == 1")["time"]))


def test_a_group_with_few_events_has_no_curve_and_a_rare_one_is_left_out():
    frame = gbsg2().assign(arm="usual")
    frame.loc[[*frame.query("cens == 0").index[:30], *frame.query("cens == 1").index[:3]], "arm"] = "mild"
    frame.loc[600:602, "arm"] = "secret"
    result = curves(frame, by="arm")
    mild, usual = result.curves
    assert (mild.events, mild.steps, mild.median, mild.rows + usual.rows, len(result.notes)) == (
        "<10",
        [],
        None,
        683,
        2,
    )


@pytest.mark.parametrize(
    ("columns", "settings", "error", "words"),
    [
        ({"time": -1}, {}, ConfigError, r"data\.time"),
        ({}, {"by": "time"}, ConfigError, "role"),
        ({"id": range(686)}, {"by": "id"}, CourseError, r"course\.by"),
        ({}, {"step": -1.0}, ConfigError, r"course\.step"),
        ({"cens": np.arange(686) % 3}, {}, ConfigError, r"course\.censored"),
        ({}, {"censored": "alive"}, CourseError, r"course\.censored"),
        ({}, {"censored": "0", "event": "0"}, CourseError, r"course\.event"),
        ({"cens": [*"ab" * 342, "c", "c"]}, {"censored": "a"}, CourseError, r"data\.labels"),
    ],
)
def test_bad_input_gets_a_sentence(columns, settings, error, words):
    with pytest.raises(error, match=words):
        curves(gbsg2().assign(**columns), **settings)


def test_cumulative_incidence_and_numbers_at_risk_equal_r_on_mgus2():
    frame = r_frame(
        "with(mgus2, data.frame(sex, time = ifelse(pstat, ptime, futime), cens = ifelse(pstat, 1, 2*death)))"
    )
    fit = "survfit(Surv(time, factor(cens)) ~ sex, d, conf.type = 'log-log')"
    line = "data.frame(g = strata, k, time, n = n.event[, k], p = pstate[, k], lower[, k], upper[, k])"
    lines = r_frame(f"with(summary({fit}), do.call(rbind, lapply(2:3, function(k) {line})))", frame)
    expected = lines.query("n > 0").sort_values(["g", "k", "time"]).iloc[:, 2:]
    exact, merged = (curves(frame, by="sex", censored="0", min_rows=least) for least in (0, 10))
    np.testing.assert_allclose(exact.frame().iloc[:, 2:], expected, rtol=1e-9)
    at_risk = r_frame(f"summary({fit}, c{exact.risk_times}, extend = TRUE)$n.risk[, 1]", frame)
    assert exact.frame("at_risk")["rows"].tolist() == at_risk["x"].tolist()
    steps = merged.frame()
    assert steps["events"].min() >= 10 and len(steps.drop(columns="events").merge(exact.frame())) == len(steps) > 40


@pytest.mark.smoke
def test_without_censoring_the_incidence_is_a_binomial_share():
    frame = pd.DataFrame({"time": np.arange(120) // 6 + 1, "cens": [*"abb" * 40]})
    result = fitted("kaplan-meier", frame, SURVIVAL | {"labels": [*"abc"]}, censored="c", event="a", min_rows=0)
    share = np.arange(1, 21) / 60
    factor = np.exp(stats.norm.isf(0.025) * np.sqrt(share * (1 - share) / 120) / (share * np.log(share)))
    np.testing.assert_allclose(result.frame().iloc[:, -3:].T, [share, share ** (1 / factor), share**factor])
    assert 'class="curve s0" d="M0,1000 ' in result._repr_html_()


def test_a_rare_cause_competes_but_no_total_tells_its_count():
    frame = gbsg2().copy()
    frame.loc[frame.query("cens == 1").index[:3], "cens"] = 2
    (curve,) = fitted("kaplan-meier", frame, {}, formula="Surv(time, cens) ~ 1", censored="0").curves
    assert (curve.rows, curve.events, curve.steps) == (686, "hidden", [])
    assert [(each.events, bool(each.steps)) for each in curve.causes] == [(296, True), ("<10", False)]


def test_numbers_at_risk_hide_small_counts_and_small_differences():
    times = np.repeat([5, 15, 35, 45, 70], [4, 40, 31, 5, 40])
    result = curves(pd.DataFrame({"time": times, "cens": [0, 1] * 60, "arm": times == 70}), by="arm")
    assert result.risk_times == tuple(range(0, 80, 10))
    assert [each.at_risk for each in result.curves] == [[80, "hidden", 36, 36, *["<10"] * 4], [40] * 8]
