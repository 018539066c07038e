"""Sites that write the same thing differently are refused, and all that their agreement changes is recorded."""

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm

import p2pfl
from p2pfl.errors import CourseError
from p2pfl.tables.sums.method import run_alone
from tests.tables.methods.regressions import column, decoded, matrix_of, setup_of
from tests.tables.methods.test_few_rows import ROW, SURVIVAL, method_of, patients, result_of

pytestmark = pytest.mark.slow
THIRD = ROW >= 400  # the rows of the last site
SHORT = {"boost": {"rounds": 1}, "kmeans": {"starts": 1}}


def of_sites(name, sites, data=None, **settings):
    data = {"label": "y"} | (SURVIVAL if name in ("cox", "kaplan-meier") else {}) | (data or {})
    method = method_of(name, patients(), data, **SHORT.get(name, {}), **settings)[0]
    tables = setup_of(name, sites, data, **SHORT.get(name, {}), **settings).tables.values()
    return decoded(name, run_alone(method, list(tables), 10))


def recoded(frame, name, values):
    """Three sites, of which the last writes the values of a column in its own way."""
    return [frame[:200], frame[200:400], frame[400:].assign(**{name: frame[name][400:].map(values)})]


def records(result):
    found = getattr(result, "design", result).changes
    assert all(each.column is None or repr(each.column) in " ".join(result.shown().notes) for each in found)
    return [(each.kind, each.column, each.count, each.setting) for each in found]


# -- refusals ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["glm", "cox", "kaplan-meier", "boost"])
@pytest.mark.parametrize("events", [1, 60])
@pytest.mark.parametrize("values", [{0: 1, 1: 2}, {0: "no", 1: "yes"}], ids=str)
def test_an_outcome_that_one_site_codes_differently_is_refused(name, events, values):
    frame = patients().assign(y=np.where(THIRD, 400 + events > ROW, patients()["y"]))
    with pytest.raises(CourseError, match=r"data\.label.*'y'.*coded differently"):
        of_sites(name, recoded(frame, "y", values))


@pytest.mark.pairings
@pytest.mark.parametrize("name", ["glm", "boost", "kmeans"])
@pytest.mark.parametrize(
    ("usual", "other", "data"),
    [
        ((0, 1), (1, 2), {}),
        ((0, 1), ("no", "yes"), {}),
        (("no", "yes"), ("N", "Y"), {}),
        (("never", "ever"), ("nie", "jemals"), {}),
        (("no", "yes"), ("no", "ja"), {"categories": {"smokes": ["no", "yes"]}}),
    ],
    ids=str,
)
def test_a_flag_that_one_site_codes_differently_is_refused(name, usual, other, data):
    frame = patients().assign(smokes=np.array(usual)[patients()["smokes"]])
    with pytest.raises(CourseError, match=r"'smokes'.*same values"):
        of_sites(name, recoded(frame, "smokes", dict(zip(usual, other, strict=True))), data)


def test_values_that_do_differ_are_kept_if_they_are_listed_or_one_site_has_them_all():
    sites = recoded(patients(), "smokes", {0: 1, 1: 2})
    assert "smokes=2" in column(of_sites("glm", sites, {"categories": {"smokes": ["0", "1", "2"]}}), "p")
    assert "smokes" in column(of_sites("glm", [sites[0].assign(smokes=ROW[:200] % 3), *sites[1:]]), "p")


