"""`boost` and `forest` against XGBoost, the same bits however they run, their traffic, and what an adder learns."""

import asyncio
from functools import cache

import msgspec
import numpy as np
import polars as pl
import pytest
import xgboost
from sklearn.metrics import roc_auc_score

from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.policy.rules import SiteFacts, breaches
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError, CourseError
from p2pfl.learn.columns.tree_growing import BinLayout, ColumnBins
from p2pfl.learn.columns.tree_objectives import ONE
from p2pfl.node.events import RoundStarted
from p2pfl.privacy.policy import Policy
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.sum_record import SumRecord
from p2pfl.tables.methods.tree_levels import TreeLearner
from p2pfl.tables.methods.tree_sites import TreeQuestion, TreeSite
from p2pfl.tables.models.binned_rows import binned_cells, layout_of
from p2pfl.tables.models.tree_model import GrownTrees
from p2pfl.tables.models.xgboost_file import feature_names
from tests.course.hosting.kit import Sites, course
from tests.tables.methods.tree_kit import bin_numbers, model_of, setup_of, table_of
from tests.tables.sums.test_engine import crashing, played, world_of
from tests.tables.xgboost_objective import softmax_derivatives

pytestmark = pytest.mark.slow
ODD = 'mass [g] <"ü\\\x01'
TASKS = {"two": "classification", "three": "classification", "price": "regression"}
ALL_ROWS = {"min_rows": 0, "holdout": 0.0}
DRAWN = {"rounds": 4, "depth": 3, "bins": 16, "row_share": 0.7, "column_share": 0.6}


@cache
def frame(label, rows=900, seed=0):
    """Missing cells of `a` tell of a high label, and those of the odd column of a low one. `noise` tells nothing."""
    random = np.random.default_rng(seed)
    a, b, noise = random.normal(size=(3, rows)).round(2)
    town, lost = random.choice(["Ulm", "Bonn", "Kiel", "?"], rows), random.random((2, rows)) < 0.15
    z = np.where(lost[0], 2, a) + np.where(lost[1], -1.5, b * b - 1) / 2 + (town == "Ulm") + random.normal(0, 0.5, rows)
    y = {"two": np.digitize(z, [0.4]), "three": np.digitize(z, [-0.3, 1]), "price": 3e9 + 1e8 * z}[label]
    columns = {"a": np.where(lost[0], np.nan, a), ODD: np.where(lost[1], np.nan, b), "noise": noise, "y": y}
    return pl.DataFrame(columns, nan_to_null=True).with_columns(town=pl.Series(town).replace("?", None))


