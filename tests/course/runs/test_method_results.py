"""Results of methods on tables as people see them: the places of marks, hostile content, and the plain display."""

import math
import re

import numpy as np
import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.course.runs.method_results import result_entries, result_files, shown_result
from p2pfl.course.runs.text_pictures import picture_lines
from p2pfl.errors import CourseError
from p2pfl.tables.results.drawings import drawn, markup
from p2pfl.tables.results.layout import BarLayout, CurveLayout, ForestLayout
from p2pfl.tables.results.shown import Bars, Estimate, ForestPlot, ShownResult, StepCurve, StepCurves
from p2pfl.tables.variables.measuring import concordance_totals

MARKUP = '<i a="b">[red]\x1b[2J\nUlm'
ANY = st.floats() | st.floats(0, 2)
PICTURES = st.one_of(
    st.builds(
        ForestPlot,
        st.just(MARKUP),
        st.just(MARKUP),
        st.lists(st.builds(Estimate, st.just(MARKUP), ANY, ANY, ANY)),
        st.booleans(),
    ),
    st.builds(
        StepCurves,
        st.just(MARKUP),
        st.just(MARKUP),
        st.lists(st.builds(StepCurve, st.just(MARKUP), *[st.lists(ANY)] * 4), max_size=10),
        st.booleans(),
    ),
    st.builds(Bars, st.just(MARKUP), st.dictionaries(st.sampled_from([MARKUP, "a", "b"]), ANY), st.booleans()),
)


@pytest.mark.smoke
@given(PICTURES)
def test_any_picture_stays_within_its_axes_and_its_text_stays_text(picture):
    html = "".join(map(markup, drawn(ShownResult("", pictures=[picture])).figures))
    assert "<i" not in html and 'a="b"' not in html
    assert all(0 <= float(share) <= 100 for share in re.findall(r'="([^"=]*)%"', html))
    assert not any("\x1b" in line or "\n" in line for line in picture_lines(picture))


@pytest.mark.parametrize(
    ("ratios", "values", "labels"),
    [(True, (0.5, 2, 10), ("0.5", "2", "10", "1")), (False, (-2, 2, 6), ("-2", "2", "6", "0"))],
)
def test_an_estimate_lies_at_the_ticks_of_its_values(ratios, values, labels):
    low, value, high = values
    estimates = [Estimate("wide", value, low, high), Estimate("clear", value, value, high)]
    layout = ForestLayout.of(plot := ForestPlot("", "", estimates, ratios))
    places, (wide, clear) = {label: place for place, label in layout.ticks}, layout.rows
    assert [wide.low, wide.value, wide.high, layout.reference] == pytest.approx([places[each] for each in labels])
    assert wide.value == pytest.approx(math.log(4, 20) if ratios else 0.5)
    assert (wide.clear, clear.clear) == (False, True)
    assert [re.sub(r"([- ])\1+", r"\1", line) for line in picture_lines(plot)[1:3]] == ["wide -|-o-", "clear | *-"]


def test_one_huge_interval_is_cut_and_many_terms_are_counted():
    estimates = [Estimate("rare", 3, 1e-40, 1e40), *[Estimate("usual", 1.2, 0.8, 1.8)] * 299]
    layout = ForestLayout.of(ForestPlot("", "", estimates, ratios=True))
    rare, usual, *_ = layout.rows
    assert rare.low < 0 < rare.value <= 1 < rare.high and usual.high - usual.low > 0.2
    assert len(layout.rows) == 200 and "100" in layout.note


def test_a_curve_keeps_its_value_until_its_next_time():
    picture = StepCurves("", "days", [StepCurve("all", [25, 100], [0.6, 0.2], [0.5, 0.1], [0.7, 0.4])])
    (curve,) = CurveLayout.of(picture).curves
    assert [curve.at(place) for place in (0.24, 0.25, 0.99)] == [(1, 1, 1), (0.5, 0.6, 0.7), (0.5, 0.6, 0.7)]
    html = markup(drawn(ShownResult("", pictures=[picture])).figures[0])
    assert 'class="curve s0" d="M0,0 0,0 250,0 250,400 1000,400 1000,800"' in html
    assert "250,300 1000,300 1000,600 1000,900 1000,500 250,500" in html


def test_a_curve_with_merged_steps_does_not_claim_that_nothing_happened_before_them():
    picture = StepCurves("", "days", [StepCurve("all", [50, 100], [0.6, 0.2], [0.5, 0.1], [0.7, 0.4])], merged=True)
    (curve,) = CurveLayout.of(picture).curves
    assert (curve.at(0.25), curve.at(0.75)) == (pytest.approx((0.5, 0.8, 1)), pytest.approx((0.1, 0.4, 0.7)))
    assert 'd="M0,0 500,400 1000,800"' in markup(drawn(ShownResult("", pictures=[picture])).figures[0])


def test_bars_are_sorted_shares_and_the_rest_is_named():
    layout = BarLayout.of(Bars("", {**{f"c{n}": 1.0 for n in range(24)}, "age": 16.0}))
    assert layout.bars[:2] == [("age", "40.0%", 1.0), ("c0", "2.5%", 1 / 16)]
    assert len(layout.bars) == 20 and "12.5%" in layout.note


def test_the_result_of_an_own_method_is_a_plain_table_whatever_its_keys():
    result = {"boost": {"../x": [1, 2.5, None]}, "rows": [{"name": "x" * 500}], "many": [[0]] * 500}
    figures = result_entries("./mine.py:boost", orjson.dumps(result))
    assert set(figures) == {"result_hash", "result"} and result_files(figures) == {}
    (table,) = shown_result(figures).tables
    assert table.rows[0] == ["boost.../x", "1, 2.5, null"] and table.rows[1][0] == "rows[0].name"
    assert len(table.rows) == 200 and len(table.rows[1][1]) == 100


@pytest.mark.parametrize("result", [b"[]", b"{", b'{"a":' * 300 + b"1" + b"}" * 300, b'{"a":' + b"[" * 10**5], ids=len)
def test_a_result_that_cannot_be_stored_is_refused(result):
    with pytest.raises(CourseError):
        result_entries("./mine.py:METHOD", result)


@pytest.mark.parametrize("seed", range(5))
def test_the_concordance_is_that_of_all_pairs(seed):
    draw = np.random.default_rng(seed)
    risks, times, events = (draw.integers(0, most, 60).astype(float) for most in (9, 20, 2))
    before = (times[:, None] < times) | ((times[:, None] == times) & (events == 0))
    pairs, right = before & (events[:, None] == 1), (risks[:, None] > risks) + (risks[:, None] == risks) / 2
    assert concordance_totals(risks, times, events).tolist() == [60, events.sum(), pairs.sum(), right[pairs].sum()]
