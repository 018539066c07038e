"""`p2pfl export` and `load_run`: raw columns give the results of `p2pfl predict`."""

import json
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
import pandas as pd
import polars as pl
import pytest
import torch

import p2pfl
from p2pfl.cli import export
from p2pfl.cli.main import main
from p2pfl.errors import ConfigError

pytestmark = pytest.mark.slow

ODD = 'it\'s "x"'  # a hub chooses the names
FEATURES = ["x", "predicted", ODD, "town", "visit"]


def table(rows: int, seed: int) -> pd.DataFrame:
    rng = np.random.default_rng(seed)
    visit = pd.Timestamp("1890-01-01") + pd.to_timedelta(rng.integers(0, 7e9, rows), "s")
    frame = pd.DataFrame({"x": rng.normal(5e4, 1e4, rows).round(2), "predicted": rng.normal(size=rows).round(3)})
    frame[ODD], frame["town"] = rng.choice(["True", "False"], rows), rng.choice(["Bern", "Zürich", "New York"], rows)
    spellings = ("%Y-%m-%d", "%Y-%m-%d %H:%M", "%Y-%m-%dT%H:%M:%SZ", "%Y-%m-%d %H:%M:%S.5")
    frame["visit"] = [each.strftime(spellings[row % 4]) for row, each in enumerate(visit)]
    frame["price"] = 4 * frame["x"] + 3e4 * (frame["town"] == "Bern") + 500 * (visit.year - 1990)
    frame["size"] = pd.qcut(frame["price"], 3, labels=["small", "medium", "large"]).astype(str)
    for name in ("x", "town", "visit"):
        frame.loc[rng.random(rows) < 0.1, name] = None
    return frame


