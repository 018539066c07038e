"""Splines whose knots come from the rows of all sites."""

import re
from dataclasses import replace

import msgspec
import numpy as np
import pandas as pd
import pytest

from p2pfl.errors import CourseError
from p2pfl.tables.methods.knots import _Knots, _KnotSearch, _WithKnots
from p2pfl.tables.methods.totals import named_values
from p2pfl.tables.sums.method import run_alone
from tests.tables.methods.regressions import column, decoded, fitted
from tests.tables.methods.test_formulas import fit, method_of, sites

pytestmark = pytest.mark.slow
DRAWS = np.random.default_rng(0)
X = DRAWS.lognormal(size=300) + np.arange(300) % 3  # each site has other quantiles
ROWS = pd.DataFrame({"x": X, "y": np.sin(X) + DRAWS.normal(size=300), "id": np.argsort(np.argsort(X)) // 6})


def spelling(result):
    return re.search(r" is (ns\(.*\)\))", " ".join(result.notes))[1]


def numbers(result):
    return [*map(float, re.findall(r"\d[\d.]*", spelling(result)))]


def test_without_min_rows_the_knots_are_those_of_r():
    assert numbers(fit("y ~ ns(x, df = 3)", ROWS, min_rows=0)) == pytest.approx(np.quantile(X, [1 / 3, 2 / 3, 0, 1]))


@pytest.mark.parametrize("strict", [False, True])
def test_the_bounds_have_min_rows_beyond_them_and_the_note_gives_the_same_fit(strict):
    method, tables = method_of("y ~ ns(x, df = 3)", ROWS, min_rows=0)
    result = decoded("glm", run_alone(method, [replace(each, strict=strict) for each in tables], 10))
    *inner, low, high = numbers(result)
    assert [np.mean(each > X) for each in inner] == pytest.approx([1 / 3, 2 / 3], abs=0.05 if strict else 0.005)
    assert 10 <= np.sum(low + 1e-3 >= X) <= 30 and 10 <= np.sum(high - 1e-3 <= X) <= 30
    assert column(result, "estimate").equals(column(fit(f"y ~ {spelling(result)}", ROWS), "estimate"))


def test_the_model_predicts_for_the_table_of_a_site():
    result = fit("y ~ ns(x, df = 3)", ROWS)
    fixed, table = method_of(f"y ~ {spelling(result)}", ROWS)[1][0], method_of("y ~ ns(x, df = 3)", ROWS)[1][0]
    assert result.scores(table).tolist() == result.scores(fixed).tolist()


def test_a_site_can_review_the_values_that_it_would_name():
    method, tables = method_of("y ~ ns(x, df = 3) + side", ROWS.assign(side=["left", "right"] * 150))
    assert named_values(method, tables[0], 10) == [("side", "left"), ("side", "right")]


@pytest.mark.smoke
def test_the_bounds_count_persons():
    frame = ROWS.assign(id=ROWS.id * 3 + ROWS.index % 3)
    low = numbers(fit("y ~ ns(x, df = 2)", frame, data={"person": "id"}))[1]
    assert frame.id[low + 1e-3 >= X].nunique() >= 10


@pytest.mark.smoke
def test_a_strict_site_adds_no_small_count_whatever_it_is_asked():
    method, tables = method_of("y ~ ns(x, df = 3)", ROWS)
    question = b"k" + msgspec.msgpack.encode(_KnotSearch(0, {"ns(x)": np.linspace(0, 30, 5000).tolist()}))
    rows = np.array(method.answer(question, replace(tables[0], strict=True)).counts["ns(x)"])[:4999]
    assert rows.sum() == 100 and rows[rows > 0].min() >= 10


def test_a_site_keeps_to_the_knots_that_its_formula_has():
    method, tables = method_of("y ~ ns(x, knots = 2)", ROWS)
    question = b"f" + msgspec.msgpack.encode(_WithKnots({"ns(x)": _Knots([9.0], (0.0, 10.0))}, b""))
    with pytest.raises(CourseError, match="knots"):
        method.answer(question, tables[0])


@pytest.mark.parametrize("right", ["ns(x > 2, df = 3)", "ns(x, knots = 12)"])
def test_knots_that_do_not_part_the_rows_are_refused(right):
    with pytest.raises(CourseError, match=r"course\.formula.*Boundary\.knots"):
        fit(f"y ~ {right}", ROWS)


def test_masked_sites_and_their_own_estimates_share_the_knots():
    result = fitted("glm", sites(ROWS), {}, formula="y ~ ns(x, df = 2)", by_site=True)
    assert spelling(result) == spelling(fit("y ~ ns(x, df = 2)", ROWS))
    assert [len(each.sites) for each in result.by_site] == [3, 3]
