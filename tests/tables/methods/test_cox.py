"""`cox` against statsmodels, and the rows that its totals show."""

from dataclasses import replace

import msgspec
import numpy as np
import pandas as pd
import pytest
from statsmodels.duration.hazard_regression import PHReg

from p2pfl.errors import ConfigError, CourseError
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.tables.methods.cox import CoxLearner, CoxSettings
from p2pfl.tables.methods.regressing import FitState
from p2pfl.tables.regression.estimates import CoxResult, Term
from tests.tables.methods.regressions import SURVIVAL, column, dealt, fitted, gbsg2, matrix_of, setup_of
from tests.tables.sums.test_engine import played, world_of

pytestmark = pytest.mark.slow
EXACT = {"baseline": "common", "min_rows": 0}


def cox(frame, **settings):
    return fitted("cox", frame, SURVIVAL, **settings)


def oracle_of(frame, result, strata=None):
    model = PHReg(frame["time"], matrix_of(frame, result), frame["cens"], strata=strata, ties="efron")
    return model.fit(method="newton", tol=1e-12)


def assert_equals(result, oracle):
    for field, expected in {"estimate": oracle.params, "error": oracle.bse, "p": oracle.pvalues}.items():
        np.testing.assert_allclose(column(result, field), expected, rtol=1e-7)
    assert result.deviance == pytest.approx(-2 * oracle.llf)


def overheard(monkeypatch, **settings):
    """The result, and each state of the adder with the total that it gets."""
    heard, advance = [], CoxLearner.advance

    def listening(self, state, total):
        heard.append((state, total))
        return advance(self, state, total)

    monkeypatch.setattr(CoxLearner, "advance", listening)
    return cox(gbsg2(), **settings), [(msgspec.msgpack.decode(state, type=FitState), total) for state, total in heard]


def rows_read_back(heard):
    """The patients whose row is the difference of two risk sets, and those whose row is any total by time."""
    state, total = next(each for each in heard if each[0].asked.stage == "risk")
    terms = state.asked.terms
    true = pd.get_dummies(gbsg2(), prefix_sep="=", dtype=float)[[each.name for each in terms]].to_numpy(float)
    true = (true - [each.centre for each in terms]) / [each.scale for each in terms]
    sums = np.array(total.reals["risks"], float).reshape(-1, 2, 1 + len(terms))
    means = [each[each[:, 0] > 0, 1:] / each[each[:, 0] > 0, :1] for each in (sums.sum(1), np.concatenate(sums))]
    return tuple((np.abs(true[:, None] - each).max(2) < 1e-9).any(1).sum() for each in means)


