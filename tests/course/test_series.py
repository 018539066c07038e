"""Courses on a series in time: `init` finds it, and networks and trees are measured on its latest period."""

import asyncio
import json
import tomllib
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import polars as pl
import pytest
import torch

from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.tables.models.tree_model import TreeEnsemble
from tests.course.hosting.kit import Sites, course, played
from tests.course.test_persons import joined
from tests.data.test_held_out import FIRST, series

pytestmark = pytest.mark.slow
DATA = {"source": "rows.csv", "task": "regression", "timeline": "day"}


@pytest.fixture(autouse=True)
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    series().write_csv("rows.csv")


def initialised(frame: pl.DataFrame, *options: str) -> dict[str, Any]:
    frame.write_csv("rows.csv")
    assert main(["init", "--data", "rows.csv", "--label", "label", *options]) == 0
    return tomllib.loads(Path("course.toml").read_text())["data"]


@pytest.mark.parametrize(
    ("names", "options", "expected"),
    [
        ({}, [], {"timeline": "day", "calendar": ["day"]}),
        ({}, ["--epsilon", "3"], {"timeline": "day", "calendar": ["day"], "test_from": "2021-06-01"}),
        ({"who": "patient_id"}, [], {"calendar": ["day"]}),
        ({"day": "date_of_birth"}, [], {}),
        ({}, ["--algorithm", "glm"], {}),
    ],
)
def test_init_finds_a_series(names: dict[str, str], options: list[str], expected: dict[str, Any]) -> None:
    data = initialised(series().rename(names), *options)
    assert {name: data[name] for name in ("timeline", "calendar", "test_from") if name in data} == expected


@pytest.mark.parametrize("algorithm", ["fedavg", "boost", "boost --epsilon 50"])
def test_new_rows_need_only_their_date(algorithm: str) -> None:
    initialised(series().select("day", "label"), "--algorithm", *algorithm.split())
    assert main(["simulate", "course.toml", "--run", "r", "--course.rounds", "30", "--compare-alone", "never"]) == 0
    days = [FIRST + timedelta(each) for each in range(140, 147)]
    pl.DataFrame({"day": days}).write_csv("new.csv")
    assert main(["predict", "runs/r", "new.csv", "--to", "out.csv"]) == 0
    assert [each < 7.5 for each in pl.read_csv("out.csv")[:, -1]] == [day.weekday() > 4 for day in days]


@pytest.mark.parametrize(
    ("tables", "first"),
    [
        ({}, 180),
        ({"course": {"name": "forest"}, "data": {"test_from": "2021-06-01", "drop": ["day"]}}, 151),
        (
            {
                "data": {"test_from": "2021-06-01", "ranges": {"who": [0, 22], "label": [0, 12]}},
                "privacy": {"mode": "ddp", "unit": "example", "epsilon": 8.0},
            },
            151,
        ),
    ],
)
def test_trees_do_not_learn_from_the_latest_period(tables: dict[str, Any], first: int) -> None:
    usual = {"course": {"name": "boost", "rounds": 3}, "data": DATA, "topology": {"n": 4}}
    config = from_mapping({name: usual.get(name, {}) | tables.get(name, {}) for name in usual | tables})
    models = []
    for late in (0, 1):  # the labels of the held-out rows are dealt anew
        label = pl.when(pl.col("number") >= first).then(pl.col("label").shuffle(late).over(pl.col("number") >= first))
        series().with_columns(label.otherwise("label").alias("label")).write_csv("rows.csv")
        setup = prepare(config)
        models.append(msgspec.json.decode(simulate(setup).result, type=TreeEnsemble))
    for table in setup.tables.values():
        assert np.array_equal(models[-1].held_out(table), table.numbers("number") >= first)
    assert models[0].rounds == models[1].rounds or not config.privacy.plain


@pytest.mark.smoke
@pytest.mark.parametrize("data", [{}, {"person": "who", "test_from": "2021-06-01"}])
def test_noise_needs_a_side_that_follows_from_a_persons_own_rows(data: dict[str, str]) -> None:
    privacy = {"mode": "ldp", "unit": "example", "epsilon": 3.0}
    with pytest.raises(ConfigError, match=r"data\.test_from"):
        from_mapping({"course": {"name": "fedavg"}, "data": DATA | data, "privacy": privacy})


async def test_hosts_agree_with_the_simulation(tmp_path: Path) -> None:
    for seat in range(4):
        series(100 + 20 * seat, seat).write_csv(f"{seat}.csv")
    data = {"label": "label", "task": "regression", "timeline": "day", "calendar": ["day"]}
    config = course("{seat}.csv", course={"rounds": 2}, data=data)
    found = await played(Sites(tmp_path / "sites", config), {seat: f"{seat}.csv" for seat in (1, 2, 3)})
    assert torch.equal(found[0], (await asyncio.to_thread(simulate, prepare(config))).params)


@pytest.mark.parametrize("name", ["fedavg", "boost"])
async def test_the_policy_knows_the_date_and_not_its_calendar(tmp_path: Path, name: str) -> None:
    data = {"label": "label", "task": "regression", "calendar": ["day"], "drop": ["day", "number"], "prepare": "alone"}
    config = course("rows.csv", course={"name": name}, data=data)
    await joined(tmp_path / "a", config, "rows.csv", columns=("day", "who", "label"), single_rows=True)
    with pytest.raises(PolicyError, match="'day'"):
        await joined(tmp_path / "b", config, "rows.csv", columns=("who", "label"), single_rows=True)


def test_each_fold_of_a_series_is_predicted_from_the_past() -> None:
    series().with_columns(label=pl.col("number")).write_csv("rows.csv")
    options = ["--topology.n", "4", "--course.rounds", "20", "--course.lr", "0.5", "--data.timeline", "day"]
    Path("course.toml").write_text('data = { source = "rows.csv", task = "regression" }\ncourse.name = "boost"\n')
    assert main(["simulate", "course.toml", *options, "--run", "r", "--folds", "3"]) == 0
    folds = json.loads(Path("runs/r/report.json").read_text())["cross_validation"]["folds"]
    behind = np.sqrt(np.mean(np.arange(1, 51) ** 2))  # trees repeat the last label that they have seen
    assert [each["failure"] or behind < each["value"] < 1.5 * behind for each in folds] == [True] * 3
