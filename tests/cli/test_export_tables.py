"""Exports of tables predict as `p2pfl predict` does, on awkward cells too, and a broken one is not written."""

import json
import re
import sys
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
import pandas as pd
import pytest
import torch

from p2pfl.cli.main import main
from p2pfl.course.config import course_text, from_mapping
from p2pfl.results.inference import exported, onnx_graph
from p2pfl.tables.models import xgboost_file

pytestmark = pytest.mark.slow

MANUAL = Path(__file__).parents[2] / "docs/how-to/metrics.md"
LABELS = ["two", "three", "price", "count", "days", "exposure"]
TREES = {"rounds": 5, "depth": 4, "column_share": 1.0}
NUMBER = {"task": "regression"}
COURSES = {
    "boost": ({"name": "boost", **TREES}, "two", {}),
    "boost of three": ({"name": "boost", **TREES}, "three", {"missing": "drop"}),
    "boost of numbers": ({"name": "boost", **TREES}, "price", NUMBER),
    "forest": ({"name": "forest", **TREES}, "two", {}),
    "forest of three": ({"name": "forest", **TREES}, "three", {}),
    "logistic": ({"name": "glm"}, "two", {"calendar": []}),
    "linear": ({"name": "glm"}, "price", NUMBER),
    "poisson": ({"name": "glm", "family": "poisson", "offset": "exposure"}, "count", NUMBER),
    "cox": ({"name": "cox"}, "two", {"time": "days", "calendar": []}),
    "kmeans": ({"name": "kmeans"}, "two", {}),
    "network": ({"name": "fedavg", "rounds": 3}, "three", {"missing": "drop", "standardise": True}),
}


def table(rows: int, seed: int) -> pd.DataFrame:
    """Numbers and times that float32 cannot tell apart, flags, codes, and empty cells of several spellings."""
    rng = np.random.default_rng(seed)
    seen = pd.Timestamp("2023-01-01 23:59:00") + pd.to_timedelta(rng.integers(0, 365, rows), "D")
    frame = pd.DataFrame({"admitted": 20240101 + rng.integers(0, 28, rows), "age": rng.normal(60, 9, rows).round(1)})
    frame["flag"], frame["code"] = rng.choice(["TRUE", "FALSE"], rows), rng.choice(["1", "2"], rows)
    frame["town"], frame["seen"] = rng.choice(["Zürich", "St. Gallen (SG)"], rows), seen.astype(str)
    score = rng.normal(size=rows) + (frame["admitted"] > 20240115) + (frame["age"] - 60) / 9 + (seen.day_of_week > 4)
    score += 1.0 * (frame["flag"] == "TRUE") - (frame["code"] == "2") - (frame["town"] == "Zürich") - (seen.month == 5)
    frame["two"], frame["three"] = np.where(score > 0, "p", "q"), pd.qcut(score, 3, labels=[*"uvw"])
    frame["price"], frame["count"] = 120.3 + 7 * score, rng.poisson(np.exp(score / 3))
    frame["days"], frame["exposure"] = rng.exponential(np.exp(-score / 2)), rng.normal(0, 0.3, rows).round(2)
    for name, empty in (("age", -99), ("code", ""), ("town", "unknown"), ("seen", "")):
        frame.loc[rng.random(rows) < 0.04, name] = empty
    return frame


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def train(name: str, *, dropped: tuple[str, ...] = (), **tables: Any) -> None:
    course, label, more = COURSES[name]
    table(1500, 1).to_csv("t.csv", index=False)
    drop = [*dropped, *(each for each in LABELS if each not in (label, course.get("offset"), more.get("time")))]
    data = {"source": "t.csv", "label": label, "drop": drop, "missing": "fill", "missing_values": ["-99", "unknown"]}
    data |= {"categories": {"code": ["1", "2"]}, "calendar": ["seen"], **more, **tables.pop("data", {})}
    settings = from_mapping({"course": course, "topology": {"n": 4}, "data": data, **tables})
    Path("course.toml").write_text(course_text(settings))
    assert main(["simulate", "course.toml", "--run", "mine", "--compare-alone", "never"]) == 0


def new_rows() -> tuple[pd.DataFrame, pd.DataFrame]:
    """Rows in other spellings, and their predictions."""
    frame = table(300, 2)
    frame.loc[:3, "town"] = [" Zürich", "ZÜRICH\t", "st.  gallen (sg) ", "Basel"]
    frame.loc[4:7, ["flag", "code"]] = [["true", "2.0"], [" False", " 1"], ["True", "3"], ["", "UNKNOWN"]]
    frame.loc[8:10, "seen"] = [" 2024-02-29 ", "1969-12-31T23:59Z", "2023-05-06 00:00:01.5"]
    frame.to_csv("new.csv", index=False)
    assert main(["predict", "runs/mine", "new.csv", "--id", "age", "--to", "found.csv"]) == 0
    return frame, pd.read_csv("found.csv").iloc[:, 1:]


def by_manual(word: str, frame: pd.DataFrame) -> dict[str, Any]:
    """The variables of the manual's example that has this word."""
    [block] = (each for each in re.findall(r"```python\n(.*?)```", MANUAL.read_text("utf-8"), re.S) if word in each)
    exec(block, found := {"frame": frame})
    return found