@pytest.mark.parametrize("unit", [1, 90], ids=["few ties", "many ties"])
def test_each_site_is_a_stratum_and_ties_follow_efron(unit):
    frame = gbsg2().assign(time=gbsg2()["time"] // unit)
    result = cox(frame)
    strata = np.repeat(range(4), [len(each) for each in dealt(frame)])
    assert_equals(result, oracle_of(frame, result, strata))
    risks, (times, events) = (
        result.scores(setup_of("cox", [frame] * 3, SURVIVAL).tables[1]),
        frame[["time", "cens"]].T.values,
    )
    matrix = matrix_of(frame, result)
    np.testing.assert_allclose(risks, (matrix - matrix.mean()) @ column(result, "estimate"), atol=1e-9)
    later = (times[:, None] < times) | ((times[:, None] == times) & (events == 0))
    pairs = later & (events[:, None] == 1) & (strata[:, None] == strata)
    assert result.quality.metrics["concordance"] == pytest.approx((risks[:, None] > risks)[pairs].mean(), abs=1e-4)


def test_exact_times_give_the_pooled_model_and_give_patients_away(monkeypatch):
    result, heard = overheard(monkeypatch, **EXACT)
    assert_equals(result, oracle_of(gbsg2(), result))
    therapy = column(result, "estimate")["horTh=yes"], column(result, "error")["horTh=yes"]
    assert rows_read_back(heard) == (130, 309)
    assert therapy == pytest.approx((-0.346278, 0.129075), abs=1e-6)


def test_merged_times_give_no_patient_away_and_nearly_the_pooled_model(monkeypatch):
    result, heard = overheard(monkeypatch, baseline="common")
    oracle, intervals = oracle_of(gbsg2(), result), heard[-1][0].asked.intervals
    assert np.abs((column(result, "estimate") - oracle.params) / oracle.bse).max() < 0.1
    assert min(*intervals.events, *intervals.batch_rows) >= 10
    assert rows_read_back(heard) == (0, 0)


def test_one_site_that_does_not_allow_exact_times_gets_them_merged_for_all():
    frame = gbsg2()[["time", "cens", "pnodes"]]
    setup = setup_of("cox", frame, SURVIVAL, **EXACT)
    world = world_of(
        setup, lambda seat, compute: setup.roles(seat, compute, floors=SiteMinimums(min_rows=40 if seat == 2 else 1))
    )
    result = msgspec.json.decode(played(world)[0], type=CoxResult)
    assert column(result, "estimate").equals(column(cox(frame, baseline="common", min_rows=40), "estimate"))


@pytest.mark.smoke
def test_a_site_refuses_questions_by_time_that_its_course_or_its_limit_forbids(monkeypatch):
    frame = gbsg2()[["time", "cens", "age"]]
    table, design = setup_of("cox", frame, SURVIVAL).tables[1], cox(frame).design
    grid = {"step": 1.0, "size": 4097}

    def ask(settings, table, events, rows=686, limit=10):
        intervals = {"starts": [0, 200], "events": events, "batch_starts": [0], "batch_ends": [1], "batch_rows": [rows]}
        asked = {"stage": "risk", "design": msgspec.structs.replace(design, min_rows=limit), "grid": grid}
        return CoxLearner(CoxSettings(**settings)).answer(
            msgspec.msgpack.encode(asked | {"intervals": intervals}), table
        )

    strict = replace(table, min_rows=10)
    assert ask(EXACT, strict, [10, 289]).reals
    for settings, events, more in [
        (EXACT, [9, 290], {}),
        (EXACT, [10, 10], {}),
        (EXACT, [10, 289], {"rows": 10}),
        (EXACT, [10, 289], {"limit": 0}),
        (EXACT | {"privacy": "plain"}, [10, 289], {}),
        ({}, [10, 289], {}),
    ]:
        with pytest.raises(CourseError):
            ask(settings, strict, events, **more)


def test_a_column_that_is_constant_within_each_site_is_named_and_left_out():
    result = cox([each.assign(beds=100 * at) for at, each in enumerate(dealt(gbsg2()))])
    assert "beds" not in column(result, "p") and "'beds'" in result.notes[0]


@pytest.mark.parametrize("baseline", ["site", "common"])
def test_a_separating_column_is_named_and_the_penalty_that_is_advised_works(baseline):
    frame = gbsg2()[["time", "cens", "age"]].assign(cured=(1 - gbsg2()["cens"]) * (gbsg2().index % 5 == 0))
    with pytest.raises(CourseError, match=r"of 'cured' .*course\.l2"):
        cox(frame, baseline=baseline, min_rows=30)
    assert column(cox(frame, baseline=baseline, min_rows=30, l2=1.0), "high")["cured"] < 0


@pytest.mark.parametrize(
    ("columns", "settings", "error", "words"),
    [
        ({"time": lambda frame: frame["time"] - 100}, {}, ConfigError, r"data\.time.*negative"),
        ({"time": lambda frame: frame["time"].mask(frame.index == 5, -1)}, {}, ConfigError, r"data\.time.* 1 row;"),
        ({"time": lambda frame: pd.to_datetime(frame["time"], unit="D")}, {}, ConfigError, r"data\.time"),
        ({"cens": lambda frame: frame["age"]}, {}, ConfigError, r"data\.label"),
        ({"leak": lambda frame: -frame["time"]}, {}, CourseError, "'leak'"),
        ({}, {"baseline": "common", "privacy": "plain"}, ConfigError, r"course\.baseline"),
        ({}, {"baseline": "common", "step": 0.001}, CourseError, r"course\.step"),
        ({}, {"step": 7.0}, ConfigError, r"course\.step"),
    ],
)
def test_bad_input_gets_a_sentence(columns, settings, error, words):
    with pytest.raises(error, match=words):
        cox(gbsg2().assign(**columns), **settings)


def test_a_site_refuses_a_term_that_is_zero_at_all_other_sites(monkeypatch):
    """Its totals would be this site's own, such as its patients at risk at each time."""
    question = FitState.question

    def with_a_site_term(state):
        terms = [Term(name="first", kind="site", value=0), *state.asked.terms[1:]] * bool(state.asked.terms)
        return question(msgspec.structs.replace(state, asked=msgspec.structs.replace(state.asked, terms=terms)))

    monkeypatch.setattr(FitState, "question", with_a_site_term)
    with pytest.raises(CourseError, match=r"course\.site_intercepts"):
        cox(gbsg2(), **EXACT)
