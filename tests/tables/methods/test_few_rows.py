"""No result tells of fewer than `min_rows` rows or persons, and a strict site's regression adds no rare cell."""

from dataclasses import replace
from functools import cache

import msgspec
import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm

from p2pfl.compute.inline import Inline
from p2pfl.course.config import course_hash, from_mapping
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.course.hosting.site_data import SiteData
from p2pfl.errors import CourseError
from p2pfl.sums.protocols.exact import Total
from p2pfl.tables.methods.preparing import PreparedMethod
from p2pfl.tables.methods.totals import named_values
from p2pfl.tables.models.binned_rows import binned_cells, layout_of
from p2pfl.tables.models.clusters import nearest, points_of
from p2pfl.tables.sums.method import run_alone
from p2pfl.terminal.console import Display
from tests.sweeps import sweep
from tests.tables.methods.regressions import column, decoded, matrix_of, setup_of

pytestmark = pytest.mark.slow
ROWS = 600
ROW = np.arange(ROWS)
SURVIVAL = {"time": "days"}


@cache
def patients():
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"age": rng.normal(55, 9, ROWS), "days": rng.integers(1, 900, ROWS)})
    frame["smokes"], frame["town"] = rng.integers(0, 2, ROWS), rng.choice(["Bonn", "Ulm"], ROWS)
    return frame.assign(y=(frame["age"] + rng.normal(0, 9, ROWS) > 55) * 1)