def thirds(rows):
    return list(rows.iter_slices(-(-len(rows) // 3)))


@cache
def result(label, **settings):
    return simulate(setup_of(thirds(frame(label).sort("a")), TASKS[label], **settings)).result


def margins(model, table):
    scores = model.scores(table)
    return np.diff(scores)[:, 0] if scores.shape[1:] == (2,) else scores


@pytest.mark.parametrize("label", TASKS)
def test_boosted_trees_are_those_of_xgboost_on_the_same_bins(label):
    """Small leaves are ruled out, as their splits often tie."""
    model, table = model_of(result(label, rounds=8, depth=3, min_child_weight=20.0, **ALL_ROWS)), table_of(frame(label))
    (base, step), rows = model.task.units, xgboost.DMatrix(bin_numbers(model.design, table), model.task.labels(table))
    options = {
        "two": {"objective": "binary:logistic", "base_score": 0.5},
        "three": {"objective": "multi:softprob", "num_class": 3, "base_score": 0.0},
        "price": {"base_score": 0.0},
    }[label]
    options |= {"max_depth": 3, "eta": 0.1, "min_child_weight": 20, "nthread": 1, "max_bin": 512}
    booster = xgboost.train(options, rows, 8, obj=softmax_derivatives if label == "three" else None)
    assert (margins(model, table) - base) / step == pytest.approx(booster.predict(rows, output_margin=True), abs=1e-4)
    gains, terms = booster.get_score(importance_type="total_gain"), model.design.terms()
    for name, share in model.importance().items():
        own = sum(gain for key, gain in gains.items() if terms[int(key[1:])].partition("=")[0] == name)
        assert share == pytest.approx(own / sum(gains.values()), abs=1e-4)
    assert model.shown().pictures[0].amounts == model.importance()
    assert pl.read_csv(model.files()["importance.csv"])["importance"].to_list() == [*model.importance().values()]


@pytest.mark.parametrize("name", ["boost", "forest"])
@pytest.mark.parametrize("label", TASKS)
def test_xgboost_loads_the_model_and_predicts_the_same(label, name):
    """The new rows also have an unknown town, and missing cells in a column that had none."""
    model = model_of(result(label, name=name, **DRAWN))
    new = frame(label, 300, 1).with_columns(pl.col("town").replace("Kiel", "Rom"), noise=pl.col("a").reverse())
    booster, table = xgboost.Booster(model_file=bytearray(model.files()["model.json"])), table_of(new)
    assert booster.feature_names == feature_names(model.design.terms())
    theirs = booster.predict(xgboost.DMatrix(model.design.matrix(table), feature_names=booster.feature_names))
    ours = model.scores(table)
    if label != "price":
        ours = np.exp(ours) / (1 if name == "forest" else np.exp(ours).sum(1, keepdims=True))
    assert (ours[:, 1] if label == "two" else ours) == pytest.approx(theirs, rel=1e-6, abs=2e-6)


@pytest.mark.parametrize(("label", "name"), [("three", "boost"), ("price", "boost"), ("two", "forest")])
def test_the_dealing_of_rows_and_the_topology_change_no_bit(label, name):
    expected, rows = result(label, name=name, **DRAWN), frame(label).sample(fraction=1, shuffle=True, seed=1)
    peers = setup_of([rows[:150], rows[150:350], rows[350:]], TASKS[label], "full", name=name, **DRAWN)
    assert set(played(world_of(peers))) == {expected.encode()}
    alone = simulate(setup_of([rows], TASKS[label], name=name, **DRAWN)).result
    assert alone.replace('"site_count":1', '"site_count":3') == expected


@pytest.mark.parametrize(("family", "seat"), [("star", 0), ("star", 2), ("full", 1)])
def test_a_killed_node_catches_up_and_changes_no_bit(family, seat):
    setup = setup_of(thirds(frame("three")), family=family, **DRAWN)
    results, rounds = crashing(
        setup, seat, (RoundStarted, 3), lambda at, journal: setup.roles(at, Inline(), journal=journal)
    )
    assert set(results) == {result("three", name="boost", **DRAWN).encode()}
    assert rounds == [1, 2, 3, 4]


@cache
def transcript():
    """The settings, and each question of a run with its history and the answer of its only site."""
    setup, heard, answer = setup_of([frame("two")], rounds=3, bins=256), [], TreeLearner.answer

    def listening(self, question, table, history):
        heard.append(
            (history, msgspec.msgpack.decode(question, type=TreeQuestion), answer(self, question, table, history))
        )
        return heard[-1][2]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TreeLearner, "answer", listening)
        simulate(setup)
    return setup.config.course, heard


def new_site():
    settings, heard = transcript()
    return TreeSite(heard[0][0][0], table_of(frame("two")), settings)


def test_a_site_answers_alike_in_whatever_order_peers_ask():
    site, heard = new_site(), transcript()[1]
    for at in np.random.default_rng(0).integers(len(heard), size=60):
        history, asked, expected = heard[at]
        found = site.answer(history[1:], asked).counts
        assert all(np.array_equal(found[name], each) for name, each in expected.counts.items())


@pytest.mark.parametrize(
    "asked",
    [
        TreeQuestion(0, [], [0]),
        TreeQuestion(0, [-1], [1]),
        TreeQuestion(0, [-1, 0, -1], [0]),
        TreeQuestion(0, [10**6, -1, -1], [1]),
        TreeQuestion(0, [2**63, -1, -1], [1]),
        TreeQuestion(0, [0, -1] * 6 + [-1], [1]),
        TreeQuestion(0, [-1] * 11, [1]),
        TreeQuestion(0, [-1], [0] * 10**6),
    ],
    ids=range(8),
)
def test_a_site_refuses_a_malformed_question(asked):
    with pytest.raises(CourseError, match="malformed"):
        new_site().answer((), asked)


def test_a_site_does_not_blame_the_question_for_its_own_error(monkeypatch):
    def failing(*_):
        raise ValueError("a fault of this site")

    monkeypatch.setattr("p2pfl.tables.methods.tree_sites.histograms", failing)
    with pytest.raises(ValueError, match="a fault of this site"):
        new_site().answer((), TreeQuestion(0, [-1], [0]))


def test_whoever_adds_reads_the_labels_of_rows_that_are_alone_in_a_cell():
    """In the last level of the first tree, a cell with one row has the first derivative 0.5 - label."""
    site, table = new_site(), table_of(frame("two"))
    _, asked, answer = transcript()[1][5]
    first, _, rows = answer.counts["histograms"].reshape(3, len(asked.nodes), -1)
    layout, cells = site.layout, binned_cells(site.task.design, table, site.layout)
    (places,) = GrownTrees(asked.splits, [0.0] * len(asked.splits)).nodes(layout, 1).leaves(cells)
    exposed = set()
    for node, cell in np.argwhere(rows == 1):
        if len(alone := np.flatnonzero((places == asked.nodes[node]) & (cells == cell).any(1))) == 1:
            assert 0.5 - first[node, cell] / ONE == site.labels[alone[0]]
            exposed.add(alone[0])
    assert len(exposed) > 30


@pytest.mark.parametrize(("label", "name"), [("two", "boost"), ("price", "boost"), ("three", "forest")])
def test_no_leaf_has_fewer_than_min_rows_training_rows(label, name):
    model = model_of(result(label, name=name, rounds=2, depth=6, bins=16, min_rows=25, row_share=1.0))
    table, layout = table_of(frame(label)), layout_of(model.design)
    cells = binned_cells(model.design, table, layout)[~model.held_out(table)]
    for trees in model.rounds:
        rows = np.bincount(trees.nodes(layout, 1).leaves(cells).ravel(), minlength=len(trees.splits))
        assert 25 <= rows[np.array(trees.splits) < 0].min() < 40


def test_the_metrics_are_those_of_the_held_out_rows():
    model, table = model_of(result("price", name="boost", **DRAWN)), table_of(frame("price"))
    errors = (model.scores(table) - frame("price")["y"].to_numpy())[model.held_out(table)]
    assert model.quality.rows == len(errors) == pytest.approx(90, abs=30)
    assert model.quality.metrics == pytest.approx({"rmse": np.sqrt(np.mean(errors**2)), "mae": np.abs(errors).mean()})


@pytest.mark.parametrize("rounds", [7, 30])
def test_patience_keeps_the_trees_with_the_lowest_loss_on_held_out_rows(rounds):
    settings = {"lr": 0.8, "depth": 4, "bins": 16, "holdout": 0.3}
    full, table = model_of(result("price", rounds=14, **settings)), table_of(frame("price"))
    held, y = full.held_out(table), frame("price")["y"].to_numpy()
    cut = [msgspec.structs.replace(full, rounds=full.rounds[:count]) for count in range(1, 15)]
    errors = [np.sqrt(np.mean((each.scores(table) - y)[held] ** 2)) for each in cut]
    best, stopped = int(np.argmin(errors)) + 1, model_of(result("price", rounds=rounds, patience=5, **settings))
    assert stopped.rounds == full.rounds[:best]
    assert best < stopped.grown == min(rounds, best + 5)
    assert stopped.quality.metrics["rmse"] == pytest.approx(min(errors))


def test_the_absolute_error_withstands_outliers_as_well_as_xgboost():
    rows, new = frame("price"), table_of(frame("price", 900, 1))
    rows = rows.with_columns(y=pl.col("y") + 3e9 * (pl.int_range(len(rows)) % 20 == 0))
    model = model_of(simulate(setup_of([rows], "regression", loss="absolute", rounds=60, depth=3, bins=32)).result)
    design, options = model.design, {"objective": "reg:absoluteerror", "max_depth": 3, "eta": 0.1, "nthread": 1}
    booster = xgboost.train(options, xgboost.DMatrix(design.matrix(table_of(rows)), rows["y"].to_numpy()), 60)
    ours, theirs = model.scores(new), booster.predict(xgboost.DMatrix(design.matrix(new)))
    assert np.abs(ours - design.labels(new)).mean() < 1.1 * np.abs(theirs - design.labels(new)).mean()


@pytest.mark.parametrize(("label", "usual", "other"), [("price", 1.0, 0.3), ("two", 0.3, 1.0)])
def test_a_forest_draws_columns_by_default_only_for_classes(label, usual, other):
    small, table = {"name": "forest", "rounds": 2, "depth": 2, "bins": 8}, table_of(frame(label))
    given = [{}, {"column_share": usual}, {"column_share": other}]
    default, same, different = (model_of(result(label, **small, **each)).scores(table).tolist() for each in given)
    assert default == same != different


def test_a_forest_is_as_good_as_that_of_xgboost():
    model = model_of(result("two", name="forest", rounds=20, depth=6, bins=32, **ALL_ROWS))
    design, own, new = model.design, table_of(frame("two")), table_of(frame("two", 900, 1))
    options = {"num_parallel_tree": 20, "max_depth": 6, "subsample": 0.63, "colsample_bynode": 0.3, "nthread": 1}
    booster = xgboost.train(options | {"eta": 1}, xgboost.DMatrix(design.matrix(own), design.labels(own)), 1)
    theirs = roc_auc_score(design.labels(new), booster.predict(xgboost.DMatrix(design.matrix(new))))
    assert roc_auc_score(design.labels(new), margins(model, new)) > theirs - 0.01
    assert np.exp(model.scores(own))[:, 1].mean() == pytest.approx(design.labels(own).mean(), abs=0.02)


def test_traffic_grows_neither_with_the_rows_nor_with_the_trees_before():
    def sent(rows, rounds):
        return simulate(setup_of(thirds(frame("two", rows)), rounds=rounds, depth=2, bins=16)).bytes

    first, second, third = (sent(900, rounds) for rounds in (1, 11, 21))
    assert third - second < 1.03 * (second - first)
    assert sent(9000, 11) < 1.03 * second


@pytest.mark.smoke
def test_no_rows_are_held_out_if_most_have_equals():
    rows = frame("two").select("town", "y")
    model = model_of(simulate(setup_of([rows], rounds=1)).result)
    assert (model.held_out(table_of(rows)), model.quality, len(model.shown().notes)) == (None, None, 1)
    with pytest.raises(CourseError, match=r"course\.patience"):
        simulate(setup_of([rows], rounds=2, patience=1))


@pytest.mark.parametrize(
    "settings",
    [
        {"depth": -1},
        {"bins": 1},
        {"lr": 0.0},
        {"l2": -1.0},
        {"holdout": 1.0},
        {"row_share": 0.0},
        {"patience": 1, "holdout": 0.0},
        {"loss": "absolute"},
    ],
)
def test_a_bad_setting_is_named(settings):
    with pytest.raises((ConfigError, CourseError), match=rf"course\.{next(iter(settings))}"):
        simulate(setup_of([frame("two")], **settings))


@pytest.mark.parametrize(
    "change",
    [{"splits": [-1, 0, -1]}, {"splits": [10**30, -1, -1]}, {"values": [0.0]}, {"gains": []}, {"values": [1e300] * 3}],
)
def test_a_malformed_result_is_refused(change):
    stored = msgspec.json.decode(result("two", name="boost", **DRAWN))
    stored["rounds"] = [{"splits": [0, -1, -1]} | {name: [1.0] * 3 for name in ("values", "gains", "weights")}]
    model_of(msgspec.json.encode(stored))
    stored["rounds"][0] |= change
    with pytest.raises(msgspec.DecodeError):
        model_of(msgspec.json.encode(stored))


def test_the_numbers_of_splits_stay_as_stored_models_have_them():
    layout = BinLayout([ColumnBins(2, missing=True), ColumnBins(2, missing=True, ordered=False)])
    assert list(zip(layout.low, layout.high, strict=True)) == [(1, 2), (1, 3), (2, 3), (3, 4), (4, 5)]


@pytest.mark.parametrize("family", ["star", "full"])
def test_a_limit_on_sums_that_the_policy_accepts_lasts_for_the_whole_run(family):
    setup = setup_of([*frame("two").iter_slices(225)], family=family, rounds=4, depth=3, bins=16, patience=4)

    def roles(seat, compute):
        return setup.roles(seat, compute, floors=SiteMinimums(sessions_per_hour=19, record=SumRecord()))

    for limit, rules in [(18, ["sessions_per_hour"]), (19, [])]:
        found = breaches(Policy(sessions_per_hour=limit), terms_of(setup.config), SiteFacts())
        assert [breach.rule for breach in found if breach.rule == "sessions_per_hour"] == rules
    assert model_of(played(world_of(setup, roles))[0]).grown == 4


async def test_hosts_get_the_trees_of_the_simulation(tmp_path):
    for seat, rows in enumerate(thirds(frame("three").drop(ODD)), 1):
        rows.write_csv(tmp_path / f"{seat}.csv")
    config = course(f"{tmp_path}/{{seat}}.csv", course={"name": "boost", **DRAWN}, data={"label": "y"})
    sites = Sites(tmp_path, config, single_rows=True)

    async def play(name, source, **options):
        async with sites.node(name) as node:
            enrolled = await sites.enrol(node, source, **options)
            node.add(*(roles := enrolled.setup.roles(enrolled.kept.mark.seat, Inline(), journal=enrolled.kept.journal)))
            node.dispatch.expecting = False
            await node.run()
            return roles[0].result

    async with asyncio.timeout(600), asyncio.TaskGroup() as group:
        tasks = [group.create_task(play("hub", ""))]
        tasks += [group.create_task(play(f"site{at}", f"{tmp_path}/{at}.csv", seat=at)) for at in (1, 2, 3)]
    assert {task.result().decode() for task in tasks} == {(await asyncio.to_thread(simulate, prepare(config))).result}


@pytest.mark.parametrize("scale", [1e-20, 1e-16, 1e6])
def test_the_scale_of_the_label_does_not_matter(scale):
    rows = frame("price").with_columns(y=pl.col("y") * scale)
    model, usual = model_of(simulate(setup_of(thirds(rows), "regression", rounds=3, **ALL_ROWS)).result), frame("price")
    expected = model_of(result("price", rounds=3, **ALL_ROWS)).scores(table_of(usual))
    assert model.scores(table_of(usual)) / scale - 3e9 == pytest.approx(expected - 3e9, abs=1e4)
