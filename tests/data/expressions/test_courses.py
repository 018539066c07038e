"""Courses with data.where, data.derive and data.use, against files that were edited with pandas."""

import asyncio
from dataclasses import replace
from itertools import product
from pathlib import Path

import numpy as np
import orjson
import pandas as pd
import polars as pl
import pytest

from p2pfl.cli.evaluate import evaluate_command
from p2pfl.cli.export import export_command
from p2pfl.cli.predict import predict_command
from p2pfl.cli.simulate import simulate_command
from p2pfl.course.build import prepare
from p2pfl.course.building.derived_tables import course_table
from p2pfl.course.config import course_text, from_mapping
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.course.hosting.site_data import SiteData, terms_of
from p2pfl.course.model_inputs import WHOLE
from p2pfl.course.policy.rules import SiteFacts, breaches
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.data.table_readers.vertical import read_party
from p2pfl.errors import ConfigError
from p2pfl.terminal.console import Display
from tests.sweeps import full
from tests.tables.methods.noisy import kit

pytestmark = pytest.mark.slow
DERIVE = {"bmi": "kg / m^2", "days": "due - '2020-01-01'", "due": "seen + 30", "size": "ifelse(bmi > 25, 'l', 's')"}
DATA = {"source": "raw.csv", "label": "y", "where": "age >= 30", "derive": DERIVE | {"y": "state == 'ill'"}}
DATA["use"] = ["age", "sex", *DERIVE]


@pytest.fixture(autouse=True)
def raw(tmp_path, monkeypatch):
    """Writes raw.csv, and edited.csv with what DATA makes of it."""
    monkeypatch.chdir(tmp_path)
    draws = np.random.default_rng(0)
    frame = pd.DataFrame({"age": draws.integers(18, 80, 400), "sex": draws.choice(["f", "m"], 400)})
    frame = frame.assign(kg=draws.uniform(50, 99, 400), m=draws.uniform(1.5, 2, 400), name=[*map(hex, range(400))])
    frame["seen"] = pd.Timestamp("2020-01-01") + pd.to_timedelta(days := draws.integers(0, 900, 400), "D")
    frame["state"] = draws.choice(["ill", "well"], 400)
    frame.to_csv("raw.csv", index=False)
    edited = frame[["age", "sex"]].assign(bmi=frame.kg / frame.m**2, due=frame.seen + pd.Timedelta(days=30))
    edited = edited.assign(size=np.where(edited.bmi > 25, "l", "s"), days=days + 30, y=1 * (frame.state == "ill"))
    edited[frame.age >= 30].to_csv("edited.csv", index=False)
    return frame


def course(name, data=DATA, **tables):
    return from_mapping({"course": {"name": name}, "data": data, "topology": {"n": 4}, **tables})


def site(**options):
    return SiteData(
        NodeOptions(unmasked=True, **options), LocalData(), Display(as_json=False, total=0), own_course=False
    )


def test_a_network_reads_what_an_edited_file_has():
    found, expected = load_dataset(course("fedavg").data), load_dataset(DataSpec("edited.csv", label="y"))
    assert (found.features, found.classes, found.dates) == (expected.features, expected.classes, expected.dates)
    assert found.x.equal(expected.x) and found.y.equal(expected.y)
    assert (found.record.rows_read, found.record.rows_used) == (400, len(expected.y))


def test_a_table_that_is_read_already_tells_its_rows(raw):
    used = course_table(course("glm"), kit.table_of(raw))
    assert list(used.columns) == [*DATA["use"], "y"]
    assert used.take(np.arange(5, 9)).origins.tolist() == raw.index[raw.age >= 30][5:9].tolist()