def method_of(name, frame, data=None, **settings):
    frames = [frame[np.arange(len(frame)) * 3 // len(frame) == at] for at in range(3)]
    setup = setup_of(name, frames, {"label": "y", **(data or {})}, **settings)
    return setup.roles(0, Inline())[0].method, list(setup.tables.values())


def result_of(name, frame, data=None, *, strict=False, **settings):
    """`strict`: whether the first site forbids totals of single rows."""
    method, (first, *others) = method_of(name, frame, data, **settings)
    return decoded(name, run_alone(method, [replace(first, strict=strict), *others], 10))


def described(result, name):
    return next(each for each in result.columns if each.name == name)


# -- names -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["statistics", "boost"])
def test_a_site_names_values_only_of_columns_that_all_have_and_its_terms_list_them(name, monkeypatch):
    (method, tables), told = method_of(name, patients().assign(ward="Oncology"), rounds=4), []
    tables[1].columns.pop("ward")
    tell = type(method).tell
    assert {("ward", "Oncology"), ("town", "Ulm")} <= set(named_values(method, tables[0], 10))
    monkeypatch.setattr(type(method), "tell", lambda *given: told.append(tell(*given)) or told[-1])
    run_alone(method, tables)
    assert (b"Ulm" in b"".join(told), b"Oncology" in b"".join(told)) == (True, False)


def test_the_facts_for_the_terms_have_the_values_that_may_be_named():
    frame = patients().assign(town=patients()["town"].mask(ROW < 9, "Tiny"), fever=36.6 + THIRD * ROW)
    setup = setup_of("glm", [frame] * 3, {"label": "y"})
    facts = SiteData(NodeOptions(), LocalData(), Display(as_json=False, total=0), own_course=True).facts(setup, 1)
    assert facts.values == ("town=Bonn", "town=Ulm", "fever=36.6", "y=0", "y=1")


# -- extreme values and small counts -----------------------------------------------------------------------------------


@pytest.mark.pairings
@pytest.mark.parametrize("rows", [[5], [5, 6, 300], range(0, 540, 60)], ids=len)
@pytest.mark.parametrize("value", [-4e4, 1e9, 1e35])
def test_a_regression_leaves_few_extreme_values_out_and_says_so(rows, value):
    frame = patients().assign(age=patients()["age"].mask(np.isin(ROW, rows), value))
    result, used = result_of("glm", frame), frame.drop(rows)
    oracle = sm.GLM(used["y"], matrix_of(used, result), sm.families.Binomial()).fit(tol=1e-13)
    np.testing.assert_allclose(column(result, "estimate"), oracle.params, rtol=1e-8)
    assert "'age'" in result.design.notes[0]


def test_statistics_hides_a_mean_that_an_outlier_decides_and_keeps_the_quantiles():
    frame = patients().assign(age=patients()["age"].mask(ROW == 5, 1e9))
    result = result_of("statistics", frame, sites=True)
    age = described(result, "age")
    assert (age.mean, age.deviation, result.sites[0].columns[0].mean) == ([None], [None], None)
    assert age.quantiles[0][2] == pytest.approx(frame["age"].median(), abs=0.01)


def test_an_outlier_of_one_group_hides_the_means_of_two():
    level = np.where(ROW % 3, 1e3 * (ROW % 3), 0) + np.sin(ROW) + 900 * (ROW == 3)
    result = result_of("statistics", patients().assign(level=level, arm=ROW % 3), by="arm")
    assert [each is None for each in described(result, "level").mean] == [False, True, True, False]


@pytest.mark.parametrize("seed", sweep(range(5), [0, 1]))
def test_skewed_columns_and_flags_that_follow_the_sites_keep_their_means(seed):
    rng = np.random.default_rng(seed)
    columns = {"cost": rng.lognormal(0, 1.3, ROWS), "south": (ROW > 202) * 1, "beds": ROW // 200 * 50 + 9 * (ROW == 7)}
    frame = pd.DataFrame(columns | {"gain": rng.exponential(size=ROWS) * (ROW % 40 == 0)})
    assert [each.mean[0] for each in result_of("statistics", frame).columns] == pytest.approx(frame.mean().tolist())


def test_trees_publish_no_means_and_kmeans_leaves_a_rare_flag_out():
    frame = patients().assign(rare=(ROW < 3) * 1)
    assert {(each.mean, each.deviation) for each in result_of("boost", frame, rounds=1).design.features} == {(0, 0)}
    assert "rare" not in result_of("kmeans", frame, starts=1).design.terms()


@pytest.mark.parametrize(("name", "data"), [("glm", {"label": "age"}), ("cox", SURVIVAL), ("kaplan-meier", SURVIVAL)])
def test_a_result_is_the_same_whether_one_row_or_two_are_incomplete(name, data):
    complete = patients().drop([7, 8])
    one, two = (pd.concat([complete, patients().loc[rows].assign(days=np.nan)]) for rows in ([7], [7, 8]))
    texts = []
    for frame in (one, two):
        method, _ = method_of(name, frame, data)
        sites = setup_of(name, [frame[:200], frame[200:400], frame[400:]], {"label": "y", **data}).tables.values()
        result = decoded(name, run_alone(method, list(sites)))
        assert result.design.rows == ROWS - 2
        texts.append(result)
    assert texts[0] == texts[1]


def test_the_metrics_of_trees_do_not_count_a_small_class():
    model = result_of("boost", patients().assign(y=(ROW % 15 == 0) * 1), rounds=2)
    assert (set(model.quality.metrics), set(model.quality.guessing), model.quality.rare) == ({"auc"}, {"auc"}, None)
    assert model.quality.is_sound(2)


# -- rare cells --------------------------------------------------------------------------------------------------------

THIRD, FIFTH = (ROW % 3 == 0) * 1, (ROW % 5 == 0) * 1
APART = (ROW % 3 == 1) | (ROW == 3)  # it meets THIRD in one row
RARE_CELLS = {
    "both": ({"a": THIRD, "b": APART * 1}, {}),
    "neither": ({"a": 1 - THIRD, "b": 1 - APART}, {}),
    "only one": ({"a": THIRD, "b": THIRD * (ROW != 3)}, {}),
    "other codes": ({"a": 10 + 10 * THIRD, "b": np.where(APART, -2.5, 7.25)}, {}),
    "categories": ({"a": np.where(THIRD, "x", "y"), "b": np.where(APART, "u", "v")}, {}),
    "amounts": ({"a": THIRD * (ROW + 1.5), "b": 36.6 + APART * np.sqrt(ROW)}, {}),
    "among complete rows": ({"a": THIRD, "b": FIFTH, "c": np.where(THIRD * FIFTH * ROW, np.nan, np.sin(ROW))}, {}),
    "a weight": ({"a": 1.0 + (ROW == 3), "b": FIFTH}, {"weight": "a"}),
    "a site": ({"a": THIRD * (ROW < 400) + (ROW == 500)}, {"site_intercepts": True}),
}


@pytest.mark.parametrize(("columns", "settings"), RARE_CELLS.values(), ids=RARE_CELLS)
def test_a_strict_site_stops_a_regression_before_any_value_is_added(columns, settings, monkeypatch):
    frame = patients().assign(**columns)
    assert result_of("glm", frame, l2=1.0, **settings).coefficients
    monkeypatch.setattr("p2pfl.tables.methods.preparing.summand_of", None)
    with pytest.raises(CourseError, match=r"'a'.*data\.drop.*single_rows"):
        result_of("glm", frame, strict=True, **settings)


@pytest.mark.parametrize("case", RARE_CELLS)
def test_no_covariance_shows_a_rare_cell(case):
    columns, settings = RARE_CELLS[case]
    frame = patients().assign(**columns | ({"a": 1 + 1e3 * (ROW == 3)} if "weight" in settings else {}))
    assert result_of("glm", frame, l2=1.0, **settings).covariance is None


def test_a_strict_site_allows_cox_with_weights_strata_and_entry():
    frame = patients().assign(w=2 + np.sin(ROW), start=patients()["days"] * THIRD / 2)
    settings = {"weight": "w", "entry": "start", "strata": ["town"], "ph_test": "log"}
    usual, strict = (result_of("cox", frame, SURVIVAL, strict=each, **settings) for each in (False, True))
    np.testing.assert_allclose(strict.covariance, usual.covariance, rtol=1e-8)


@pytest.mark.parametrize(("name", "data"), [("glm", {}), ("glm", {"label": "age"}), ("cox", SURVIVAL)])
def test_without_rare_cells_a_strict_site_changes_no_estimate(name, data):
    odd = {"empty": np.nan, "same": np.where(THIRD, 7.5, np.nan), "id": [f"P{row}" if row % 2 else None for row in ROW]}
    frame = patients().assign(**odd, town=patients()["town"].mask(ROW < 2, "Tiny").mask(ROW == 9))
    usual, strict = (result_of(name, frame, data, strict=each) for each in (False, True))
    np.testing.assert_allclose(column(strict, "estimate"), column(usual, "estimate"), rtol=1e-8)
    assert (strict.rows, strict.design.notes, strict.notes) == (usual.rows, usual.design.notes, usual.notes)
    assert strict.quality.metrics == pytest.approx(usual.quality.metrics, abs=0.01)
    assert strict.quality.merged == (name == "glm" and not data)


@pytest.mark.parametrize(("name", "settings"), [("glm", {}), ("boost", {"rounds": 10, "holdout": 0.2})])
def test_an_accuracy_that_hidden_predictions_would_falsify_is_left_out(name, settings):
    ages = 50 + 20 * (ROW % np.where(ROW < 200, 25, 3) == 0) + np.sin(ROW)  # the first site has eight old patients
    frame = pd.DataFrame({"age": ages, "y": (ages > 60) ^ (ROW % 17 == 1)}).astype({"y": int})
    usual, strict = (result_of(name, frame, strict=each, **settings).quality for each in (False, True))
    assert "accuracy" in usual.metrics
    assert (list(strict.metrics), strict.left_out) == (["auc"], ("accuracy",))


def test_without_masks_a_strict_site_checks_its_own_rows():
    frame = patients()[["age", "y"]].assign(a=THIRD, b=np.where(ROW < 200, APART, FIFTH))
    assert result_of("glm", frame, privacy="plain").rows == result_of("glm", frame, strict=True).rows
    with pytest.raises(CourseError, match=r"this site.*'a'.*'b'"):
        result_of("glm", frame, strict=True, privacy="plain")


def test_a_strict_site_adds_nothing_for_an_adder_that_does_not_count_first(monkeypatch):
    tell = PreparedMethod.tell
    monkeypatch.setattr(
        PreparedMethod, "tell", lambda self, asked, rows, least: tell(self, asked, replace(rows, strict=False), least)
    )
    with pytest.raises(CourseError, match="rare cells"):
        result_of("glm", patients(), strict=True)


# -- persons -----------------------------------------------------------------------------------------------------------

PERSON = {"person": "id"}


@cache
def visits():
    """120 persons with five visits each. Three of them have a rare ward, and the highest ages."""
    frame = patients().assign(id=[f"Quill-{row // 5}" for row in ROW], ward=np.where(ROW < 15, "Rare", "Usual"))
    return frame.assign(age=frame["age"] + 60 * (ROW < 15), y=frame["y"].to_numpy()[ROW // 5 * 5] ^ (ROW % 7 == 0))


def fewest_persons(places):
    return pd.Series(ROW[: len(places)] // 5).groupby(places).nunique().min()


@pytest.mark.parametrize("name", ["statistics", "boost", "forest", "glm", "cox", "kaplan-meier", "kmeans"])
def test_neither_the_ids_nor_a_value_of_few_persons_are_named(name):
    frame = visits().assign(ward=visits()["ward"].mask(ROW % 2 * (ROW > 15) > 0, "Other"))
    short = {"rounds": 4} if name in ("boost", "forest", "kmeans") else {"by": "ward"} if "-" in name else {}
    named = [
        msgspec.json.encode(result_of(name, frame, SURVIVAL | data, **short)) for data in ({"drop": ["id"]}, PERSON)
    ]
    assert [b"Rare" in each for each in named] == [True, False]
    assert b"Quill" not in named[1] and b'"id"' not in named[1]


def test_statistics_hides_the_cells_of_few_persons():
    frame = visits().assign(
        flag=(ROW < 15) * 1, lab=np.where(ROW < 15, np.nan, np.sin(ROW)), few=np.where(ROW < 15, ROW, np.nan)
    )
    result = result_of("statistics", frame, PERSON | {"categories": {"ward": ["Rare", "Usual"]}}, sites=True)
    assert [part.counts for part in described(result, "ward").parts] == [["<10"], ["hidden"], [0]]
    assert [described(result, name).mean for name in ("flag", "few")] == [[None]] * 2
    names = [each.name for each in result.columns]
    assert described(result, "lab").parts[-1].counts == [result.sites[0].columns[names.index("lab")].missing] == ["<10"]
    age = described(result, "age")
    assert fewest_persons(np.searchsorted([part.upper for part in age.parts[:-2]], frame["age"])) >= 10
    assert described(result, "town").parts[0].counts == [(frame["town"] == "Bonn").sum()]
    assert (
        result_of("statistics", frame, PERSON | {"categories": {"ward": ["Rare", "Usual"]}}, by="ward").rows
        == [585] * 2
    )


def test_quantiles_and_correlations_need_persons():
    frame = visits().assign(
        top=ROW // 5, u=np.where(ROW < 300, np.sin(ROW), np.nan), v=np.where(ROW > 270, ROW, np.nan)
    )
    rows, persons = (result_of("statistics", frame, data) for data in ({"drop": ["id"]}, PERSON))
    assert [[each is None for each in described(own, "top").quantiles[0]] for own in (rows, persons)] == [
        [False] * 5,
        [True, False, False, False, True],
    ]
    assert [own.correlations[0][-1][-2] is None for own in (rows, persons)] == [False, True]


@pytest.mark.parametrize(
    ("name", "data"), [("boost", {}), ("forest", {}), ("boost", {"label": "age", "task": "regression"})]
)
def test_bins_and_leaves_have_min_rows_persons_and_a_person_is_held_out_whole(name, data):
    settings = {"rounds": 2, "depth": 5, "holdout": 0.25}
    model = result_of(name, visits(), PERSON | data, **settings)
    (table,) = setup_of(name, [visits()], {"label": "y", **PERSON, **data}, privacy="plain").tables.values()
    held, layout = model.held_out(table), layout_of(model.design)
    assert set(held.reshape(-1, 5).sum(1)) == {0, 5} and model.quality.rows == held.sum()
    cells = binned_cells(model.design, table, layout)
    assert fewest_persons(cells[:, 0]) >= 10
    for leaves in np.concatenate([trees.nodes(layout, 1).leaves(cells[~held]) for trees in model.rounds]):
        assert len(set(leaves)) > 1 and fewest_persons(leaves) >= 10
    assert result_of(name, visits(), PERSON | data, **settings | {"holdout": 0.04}).quality is None


def test_a_cluster_of_few_persons_is_not_published():
    frame = visits()[["age", "id", "y"]]
    assert result_of("kmeans", frame, {"drop": ["id"]}, clusters=3).sizes[-1] == 15
    model = result_of("kmeans", frame, PERSON, clusters=3)
    (table,) = setup_of("kmeans", [frame], {"label": "y", **PERSON}, privacy="plain").tables.values()
    assert (
        fewest_persons(nearest(points_of(model.design, table), np.array(model.centres))) >= 10 < min(model.sizes) - 15
    )


def test_a_flag_of_few_persons_is_refused():
    frame = visits().drop(columns="ward").assign(gene=np.where(ROW % 200 < 15, "yes", "no"))
    listed = {"categories": {"gene": ["no", "yes"]}}
    assert "gene=yes" in column(result_of("glm", frame, listed | {"drop": ["id"]}), "p")
    with pytest.raises(CourseError, match="'gene'"):
        result_of("glm", frame, listed | PERSON)


def test_rare_cells_count_persons():
    frame = visits()[["age", "id", "y"]].assign(a=(ROW < 315) * 1, b=(ROW >= 300) * 1)
    assert result_of("glm", frame, {"drop": ["id"]}, strict=True).rows == ROWS
    with pytest.raises(CourseError, match=r"'a'.*'b'"):
        result_of("glm", frame, PERSON, strict=True)


def test_robust_errors_take_a_person_as_a_cluster_and_others_get_a_note():
    frame = visits().drop(columns="ward")
    result = result_of("glm", frame, PERSON, errors="robust")
    model = sm.GLM(frame["y"], matrix_of(frame, result), sm.families.Binomial())
    oracle = model.fit(model.fit().params, cov_type="cluster", cov_kwds={"groups": ROW // 5, "use_correction": False})
    np.testing.assert_allclose(column(result, "error"), oracle.bse, rtol=1e-7)
    noted = [result, *(result_of(name, frame, SURVIVAL | PERSON) for name in ("glm", "cox", "kaplan-meier"))]
    assert [any("one person" in note for note in each.notes) for each in noted] == [False, True, True, True]


def test_steps_of_curves_and_intervals_of_cox_have_min_rows_persons():
    frame = visits().drop(columns="ward").assign(days=ROW + 1)
    (curve,), events = result_of("kaplan-meier", frame, SURVIVAL | PERSON).curves, frame.query("y == 1")
    steps = events.groupby(np.searchsorted([each.time for each in curve.steps], events["days"]))["id"].nunique()
    assert len(curve.steps) > 2 and steps[: len(curve.steps)].min() >= 10
    assert frame.query(f"days >= {curve.end}")["id"].nunique() >= 10
    notes = result_of("cox", frame, SURVIVAL | PERSON, baseline="common").notes
    assert 2 < int(notes[0].partition("merged into")[2].split()[0]) <= events["id"].nunique() / 10


@pytest.mark.parametrize("name", ["statistics", "glm", "cox", "kaplan-meier", "kmeans"])
def test_with_one_row_for_each_person_nothing_changes(name):
    frame = patients().assign(id=ROW)
    rows, persons = (result_of(name, frame, SURVIVAL | data) for data in ({"drop": ["id"]}, PERSON))
    assert (rows.shown().tables, rows.shown().notes) == (persons.shown().tables, persons.shown().notes)


# -- the defaults of boost ---------------------------------------------------------------------------------------------


@pytest.mark.smoke
def test_a_course_that_sets_depth_or_bins_has_the_usual_value_of_the_other():
    def hashed(**settings):
        return course_hash(from_mapping({"course": {"name": "boost", **settings}}))

    assert hashed(depth=3) == hashed(depth=3, bins=256) != hashed(bins=32) == hashed(depth=6, bins=32)


@pytest.mark.parametrize(("settings", "shown"), [({}, False), ({"depth": 6}, True)])
def test_by_default_no_row_is_alone_in_a_cell_of_every_column(settings, shown, monkeypatch):
    values, heard, advance = np.random.default_rng(1).normal(size=(900, 5)), [], PreparedMethod.advance
    frame = pd.DataFrame(values[:, :4], columns=[*"abcd"]).assign(y=(values @ [1, 1, 1, 1, 2] > 0) * 1)
    monkeypatch.setattr(PreparedMethod, "advance", lambda *given: heard.append(given[2]) or advance(*given))
    model = result_of("boost", frame, rounds=20, **settings)
    totals = [each for each in heard if isinstance(each, Total)]
    levels = [each.counts["histograms"].reshape(3, -1) for each in totals if "histograms" in each.counts]
    alone = [np.unique(first[rows == 1], return_counts=True)[1] for first, _, rows in levels[len(levels) // 2 :]]
    assert any((each == 4).any() for each in alone) == shown
    assert model.quality.metrics["auc"] > 0.7