def assert_onnx_predicts(frame: pd.DataFrame, said: pd.DataFrame) -> None:
    expected = said.select_dtypes("number").to_numpy()
    assert np.nanstd(expected, 0).min() > 0.01
    *classes, found = by_manual("onnxruntime", frame)["outputs"]
    np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-5)
    assert not classes or classes[0].tolist() == said["predicted"].fillna("").tolist()
    assert by_manual("onnxruntime", frame[:0])["outputs"][-1].shape == (0, expected.shape[1])


@pytest.mark.parametrize("name", COURSES)
def test_onnx_predicts_the_same_from_raw_cells(name: str) -> None:
    train(name, dropped=("admitted",) * (name == "network"))
    assert main(["export", "runs/mine"]) == 0
    assert_onnx_predicts(*new_rows())


def test_trees_with_noise_are_exported_too() -> None:
    public = {"flag": ["TRUE", "FALSE"], "code": ["1", "2"], "town": ["Zürich", "St. Gallen (SG)"]}
    data = {"categories": public, "labels": ["p", "q"], "calendar": []}
    data["ranges"] = {"age": [20, 100], "admitted": [20240101, 20240128]}
    train("boost", dropped=("seen",), data=data, privacy={"mode": "ddp", "unit": "example", "epsilon": 5.0})
    assert main(["export", "runs/mine"]) == 0
    assert_onnx_predicts(*new_rows())


def test_the_program_takes_a_date_that_only_gives_its_weekday_and_season() -> None:
    train("network", dropped=("admitted", "seen", "flag", "code", "town"), data={"missing": "fill"})
    assert main(["export", "runs/mine", "--format", "torch"]) == 0
    columns = json.loads(Path("runs/mine/export/columns.json").read_bytes())["columns"]
    assert [(each["name"], each["kind"]) for each in columns] == [("age", "number"), ("seen", "date")]
    frame, said = new_rows()
    days = (pd.to_datetime(frame["seen"].str.strip().str[:10]) - pd.Timestamp(0)).dt.days
    x = torch.tensor(np.column_stack([frame["age"], days]), dtype=torch.float32)
    found = torch.export.load("runs/mine/export/model.pt2").module()(x)
    np.testing.assert_allclose(found, said.select_dtypes("number"), atol=1e-5)


@pytest.mark.parametrize("name", ["boost", "boost of numbers", "forest of three"])
def test_xgboost_predicts_the_same_from_the_terms(name: str) -> None:
    train(name, dropped=("admitted", "seen"))
    assert main(["export", "runs/mine"]) == 0
    frame, said = new_rows()
    found = by_manual("xgboost", frame)["predictions"].reshape(len(frame), -1)
    np.testing.assert_allclose(found, said.iloc[:, -found.shape[1] :], rtol=1e-5, atol=1e-5)
    score = json.loads(Path("runs/mine/model.json").read_bytes())["learner"]["learner_model_param"]["base_score"]
    assert sum(map(str.isdigit, score.partition("E")[0])) <= 9  # XGBoost 2.1 and 3.0 take 0.5 for more


def test_notes_name_the_columns_that_xgboost_rounds_and_a_missing_runtime(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    train("boost")
    monkeypatch.setitem(sys.modules, "xgboost", None)
    capsys.readouterr()
    assert main(["export", "runs/mine"]) == 0
    rounded, untried = capsys.readouterr().err.splitlines()
    assert "'admitted'" in rounded and "'age'" not in rounded and "pip install xgboost" in untried


@pytest.mark.parametrize(
    ("name", "file", "broken"),
    [
        ("boost", "model.onnx", (onnx_graph, "_BLANK", "_")),
        ("linear", "model.onnx", (onnx_graph, "CYCLE", 365)),
        ("boost", "model.json", (xgboost_file, "_above", lambda cut: min(cut, 1e38))),
        ("network", "model.pt2", (exported, "chances_of", lambda outputs, *rest, **more: outputs)),
    ],
)
def test_an_export_that_predicts_something_else_writes_nothing(
    name: str,
    file: str,
    broken: tuple[Any, str, Any],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    train(name)
    monkeypatch.setattr(*broken)
    capsys.readouterr()
    assert main(["export", "runs/mine", *["--format", "torch"] * (name == "network")]) == 2
    assert capsys.readouterr().err.splitlines()[-1].startswith(f"error: {file} ")
    assert not Path("runs/mine/export").exists()


def test_several_labels_give_their_probabilities() -> None:
    x = np.random.default_rng(0).normal(size=(300, 6)).astype(np.float32)
    np.savez("rows.npz", x=x, y=(x[:, :3] > 0.8).astype(np.float32))
    data = 'data = {source = "rows.npz", task = "multilabel"}'
    Path("course.toml").write_text(f'course = {{name = "fedavg", rounds = 2}}\ntopology.n = 3\n{data}')
    assert main(["simulate", "course.toml", "--run", "mine"]) == main(["export", "runs/mine"]) == 0
    assert main(["predict", "runs/mine", "rows.npz", "--to", "found.csv"]) == 0
    [found] = onnxruntime.InferenceSession("runs/mine/export/model.onnx").run(["probabilities"], {"x": x})
    np.testing.assert_allclose(found, pd.read_csv("found.csv").filter(like="probability"), atol=1e-5)
