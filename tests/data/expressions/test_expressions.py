"""Expressions and formulas, against R and on random texts."""

import random
from contextlib import suppress

import numpy as np
import pandas as pd
import pytest
from formulaic import Formula

from p2pfl.course.config import from_mapping
from p2pfl.data.expression_syntax import FUNCTIONS, parse, quoted
from p2pfl.data.expressions.formula import read_formula
from p2pfl.data.expressions.splines import b_spline, natural_spline
from p2pfl.data.expressions.values import Evaluator
from p2pfl.data.site_column import SiteColumn
from p2pfl.errors import ConfigError
from tests.published.live_r import r_frame

COLUMNS = {
    "a": SiteColumn(np.array([1, 2, np.nan, 0])),
    "b": SiteColumn(np.array([0.0, -3, 0, 5])),
    "sex": SiteColumn(np.array([0, 1, 1, np.nan]), ("f", "M")),
    "day": SiteColumn(np.array([0, 365, -1, np.nan]), date=True),
}


def values(text, rows=(0, 1, 2, 3)):
    own = {name: SiteColumn(each.cells[[*rows]], each.values, date=each.date) for name, each in COLUMNS.items()}
    found = Evaluator(own, len(rows)).value(parse(text))
    return [None if np.isnan(cell) else found.values[int(cell)] if found.values else cell for cell in found.cells]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("log(a) * 0 + 1 / (b + 3)", [1 / 3, None, None, None]),
        ("-A^2", [-1, -4, None, 0]),
        ("sex == 'm' AND a > 1", [0, 1, None, 0]),
        ("sex not in ['f', 'x']", [0, 1, 1, None]),
        ("recode(a, {1: 'one', 0: null}, 'more')", ["one", "more", None, None]),
        ("recode(sex, {'f': -1})", [-1, None, None, None]),
        ("coalesce(sex, 'it''s')", ["f", "M", "M", "it's"]),
        ("cut(a, [1, 2])", ["[1,2)", "[2,inf)", None, "(-inf,1)"]),
        ("cut(breaks=[1], x=a)", ["[1,inf)", "[1,inf)", None, "(-inf,1)"]),
        ("day - '1970-01-03'", [-2, 363, -3, None]),
        ("year(pmin(day + 0, '2000-01-01'))", [1970, 1971, 1969, None]),
        ("day + 1e30 * b", [0, None, -1, None]),
        ("is_missing(`day`)", [0, 0, 0, 1]),
        ("!(sex %in% c('f', 'x'))", [0, 1, 1, 1]),
        ("a %in% c(2, NA)", [0, 1, 1, 0]),
        ("b + a %in% 1:2", [1, -2, 0, 5]),
        ("-b %% 3 + b %/% 2", [0, -2, 0, 3]),
        ("2 * !a > 1", [2, 0, None, 2]),
        ("log(a) < 1", [1, 1, None, 1]),
        ("coalesce(log(a), 7) + is.na(1 / b)", [0, np.log(2), 7, 7]),
        ("round(0.15 + 0 * b, 1) + round(a + 0.5)", [2.1, 2.1, None, 0.1]),
        ("ifelse(a > 1, NA, b)", [0, None, None, 5]),
        ("cut(a, c(0, 1, 2000))", ["(0,1]", "(1,2e+03]", None, None]),
        ("cut(a, 0:2, right = FALSE, include.lowest = TRUE)", ["[1,2]", "[1,2]", None, "[0,1)"]),
        ("factor(a, levels = 2:1, labels = c('two', 'one'))", ["one", "two", None, None]),
        ("interaction(sex, b)", ["f.0", "M.-3", "M.0", None]),
        ("as.numeric(day) + (day > as.Date('1970-06-01'))", [0, 366, -1, None]),
    ],
)
def test_values(text, expected):
    assert values(text) == expected


@pytest.mark.parametrize(
    "text", ["sex + 1", "a == 'f'", "day > 2020-01-01", "year(a)", "sex == f", "ifelse(a, sex, 1)"]
)
def test_a_mix_of_kinds_is_an_error_even_without_rows(text):
    with pytest.raises(ConfigError):
        values(text, ())


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "__import__('os')", "a.__class__()", "read_csv('/a.csv')", "../a.csv", "mean(a)", "a[0]", "(lambda: 1)()",
        "a in (select 1)", "(" * 500 + "a" + ")" * 500, "-" * 2000 + "a", "a+" * 1200 + "a", "a^" * 1200 + "a", "1e999",
        "a" * 10**6, "log(*a)", "log(**a)", "abs(a, x=a)", "f'{a}'", "a = 1", "a; b", "ID > 3", "`i d` > 3", "C(a)",
        "a %in% 1:1e9", " | ".join(["a %in% 1:999"] * 11), "a %in% seq(0, 1, 0)",
    ],
    ids=lambda text: text[:20],
)  # fmt: skip
def test_a_bad_expression_is_refused_when_the_course_is_read(text):
    for setting, value in (("where", text), ("derive", {"x": text})):
        with pytest.raises(ConfigError, match=rf"^data\.{setting}"):
            from_mapping({"course": {"name": "fedavg"}, "data": {setting: value, "person": "id"}})