def test_sites_that_are_dealt_different_classes_of_one_table_are_not_refused():
    frame = patients().assign(y=ROW % 2 + THIRD, site=ROW // 200)
    course = {"course": {"name": "boost", "rounds": 1}, "topology": {"n": 4}, "partition": {"scheme": "natural"}}
    result = p2pfl.simulate(course | {"data": {"label": "y", "group": "site"}}, data=frame).result
    assert decoded("boost", result.encode()).design.label.values == ["0", "1", "2"]


@pytest.mark.parametrize("name", ["glm", "boost"])
def test_a_column_with_another_name_is_refused_and_the_cure_works(name):
    sites = [patients()[:200], patients()[200:400], patients()[400:].rename(columns={"smokes": "tobacco"})]
    with pytest.raises(CourseError, match=r"--column smokes=tobacco.*data\.drop"):
        of_sites(name, sites)
    assert records(of_sites(name, sites, {"drop": ["smokes", "tobacco"]})) == []


@pytest.mark.parametrize(("name", "settings"), [("glm", {}), ("kaplan-meier", {"by": "town"})])
def test_a_column_that_would_mostly_count_as_other_is_refused_and_the_cure_works(name, settings):
    frame = patients().assign(town=np.where(ROW % 5 > 1, [f"T{row // 5 % 15}" for row in ROW], "Ulm"))
    with pytest.raises(CourseError, match=r"most rows.*'town'.*data\.categories"):
        result_of(name, frame, SURVIVAL, **settings)
    listed = {"categories": {"town": sorted(set(frame["town"]))}}
    assert records(result_of(name, frame, SURVIVAL | listed, **settings)) == []


@pytest.mark.parametrize("name", ["boost", "statistics"])
def test_too_many_columns_are_refused_before_any_sum(name, monkeypatch):
    method, tables = method_of(name, patients())
    for table in tables:
        table.columns.update({f"x{at}": table.columns["age"] for at in range(10_001)})
    monkeypatch.setattr(type(method), "answer", None)
    with pytest.raises(CourseError, match=r"data\.drop"):
        run_alone(method, tables)


# -- numbered classes --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize(("usual", "rare"), [(0, 1), (1, 0), (1, 2)])
def test_events_that_are_rare_at_each_site_are_fitted(usual, rare, strict):
    frame = patients()[["age"]].assign(y=np.where(ROW % 25, usual, rare))
    result = result_of("glm", frame, strict=strict)
    oracle = sm.GLM(frame["y"] - min(usual, rare), matrix_of(frame, result), sm.families.Binomial()).fit(tol=1e-13)
    np.testing.assert_allclose(column(result, "estimate"), oracle.params, rtol=1e-8)
    assert records(result) == []


def test_cox_fits_a_table_with_few_censored_rows_and_does_not_tell_their_number():
    few, fewer = (patients().assign(y=(rows <= ROW) * 1) for rows in (9, 4))
    results = [result_of("cox", each, SURVIVAL) for each in (few, fewer)]
    assert len({(each.events, each.quality, each.shown().legend) for each in results}) == 1
    for settings in ({"baseline": "common"}, {"privacy": "plain"}, {"strict": True}):
        with pytest.raises(CourseError, match="fewer than 10"):
            result_of("cox", few, SURVIVAL, **settings)


def test_a_numbered_class_of_few_rows_at_all_sites_together_is_not_named():
    model = result_of("boost", patients().assign(y=np.where(ROW % 100, patients()["y"], 2)), rounds=1)
    assert (model.design.label.values, model.design.rows) == (["0", "1"], 594)
    assert records(model) == [("rows_dropped", "y", None, "data.labels")]


# -- records -----------------------------------------------------------------------------------------------------------


def untidy(rows):
    """So many rows each lack the label, the age and the time, and have a town of their own."""
    frame, part = patients().assign(land="DE"), ROW // rows
    towns = frame["town"].mask(part == 3, pd.Series([f"T{row}" for row in ROW]))
    gaps = {name: frame[name].mask(part == at) for at, name in enumerate(("y", "age", "days"))}
    return frame.assign(**gaps, town=towns)


@pytest.mark.parametrize("rows", [3, 12])
@pytest.mark.parametrize(
    ("name", "data", "expected"),
    [
        ("glm", {}, [("rows_dropped", None, 3, "data.drop"), ("levels_merged", "town", 1, "data.categories")]),
        ("boost", {}, [("rows_dropped", None, 1, ""), ("levels_merged", "town", 1, "data.categories")]),
        (
            "boost",
            {"missing": "drop"},
            [("rows_dropped", None, 3, "data.missing"), ("levels_merged", "town", 1, "data.categories")],
        ),
        (
            "kmeans",
            {"drop": ["days"]},
            [("filled", "age", 1, "data.missing"), ("levels_merged", "town", 1, "data.categories")],
        ),
        ("kaplan-meier", SURVIVAL, [("rows_dropped", None, 1, ""), ("rows_dropped", None, 1, "")]),
        ("statistics", {}, [("levels_merged", "town", 1, "data.categories")]),
    ],
)
def test_each_change_has_a_record_whose_count_is_hidden_if_it_is_small(name, data, expected, rows):
    found = records(result_of(name, untidy(rows), data, **SHORT.get(name, {})))
    assert (("column_dropped", "land", None, "") in found) == (name not in ("kaplan-meier", "statistics"))
    assert [each for each in found if each[1] != "land"] == [
        (kind, where, parts * rows if rows >= 10 else None, setting) for kind, where, parts, setting in expected
    ]


@pytest.mark.smoke
def test_the_count_of_a_record_needs_persons():
    frame = untidy(12).assign(id=ROW // 3)
    assert {each[2] for each in records(result_of("boost", frame, {"person": "id"}, rounds=1))} == {None}


@pytest.mark.parametrize(("step", "count"), [(0.0, 0), (7.0, int((patients()["days"] % 7 > 0).sum()))])
@pytest.mark.parametrize(("name", "settings"), [("kaplan-meier", {}), ("cox", {"baseline": "common"})])
def test_rounded_times_are_counted(name, settings, step, count):
    method, tables = method_of(name, patients(), SURVIVAL, step=step, min_rows=0, **settings)
    assert records(decoded(name, run_alone(method, tables))) == [("rounded", "days", count, "course.step")] * (
        count > 0
    )