@pytest.mark.parametrize(
    "settings",
    [
        {"name": "fedavg", "rounds": 1},
        {"name": "glm", "formula": "y ~ sex:log(bmi) + size * age + ns(age, [50], [30, 80])"},
        full({"name": "glm", "formula": "y ~ 0 + factor(sex) + I(bmi > 25):ns(age, df = 2)"}),
    ],
)
def test_new_rows_need_only_the_columns_of_the_file(raw, capsys, settings):
    Path("course.toml").write_text(course_text(course("", course=settings)))
    assert simulate_command(["course.toml", "--run", "run"]) == 0
    raw.drop(columns="state").to_csv("new.csv", index=False)
    for name in ("new", "edited"):
        assert predict_command(["runs/run", f"{name}.csv", "--to", f"of-{name}.csv"]) == 0
    found, expected = (pd.read_csv(f"of-{name}.csv").iloc[:, -1] for name in ("new", "edited"))
    assert found[raw.age >= 30].tolist() == pytest.approx(expected.tolist(), abs=1e-5)
    capsys.readouterr()
    assert evaluate_command(["runs/run", "--data", "raw.csv", "--json"]) == 0
    assert orjson.loads(capsys.readouterr().out)["num_examples"] == len(expected)
    inputs = Path("runs/run/data.json")  # as at a site with units of its own
    stored = orjson.loads(inputs.read_bytes())[WHOLE] if inputs.exists() else {"kind": {}}
    inputs.write_bytes(orjson.dumps({WHOLE: stored | {"own": {"computed": {"age": "age / 12"}}}}))
    raw.assign(age=12 * raw.age).to_csv("own.csv", index=False)
    assert predict_command(["runs/run", "own.csv", "--to", "of-own.csv"]) == 0
    assert pd.read_csv("of-own.csv").iloc[:, -1].equals(found)
    kind = "onnx" if "formula" in settings else "torch"
    assert export_command(["runs/run", "--to", "out", "--format", kind]) == 0  # it compares the file with predict


@pytest.mark.parametrize("name", ["fedavg", "glm"])
@pytest.mark.parametrize("setting", [{"where": "nothing > 1"}, {"derive": {"AGE": "kg"}}, {"use": ["nothing"]}])
def test_a_wrong_column_is_named_with_its_setting(name, setting):
    with pytest.raises(ConfigError, match=rf"^data\.{next(iter(setting))}"):
        prepare(course(name, {"source": "raw.csv", "label": "state", **setting}))


def test_data_without_columns_take_no_subset():
    with pytest.raises(ConfigError, match=r"^data\.where"):
        load_dataset(DataSpec(where="a > 1"))


def test_each_party_derives_from_its_own_columns(raw):
    raw[["name", "state", "age", "sex"]].to_csv("0.csv", index=False)
    raw[["name", "kg", "m", "seen"]].to_csv("1.csv", index=False)
    spec = replace(course("fedavg").data, source="{seat}.csv", group="name")
    first, second = (read_party(spec, seat, 0) for seat in (0, 1))
    assert first.features + second.features == load_dataset(DataSpec("edited.csv", label="y")).features
    assert (len(first.y), len(second.y)) == ((raw.age >= 30).sum(), 400)
    data, tables = (
        DATA | {"source": "{seat}.csv", "group": "name"},
        {"topology": {"n": 2}, "partition": {"scheme": "columns"}},
    )
    assert prepare(course("vertical-logistic", data, **tables)).shards[1].dataset.features == second.features
    for setting, value in (("use", [*DATA["use"], "nothing"]), ("derive", DATA["derive"] | {"odd": "2 * nothing"})):
        with pytest.raises(ConfigError, match=rf"^data\.{setting}"):
            prepare(course("vertical-logistic", data | {setting: value}, **tables))


@pytest.mark.parametrize("name", ["fedavg", "glm"])
def test_a_site_maps_its_columns_and_its_policy_knows_their_sources(raw, name):
    def read(host):
        setup = asyncio.run(host.read(config, 1, None))
        assert not [each for each in breaches(host.options, terms_of(config), host.facts(setup, 1)) if each.binding]
        if setup.tables:
            return setup.tables[1].digest()
        return dict(zip(setup.dataset.features, setup.dataset.x.T.tolist(), strict=True))

    config = course(name, partition={"scheme": "own"})
    expected = read(site())
    own = raw.assign(kg=2 * raw.kg, sex=1 + (raw.sex == "f")).rename(columns={"kg": "pounds", "age": "years"})
    own.to_csv("raw.csv", index=False)
    mapping = ("age=years", "kg:=pounds / 2", "sex:=recode(sex, {1: 'm', 2: 'f'})")
    allowed = {"years", "pounds", "sex", "m", "seen", "state"}
    assert read(site(column=mapping, columns=tuple(allowed))) == expected
    for barred in allowed:
        host = site(column=mapping, columns=(*allowed - {barred}, "bmi", "y", "kg", "age"))
        assert "columns" in [
            each.rule for each in breaches(host.options, terms_of(config), host.before_reading(config, 1))
        ]
        with pytest.raises(ConfigError):
            asyncio.run(host.read(config, 1, None))