@pytest.mark.parametrize(
    ("text", "spelling"),
    [
        ("0 < a < 2", "a < x & x < b"), ("a > 0 && b > 0", "single &"), ("a = 1", "=="), ("a == NA", "is.na(x)"),
        ("a == T", "TRUE"), ("relevel(factor(a), 2)", "ref = '2'"), ("as.numeric(factor(a))", "column itself"),
        ("cut(a, 3)", "c(-Inf"), ("factor(a, labels = 1:3)", "levels ="), ("ns(a, df = 2)", "Boundary.knots"),
        ("a - mean(a)", "statistics"), ("poly(a, 2)", "I(x^2)"),
    ],
)  # fmt: skip
def test_a_refusal_has_the_spelling_that_works(text, spelling):
    with pytest.raises(ConfigError) as refusal:
        values(text)
    assert spelling in str(refusal.value)


@pytest.mark.parametrize("where", ["sex not in ['f']", "not (sex in ['f'])", "!sex %in% 'f'"])
def test_a_subset_without_some_values_keeps_the_rows_without_any(where):
    assert Evaluator(COLUMNS, 4).chosen(where).tolist() == [False, True, True, True]


@pytest.mark.parametrize("derive", [{"x": "X + 1"}, {"x": "y", "y": "x"}, {"Id": "a"}, {"x": "a", "X": "b"}])
def test_a_derived_column_needs_a_name_of_its_own(derive):
    with pytest.raises(ConfigError, match=r"^data\.derive"):
        from_mapping({"course": {"name": "glm"}, "data": {"derive": derive, "person": "id"}})


def drawn(draws, shapes, leaves, depth):
    if not depth or draws.random() < 0.2:
        return draws.choice(leaves)
    return draws.choice(shapes).format(*(drawn(draws, shapes, leaves, depth - 1) for _ in range(3)))


SHAPES = [
    "{} + {}",
    "{} - {}",
    "{} * {}",
    "{} & {}",
    "{} | {}",
    "(!{})",
    "(({}) < ({}))",
    "-{}",
    "({})^2",
    "pmin({}, {})",
]


def test_random_expressions_equal_those_of_r():
    texts = [drawn(random.Random(seed), [*SHAPES, "ifelse({}, {}, {})"], ["a", "b"], 3) for seed in range(100)]
    frame = pd.DataFrame({name: COLUMNS[name].cells for name in "ab"})
    expected = r_frame(f"with(d, cbind({','.join(texts).replace(' ', '')}))", frame, ())
    np.testing.assert_allclose(np.array([*map(values, texts)], float).T, expected)


@pytest.mark.slow
def test_a_damaged_text_is_refused_or_gives_each_row_a_value_of_its_own():
    shapes = [*SHAPES, "{}:{}", "{} in [1, 'f']", "bs({}, [1], [0, 3], 2, 1)", "recode({}, {{1: 'f'}})", "cut({}, [1])"]
    shapes += ["{} %in% c(1, NA)", "{} %% {}", "cut({}, seq(0, 4, 2))", "factor({}, 0:1)", "interaction({}, {})"]
    shapes += (f"{name}({{}})" for name in (*FUNCTIONS, "C", "strata"))
    draws, computed = random.Random(0), 0
    for _ in range(4000):
        text = drawn(draws, shapes, [*COLUMNS, "1", "'f'", "null"], draws.randrange(4))
        for at in draws.choices(range(len(text)), k=draws.randrange(3)):
            text = text[:at] + draws.choice(["", *"()[]{}`'\",.:=*-~%\\\n\0²é"]) + text[at + draws.randrange(2) :]
        with suppress(ConfigError):
            read_formula(f"y ~ {text}")
        with suppress(ConfigError):
            assert values(text) == [values(text, [row])[0] for row in range(4)], text
            computed += 1
    assert computed > 500


def test_any_name_and_text_can_be_quoted():
    for seed in range(200):
        text = "".join(random.Random(seed).choices("`'\"\\\n (é_a#", k=1 + seed % 7))
        found = parse(quoted(text) + " == " + quoted(text, "'"))
        assert [(each.kind, each.value) for each in found.arguments] == [("column", text), ("constant", text)]


@pytest.mark.slow
def test_random_formulas_have_the_terms_that_formulaic_expands():
    for seed in range(200):
        text = drawn(random.Random(seed), ["{} + {}", "{} * {}", "{}:{}", "({} - {})", "(a + b + {})^2"], "abcd", 3)
        expected = {frozenset(each.expr for each in term.factors) for term in Formula(text)} - {frozenset("1")}
        assert {frozenset(name for (name,) in term) for term in read_formula(f"y ~ {text}").terms} == expected


@pytest.mark.parametrize("knots", [[], [3], [1, 7], [1, 2, 4, 8, 9.5]])
def test_splines_equal_those_of_r_also_beyond_their_bounds(knots):
    x, given = np.arange(-3, 13, 0.5), f"d$x, knots=c({str(knots)[1:-1]}), Boundary.knots=c(0, 10)"
    expected = r_frame(f"cbind(ns({given}), bs({given}), bs({given}, degree=1))", pd.DataFrame({"x": x}), ("splines",))
    found = [natural_spline(x, knots, (0.0, 10.0)), *(b_spline(x, knots, (0.0, 10.0), degree) for degree in (3, 1))]
    np.testing.assert_allclose(np.hstack(found), expected, atol=1e-10)
