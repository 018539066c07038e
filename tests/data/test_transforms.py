"""`data.transform` does what scikit-learn's transformers do, at each party, and to new rows too."""

import csv
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfl.cli.main import main
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import load_config
from p2pfl.course.trained_models.joint_model import joint_examples, open_parts
from p2pfl.errors import ConfigError

pytest.importorskip("sklearn", reason="pip install scikit-learn")
COURSE = """
course = {name = "vertical-logistic", rounds = 2, key_bits = 256, insecure_keys = true, rows_per_column = 0}
topology = {n = 2}
partition = {scheme = "columns", columns = {1 = ["income", "part 3", "part 4"]}}
[data]
source = "table.csv"
missing = "fill"
"""
EACH = '{income = "log", age = "min-max", height = "bins", "part *" = "row-norm"}'
NAMES = ["age", "height", "part 1", "part 2", "income", "part 3", "part 4"]


@pytest.fixture(autouse=True)
def x(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.chdir(tmp_path)
    values = np.random.default_rng(0).uniform(1, 90, (150, len(NAMES))).round(3)
    rows = [[*row, "ab"[at % 2], int(row[4] > 40)] for at, row in enumerate(values.tolist())]
    rows[0][4] = ""
    values[0, 4] = values[1:, 4].mean()
    with Path("table.csv").open("w", newline="") as file:
        csv.writer(file).writerows([[*NAMES, "town", "label"], *rows])
    return values


def prepared(transform: str, more: str = "", course: str = COURSE) -> Setup:
    Path("course.toml").write_text(f"{course}transform = {transform}\n{more}")
    return prepare(load_config(Path("course.toml")))


@pytest.mark.slow
def test_each_party_changes_its_own_columns(x: Any) -> None:
    from sklearn.preprocessing import MinMaxScaler, normalize

    setup = prepared(EACH)
    first, second = (setup.shards[seat].dataset.x.numpy() for seat in (0, 1))
    train = setup.dataset.train_indices.numpy()
    np.testing.assert_allclose(first[:, :1], MinMaxScaler().fit(x[train, :1]).transform(x[:, :1]), atol=1e-6)
    assert np.bincount(first[train, 1].astype(int)).tolist() == [12] * 10
    assert (np.diff(first[x[:, 1].argsort(), 1]) >= 0).all()
    np.testing.assert_allclose(first[:, 2:4], normalize(x[:, 2:4]), atol=1e-6)
    np.testing.assert_allclose(second[:, 1:], normalize(x[:, 5:]), atol=1e-6)
    np.testing.assert_allclose(second[1:, 0], np.log1p(x[1:, 4]), atol=1e-6)
    assert set(first[:, 4:].ravel()) == {0, 1}


@pytest.mark.smoke
@pytest.mark.parametrize("more", ["", "standardise = true"])
def test_new_rows_are_changed_like_those_of_the_training(more: str) -> None:
    setup = prepared(EACH, more)
    assert main(["simulate", "course.toml", "--run", "mine"]) == 0
    new, _ = joint_examples("table.csv", open_parts(Path("runs/mine")))
    for seat in (0, 1):
        np.testing.assert_allclose(new[seat], setup.shards[seat].dataset.x, atol=1e-5)
    assert bool(new[1].mean().abs() < 0.2) == bool(more)


@pytest.mark.parametrize(
    "transform", ['{age = "square"}', '{agee = "log"}', '{town = "log"}', '{age = "log", "a*" = "bins"}']
)
def test_mistakes_are_named(transform: str) -> None:
    with pytest.raises(ConfigError, match=r"data\.transform"):
        prepared(transform)


def test_courses_on_whole_rows_refuse_it() -> None:
    with pytest.raises(ConfigError, match=r"data\.transform"):
        prepared(EACH, course='course = {name = "fedavg"}\n[data]\nsource = "table.csv"\n')
