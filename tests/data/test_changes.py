"""Each change to a table is in its record, and a change that would decide the result is refused."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from p2pfl.cli.main import main
from p2pfl.course.build import Setup, prepare
from p2pfl.course.building.notes import data_notes
from p2pfl.course.config import from_mapping, load_config
from p2pfl.data.changes import DataChange, DataRecord
from p2pfl.errors import ConfigError
from tests.learn.kit import WORDS, save_encoder
from tests.sweeps import full

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def patients(seed: int = 0, rows: int = 120, **more: object) -> pd.DataFrame:
    rng = np.random.default_rng(seed)
    columns = {"age": rng.integers(30, 80, rows), "pain": rng.choice(["None", "Mild", "Severe"], rows)}
    return pd.DataFrame(columns | {"label": rng.choice(["no", "yes"], rows)} | more)


def of_sites(tables: list[pd.DataFrame], name: str = "fedavg", **data: object) -> Setup:
    for seat, table in enumerate(tables):
        table.to_csv(f"{seat}.csv", na_rep="NA")
    course = {"course": {"name": name, "server_trains": True}, "topology": {"n": len(tables)}}
    return prepare(from_mapping(course | {"partition": {"scheme": "own"}, "data": {"source": "{seat}.csv"} | data}))


def counts(record: DataRecord) -> dict[tuple[str, str | None], int | None]:
    return {(each.kind, each.column): each.count for each in record.changes}


def with_gaps(seed: int) -> pd.DataFrame:
    table = patients(seed, town=["Chur"] * 4 + ["Bern"] * 116, code=range(120))
    table.loc[10:14, "age"], table.loc[14:15, "label"] = np.nan, None
    return table


def test_the_record_of_a_simulation_adds_up_those_of_the_sites() -> None:
    record = of_sites([with_gaps(seed) for seed in range(3)], missing="fill", drop=["code"]).record
    assert counts(record) == {
        ("column_dropped", ""): None,
        ("column_dropped", "code"): None,
        ("read_as_missing", "age"): 15,
        ("read_as_missing", "label"): 6,
        ("rows_dropped", "label"): 6,
        ("filled", "age"): 12,
        ("levels_merged", "town"): 12,
    }
    assert (record.rows_read, record.rows_used) == (360, 354) and "Chur" not in json.dumps(record.entries())


def test_a_dropped_row_counts_once_and_a_shared_file_too(capsys: pytest.CaptureFixture[str]) -> None:
    with_gaps(0).to_csv("t.csv")
    course = '[course]\nname = "fedavg"\nrounds = 1\n[topology]\nn = 4\n[data]\nsource = "t.csv"\nmissing = "drop"'
    Path("course.toml").write_text(course)
    assert main(["simulate", "course.toml", "--run", "r", "--compare-alone", "never"]) == 0
    report = json.loads(Path("runs/r/report.json").read_text())
    dropped = [DataChange(**each) for each in report["data_changes"] if each["kind"] == "rows_dropped"]
    assert [(each.column, each.count) for each in dropped] == [("age", 5), ("label", 1)]
    assert (report["rows_read"], report["rows_used"]) == (120, 114) and str(dropped[0]) in capsys.readouterr().out


def test_a_subsample_and_a_column_without_a_common_value_are_recorded() -> None:
    tables = [patients(seed, ward=[f"w{row % 20}" for row in range(120)]) for seed in range(3)]
    found = counts(of_sites(tables, subsample=0.5).record)
    assert ("column_dropped", "ward") in found and found["rows_dropped", None] == 180


def test_table_methods_share_the_record_and_the_warnings() -> None:
    tables = [patients(seed) for seed in range(3)]
    tables[1].loc[:3, "age"], tables[2].loc[:1, "age"] = 999, np.nan
    setup = of_sites(tables, "glm")
    assert counts(setup.record) == {("column_dropped", ""): None, ("read_as_missing", "age"): 2}
    assert any("'age' has 999 in 4 cells" in note for note in data_notes(setup))
    assert setup.tables[0].columns["pain"].values == ("Mild", "None", "Severe")


def test_none_is_missing_among_numbers_and_flags() -> None:
    table = patients(dose=["None", 1, 2] * 40, flag=["None", "TRUE", "FALSE"] * 40)
    found = counts(of_sites([table] * 3, "glm").record)
    assert found["read_as_missing", "dose"] == found["read_as_missing", "flag"] == 120


@pytest.mark.parametrize("separator", [",", "\t", ";"])
def test_a_header_may_lack_the_row_names(separator: str) -> None:
    patients().to_csv("t.csv", sep=separator, index_label=False)
    for label in ("--label", "label"), ():
        Path("course.toml").unlink(missing_ok=True)
        assert main(["init", "--data", "t.csv", "--algorithm", "glm", *label]) == 0
        table = prepare(load_config("course.toml"), 0).tables[0]
        assert [*table.columns] == ["age", "pain", "label"] and table.numbers("age").tolist() == [*patients()["age"]]


@pytest.mark.parametrize(
    ("column", "usual", "odd", "setting"),
    [
        ("label", ["no", "yes"], [0, 1], {"labels": ["no", "yes", "0", "1"]}),
        ("label", [0, 1], [1, 2], {"labels": ["0", "1", "2"]}),
        ("sex", ["f", "m"], ["female", "male"], {"categories": {"sex": ["f", "m", "female", "male"]}}),
        ("sex", [0, 1], [1, 2], {"categories": {"sex": ["0", "1", "2"]}}),
        ("sex", [1, 2], [0, 1], {"categories": {"sex": ["0", "1", "2"]}}),
    ],
)
def test_sites_that_code_a_flag_differently_are_refused(column: str, usual: list, odd: list, setting: dict) -> None:
    tables = [patients(seed, **{column: codes * 60}) for seed, codes in enumerate((usual, usual, odd))]
    with pytest.raises(ConfigError, match=rf"seat 2 .*{column}.*data\.{next(iter(setting))}"):
        of_sites(tables)
    assert of_sites(tables, **setting).shards


def test_listed_codes_must_fit_but_sites_may_have_their_own_values() -> None:
    with pytest.raises(ConfigError, match=r"'sex'.*data\.categories"):
        of_sites([patients(sex=["female", "male"] * 60)] * 3, categories={"sex": ["f", "m"]})
    tables = [patients(seed, ward=[f"a{seed}", f"b{seed}"] * 60, label=[seed, seed + 3] * 60) for seed in (2, 3, 4)]
    assert len(of_sites(tables).dataset.classes) == 6


def test_a_column_of_mostly_rare_values_is_refused_and_init_drops_it() -> None:
    table = patients(town=["Bern"] * 40 + [f"t{row % 20}" for row in range(80)])
    with pytest.raises(ConfigError, match=r"'town'.*data\.categories.*data\.drop"):
        of_sites([table] * 3)
    assert main(["init", "--data", "0.csv", "--label", "label"]) == 0
    assert load_config("course.toml").data.drop == ("", "town")


@pytest.mark.smoke
def test_init_keeps_an_index_that_measures_and_levels_that_sound_missing() -> None:
    mass, dose = np.linspace(18, 40, 120).round(), ["<5", *range(119)]
    table = patients(body_mass_index=mass, row_index=range(0, 600, 5), dose=dose, smoker=["unknown", "a", "b"] * 40)
    table.to_csv("t.csv", index=False)
    assert main(["init", "--data", "t.csv", "--label", "label"]) == 2, "only the user can say that <5 is missing"
    table.assign(dose=[*dose[:-1], 5]).to_csv("t.csv", index=False)  # without <5, different numbers would be an id
    assert main(["init", "--data", "t.csv", "--label", "label", "--data.missing_values", "<5"]) == 0
    config = load_config("course.toml")
    assert config.data.drop == ("row_index",) and "<5" in config.data.missing_values
    assert {"body_mass_index", "pain=None", "smoker=unknown"} <= {*prepare(config).dataset.features}


@pytest.mark.parametrize(("parameters", "rows"), [("", [40, 40, 40]), ("seat", [120, 60, 40])])
def test_a_table_method_takes_a_function(parameters: str, rows: list[int]) -> None:
    patients().to_csv("t.csv", index=False)
    lines = ["import pandas", "seat = 0", f"def load({parameters}): return pandas.read_csv('t.csv')[:: seat + 1]"]
    Path(f"load_{parameters}.py").write_text("\n".join([*lines, "def pair(): return 1, 2"]))
    setup = of_sites([patients()] * 3, "glm", source=f"./load_{parameters}.py:load")
    assert [len(table) for table in setup.tables.values()] == rows
    with pytest.raises(ConfigError, match=r"data\.source.*data frame"):
        of_sites([patients()] * 3, "glm", source=f"./load_{parameters}.py:pair")


@pytest.mark.parametrize("labels", [["no", "yes"], full([0.5, 2.5])])
def test_init_writes_a_course_that_learns_from_free_text(labels: list, monkeypatch, capsys) -> None:
    rng, encoder = np.random.default_rng(0), str(save_encoder(Path("encoder").resolve()))
    monkeypatch.setattr("p2pfl.cli.init_proposals.ENCODER", encoder)
    texts = [" ".join([WORDS[row % 2], *rng.choice(WORDS[2:], 3)]) for row in range(200)]
    pd.DataFrame({"id": range(200), "message": texts, "label": labels * 100}).to_csv("t.csv", index=False)
    assert main(["init", "--data", "t.csv", "--algorithm", "boost"]) == 2
    assert "'message'" in (said := capsys.readouterr().err) and "data.text" in said
    assert main(["init", "--data", "t.csv", "--data.window", "8"]) == 0
    assert f"--code {encoder}" in capsys.readouterr().out
    assert main(["simulate", "course.toml", "--run", "r", "--compare-alone", "never"]) == 0
    metrics = json.loads(Path("runs/r/report.json").read_text())["metrics"]
    assert metrics["accuracy"] > 0.8 if "no" in labels else metrics["rmse"] < 0.8