def test_the_values_of_a_policy_do_not_cover_a_derived_column():
    data = {"source": "raw.csv", "label": "state", "derive": {"ward": "ifelse(age == 40, name, 'a')"}, "use": ["ward"]}
    host = site(values=("ward=*",))
    features = host.description(
        asyncio.run(host.read(course("fedavg", data, partition={"scheme": "own"}), 1, None)), 1
    ).features
    assert len(features) > 1 and "0x" not in str(features)


def test_dp_sgd_states_the_same_size_for_every_subset():
    spec = replace(SiteSpec.of(course("fedavg").data), apart=True, by_place=True)
    assert {load_dataset(replace(spec, where=where)).train.stated for where in ("", "age > 30", "age > 60")} == {320}


@pytest.mark.smoke
@pytest.mark.parametrize("own", [False, True])
def test_a_training_with_noise_takes_expressions_only_from_the_sites_user(own):
    terms = terms_of(course("fedavg", privacy={"mode": "ldp", "unit": "example", "epsilon": 1.0}))
    found = breaches(NodeOptions(), terms, SiteFacts(seat=1, trains=True, own_course=own))
    assert any(each.rule == "data.where" and each.binding for each in found) != own


@pytest.mark.pairings
@pytest.mark.parametrize(
    ("name", "family"),
    [
        *product(["statistics", "kaplan-meier", "kmeans"], ["binomial"]),
        *product(["glm", "boost"], ["binomial", "gaussian"]),
    ],
)
@pytest.mark.parametrize("person", ["", "id"])
def test_with_noise_a_site_answers_for_an_empty_subset(name, family, person):
    frame, data = kit.study(family, 3000, 0)
    frame = frame.with_columns(id=pl.int_range(3000), site=pl.int_range(3000) % 3, a=pl.col("a").abs())
    data = data | {
        "where": "site > 0",
        "person": person,
        "time": "a" * (name == "kaplan-meier"),
        "ranges": data["ranges"] | {"a": [0, 4]},
    }
    setup = kit.setup_of(name, frame, data | ({"task": "regression"} if family == "gaussian" else {}), 5.0)
    assert (len(setup.tables[0]), site().facts(setup, 0).rows) == (0, 1000)
    assert kit.result(setup).shown().sentence


def test_with_noise_a_formula_finds_the_true_coefficients():
    frame, data = kit.study("binomial", 30_000, 0)
    data = data | {"ranges": data["ranges"] | {"I(b / 10)": [-10, 10]}}
    result = kit.result(kit.setup_of("glm", frame, data, 8.0, formula="y ~ C(arm, ref='low') + a * flag + I(b / 10)"))
    true = {"(intercept)": -1.4, "arm=high": 0.4, "arm=mid": 0.4, "a": 0.6, "flag": 0.5, "I(b / 10)": -0.2, "a:flag": 0}
    assert {each.name: each.estimate for each in result.coefficients} == pytest.approx(true, abs=0.1)


def test_a_model_without_features_predicts_for_each_row(raw):
    Path("course.toml").write_text(course_text(course("", course={"name": "glm", "formula": "kg ~ 1"})))
    assert simulate_command(["course.toml", "--run", "run"]) == 0
    assert predict_command(["runs/run", "raw.csv", "--to", "found.csv"]) == 0
    expected = [raw.kg[raw.age >= 30].mean()] * len(raw)
    assert pd.read_csv("found.csv").iloc[:, -1].tolist() == pytest.approx(expected, rel=1e-5)


def test_with_noise_conditions_and_listed_levels_need_no_lists():
    frame, data = kit.study("binomial", 5000, 0)
    formula = "y ~ I(flag == 1):a + cut(b, c(-Inf, 0, Inf), labels = c('low', 'high'))"
    names = [each.name for each in kit.result(kit.setup_of("glm", frame, data, 8.0, formula=formula)).coefficients]
    assert names[1].endswith("=high") and names[2:] == ["I(flag == 1)=FALSE:a", "I(flag == 1)=TRUE:a"]
    (intercept,) = kit.result(kit.setup_of("glm", frame, data, 8.0, formula="y ~ 1")).coefficients
    assert 1 / (1 + np.exp(-intercept.estimate)) == pytest.approx((frame["y"] == data["labels"][1]).mean(), abs=0.03)


@pytest.mark.parametrize("right", ["0 + a", "ns(a, df = 2)"])
def test_with_noise_the_intercept_stays_and_knots_are_given(right):
    frame, data = kit.study("binomial", 100, 0)
    with pytest.raises(ConfigError, match=r"^course\.formula.*noise"):
        kit.result(kit.setup_of("glm", frame, data, 8.0, formula=f"y ~ {right}"))
