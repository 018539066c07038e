"""The commands on runs of vertical trees: predict, evaluate, export and report agree with the training."""

import csv
from pathlib import Path
from typing import Any

import numpy as np
import orjson
import pytest
import torch

from p2pfl.cli.main import main
from p2pfl.course.model_inputs import read_inputs
from p2pfl.text import toml_value
from tests.sweeps import full
from tests.tables.vertical.methods.test_tree_kinds import tables_of, written

pytestmark = pytest.mark.slow


def course_file(file: Path, tables: dict[str, dict[str, Any]]) -> str:
    lines = (f"{name}.{key} = {toml_value(value)}" for name, table in tables.items() for key, value in table.items())
    file.write_text("\n".join(lines))
    return str(file)


def columns(file: Path | str) -> dict[str, list[str]]:
    with Path(file).open() as lines:
        return {name: cells for name, *cells in zip(*csv.reader(lines), strict=True)}


@pytest.mark.parametrize(
    ("label", "course", "form"),
    [
        ("three", {"patience": 1, "lr": 1.0, "rounds": 9}, "torch"),
        ("number", {"loss": "absolute", "rounds": 6}, "torch"),
        full("two", {"name": "vertical-forest", "depth": 3}, "torch"),
        ("three", {"name": "vertical-forest", "rounds": 20, "depth": 3}, "onnx"),
    ],
)
def test_the_commands_agree_with_the_training(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    label: str,
    course: Any,
    form: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    tables = tables_of(source := written(tmp_path / "table.csv"), label, send="bins", **course)
    tables["data"]["standardise"] = label == "three"
    assert main(["simulate", course_file(tmp_path / "course.toml", tables), "--run", "all"]) == 0
    report = orjson.loads(Path("runs/all/report.json").read_bytes())
    quality = report["verdict"]["quality"]
    assert quality["by"] == ("rmse" if label == "number" else "accuracy") and not report["verdict"]["cause"]
    assert sum(report["importance"].values()) == pytest.approx(1) and not set(report["importance"]) & set("cdef")
    assert "seat 1, column 1" in capsys.readouterr().out
    assert main(["report", "runs/all", "--html", "all.html"]) == 0
    assert "seat 1, column 1" in capsys.readouterr().out and "seat 1, column 1" in Path("all.html").read_text()
    assert main(["evaluate", "runs/all", "--json"]) == 0
    own = orjson.loads(capsys.readouterr().out)["metrics"]
    assert own == pytest.approx({name: report["metrics"][name] for name in own}, rel=1e-4)

    assert main(["evaluate", "runs/all", "--json", "--data", source]) == 0
    new = orjson.loads(capsys.readouterr().out)["metrics"]
    assert new["loss"] == pytest.approx(0.8 * report["metrics"]["train_loss"] + 0.2 * own["loss"], rel=0.01)
    assert main(["predict", "runs/all", source, "--to", "out.csv"]) == 0
    out = columns("out.csv")
    names = [name for name in out if name.startswith("probability")] or ["predicted"]
    predicted = np.array([out[name] for name in names], float).T
    if label == "number":
        assert np.abs(predicted[:, 0] - np.array(out[label], float)).mean() == pytest.approx(new["mae"], rel=1e-4)
    else:
        assert np.mean(np.array(out["predicted"]) == out[label]) == new["accuracy"]

    runtime = pytest.importorskip("onnxruntime") if form == "onnx" else None
    assert main(["export", "runs/all", "--format", form]) == 0
    x = np.array([[cell or "nan" for cell in out[name]] for name in "abcdef"], np.float32)
    if runtime is None:
        exported = torch.export.load("runs/all/export/model.pt2").module()(torch.from_numpy(x.T.copy())).numpy()
    else:
        session = runtime.InferenceSession("runs/all/export/model.onnx")
        exported = session.run(None, dict(zip("abcdef", x, strict=True)))[-1]
    np.testing.assert_allclose(exported, predicted, rtol=1e-5, atol=1e-5)


def test_the_export_has_no_means_and_no_deviations(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They would tell a value that is far from the rest."""
    monkeypatch.chdir(tmp_path)
    tables = tables_of(source := written(tmp_path / "table.csv"), "two", send="bins")
    with Path(source).open("a") as file:
        file.write("0,5000,0,0,0,0,yes,x,500\n")
    tables["data"] |= {"standardise": True, "missing": "fill"}
    assert main(["simulate", course_file(tmp_path / "course.toml", tables), "--run", "all"]) == 0
    assert (
        main(["export", "runs/all", "--format", "torch"]) == main(["predict", "runs/all", source, "--to", "o.csv"]) == 0
    )
    out, program = columns("o.csv"), torch.export.load("runs/all/export/model.pt2")
    x = torch.from_numpy(np.array([[cell or "nan" for cell in out[name]] for name in "abcdef"], np.float32).T.copy())
    np.testing.assert_allclose(program.module()(x)[:, 1], np.array(out["probability yes"], float), atol=1e-5)
    inputs = read_inputs(Path("runs/all"))["0"]
    secrets = [inputs.means["b"], inputs.standardised.means[1], *inputs.standardised.divisors]
    stored = torch.cat([each.flatten().float() for each in (*program.state_dict.values(), *program.constants.values())])
    assert secrets[0] > 10 and not torch.isclose(stored[:, None], torch.tensor(secrets), 1e-5).any()


@pytest.mark.smoke
def test_the_verdict_judges_a_rare_class_by_its_auc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(0).normal(size=(1000, 4))
    lines = (f"{a},{b},{c},{'yes' if b + noise > 2 else 'no'}" for a, b, c, noise in x)
    Path("rare.csv").write_text("\n".join(["a,b,c,ill", *lines]))
    tables = tables_of("", "two", send="bins") | {"data": {"source": "rare.csv", "label": "ill"}}
    assert main(["simulate", course_file(tmp_path / "course.toml", tables), "--run", "rare"]) == 0
    verdict = orjson.loads(Path("runs/rare/report.json").read_bytes())["verdict"]
    assert verdict["quality"]["by"] == "auc" and not verdict["cause"]