@pytest.fixture(scope="module")
def new(tmp_path_factory: pytest.TempPathFactory) -> Iterator[pd.DataFrame]:
    """New rows, also in new.csv of the working folder."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("export"))
        table(300, 1).to_csv("houses.csv", index=False)
        rows = table(60, 2)[FEATURES[::-1]]
        rows.loc[:2, "town"] = ["BERN", "new york", "Basel"]
        rows.loc[:3, "visit"] = ["2000-02-29", "1900-03-01", "2100-02-28", "1969-12-31T23:59"]
        rows.to_csv("new.csv", index=False)
        yield rows


def trained(name: str, data: str, more: str = "") -> Path:
    Path("course.toml").write_text(
        f'course = {{name = "fedavg", rounds = 3}}\ntopology.n = 3\ndata = {{{data}}}\n{more}'
    )
    assert main(["simulate", "course.toml", "--run", name]) == 0
    return Path("runs", name)


def predicted(run: Path) -> pd.DataFrame:
    assert main(["predict", str(run), "new.csv", "--id", "x", "--to", "found.csv"]) == 0
    return pd.read_csv("found.csv")


def by_onnx(run: Path, rows: pd.DataFrame) -> list[Any]:
    session = onnxruntime.InferenceSession(run / "export" / "model.onnx")
    assert [each.name for each in session.get_inputs()] == FEATURES
    numbers = {name: rows[name].to_numpy(np.float32) for name in FEATURES[:2]}
    return session.run(None, numbers | {name: rows[name].fillna("").to_numpy(object) for name in FEATURES[2:]})


def as_matrix(run: Path, rows: pd.DataFrame) -> torch.Tensor:
    """Encodes rows as the manual says."""
    cells = []
    for column in json.loads((run / "export" / "columns.json").read_bytes())["columns"]:
        values = rows[column["name"]]
        if column["kind"] == "category":
            values = values.str.lower().map({each.lower(): at for at, each in enumerate(column["categories"])})
        elif column["kind"] == "date":
            values = (pd.to_datetime(values, format="ISO8601", utc=True) - pd.Timestamp(0, tz="UTC")) / pd.Timedelta(
                "1D"
            )
        cells.append(torch.tensor(values.to_numpy(np.float32)))
    return torch.stack(cells, 1)


def by_program(run: Path, x: torch.Tensor) -> np.ndarray:
    return torch.export.load(run / "export" / "model.pt2").module()(x).detach().numpy()


@pytest.fixture(scope="module")
def classifier(new: pd.DataFrame) -> Path:
    run = trained("size", 'source = "houses.csv", label = "size", drop = ["price"], missing = "fill"')
    assert main(["export", str(run)]) == 0
    return run


def test_classes_are_those_of_predict(classifier: Path, new: pd.DataFrame) -> None:
    found = predicted(classifier)
    expected = found.filter(like="probability").to_numpy()
    assert expected.std(0).min() > 0.01
    classes, chances = by_onnx(classifier, new)
    assert classes.tolist() == found["predicted"].tolist()
    np.testing.assert_allclose(chances, expected, rtol=0, atol=1e-5)
    np.testing.assert_allclose(by_program(classifier, as_matrix(classifier, new)), expected, rtol=0, atol=1e-5)
    np.testing.assert_allclose(by_onnx(classifier, new[:1])[1], expected[:1], rtol=0, atol=1e-5)
    np.testing.assert_allclose(by_program(classifier, as_matrix(classifier, new[:1])), expected[:1], rtol=0, atol=1e-5)


def test_a_date_in_another_spelling_gets_no_prediction(classifier: Path, new: pd.DataFrame) -> None:
    classes, chances = by_onnx(classifier, new[:3].assign(visit=["31.12.2020", "2023-02-29", "2020-12-31"]))
    assert np.isnan(chances).all(1).tolist() == (classes == "").tolist() == [True, True, False]


def test_the_files_tell_nothing_about_this_host(classifier: Path) -> None:
    with zipfile.ZipFile(classifier / "export" / "model.pt2") as archive:
        contents = [(classifier / "export" / "model.onnx").read_bytes(), *map(archive.read, archive.namelist())]
    folders = [str(Path(each.__file__).parent).encode() for each in (p2pfl, torch)]
    assert not [folder for folder in folders for content in contents if folder in content]


def test_the_module_of_a_run_takes_data_frames(classifier: Path, new: pd.DataFrame) -> None:
    expected, module = predicted(classifier).filter(like="probability").to_numpy(), p2pfl.load_run(classifier)
    typed = new.assign(visit=pd.to_datetime(new["visit"], format="ISO8601", utc=True), **{ODD: new[ODD] == "True"})
    for frame in (new, typed, pl.from_pandas(new)):
        np.testing.assert_allclose(module(frame).softmax(1).detach(), expected, rtol=0, atol=1e-5)
    with pytest.raises(ConfigError, match="'town'"):
        module(new.drop(columns="town"))


def test_numbers_are_those_of_predict(new: pd.DataFrame) -> None:
    data = 'source = "houses.csv", label = "price", drop = ["size"], task = "regression", missing = "drop"'
    run = trained("price", data)
    assert main(["export", str(run)]) == 0
    rows, expected = new["town"].notna(), predicted(run)[["predicted"]].to_numpy()
    assert np.nanmin(expected) > 1e4 and np.isnan(expected[rows]).any()
    np.testing.assert_allclose(by_onnx(run, new[rows])[0], expected[rows], rtol=1e-5)
    np.testing.assert_allclose(by_program(run, as_matrix(run, new[rows])), expected[rows], rtol=1e-5)
    module = p2pfl.load_run(run)
    np.testing.assert_allclose(module(new.dropna()).detach(), expected[new.notna().all(axis=1)], rtol=1e-5)
    with pytest.raises(ConfigError, match="is empty"):
        module(new)


@pytest.mark.usefixtures("new")
def test_without_the_extra_only_the_program_is_written(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run = trained("images", 'source = "digits", standardise = true, subsample = 0.1')
    monkeypatch.setattr(export, "find_spec", lambda name: None)
    assert main(["export", str(run), "--format", "onnx"]) == 2
    assert main(["export", str(run)]) == 0
    assert main(["export", "nowhere"]) == 2  # has its own error, and no advice on packages
    assert capsys.readouterr().err.count("pip install 'onnx") == 2
    assert {file.name for file in (run / "export").iterdir()} == {"model.pt2", "columns.json"}
    x = torch.rand(4, 1, 8, 8, generator=torch.Generator().manual_seed(0))
    np.testing.assert_allclose(by_program(run, x), p2pfl.load_run(run)(x).softmax(1).detach(), rtol=0, atol=1e-5)
    trained("images", 'source = "digits", subsample = 0.1')
    assert not list(run.glob("export/*"))  # they were of the model before


@pytest.mark.usefixtures("new")
def test_a_model_that_branches_on_its_inputs_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    Path("moody.py").write_text(
        "import torch\n"
        "class Net(torch.nn.Linear):\n"
        "    def __init__(self): super().__init__(64, 10)\n"
        "    def forward(self, x): return super().forward(x.flatten(1) if x.sum() > 0 else -x.flatten(1))\n"
    )
    run = trained("moody", 'source = "digits", subsample = 0.1', 'model.name = "./moody.py:Net"')
    capsys.readouterr()
    assert main(["export", str(run)]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert "model.name" in line and not (run / "export").exists()


@pytest.mark.usefixtures("new")
@pytest.mark.preloaded
def test_a_convolutional_model_runs_without_p2pfl() -> None:
    run = trained("cnn", 'source = "digits", subsample = 0.1', 'model.name = "cnn"')
    assert main(["export", str(run), "--to", "out"]) == 0
    program = (
        "import sys; sys.modules['p2pfl'] = None; import onnxruntime, torch; x = torch.full((1, 1, 8, 8), 0.5)\n"
        "a = torch.export.load('out/model.pt2').module()(x)\n"
        "b = onnxruntime.InferenceSession('out/model.onnx').run(None, {'x': x.numpy()})[1]\n"
        "print([a[0].tolist(), b[0].tolist()])"
    )
    found = json.loads(subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout)
    expected = p2pfl.load_run(run)(torch.full((1, 1, 8, 8), 0.5)).softmax(1).detach()
    np.testing.assert_allclose(found, expected.expand(2, -1), rtol=0, atol=1e-5)


@pytest.mark.usefixtures("new")
def test_ratings_are_exported_for_any_number_of_rows() -> None:
    Path("r.csv").write_text("user,item,rating\n" + "".join(f"{at % 5},{at % 7},{at % 3}\n" for at in range(35)))
    run, x = (
        trained("ratings", 'source = "r.csv"', 'model.name = "matrix-factorization"'),
        torch.tensor([[4, 6], [0, 2]]),
    )
    assert main(["export", str(run), "--format", "torch"]) == 0
    np.testing.assert_allclose(by_program(run, x)[:, 0], p2pfl.load_run(run)(x).detach(), rtol=1e-5)
