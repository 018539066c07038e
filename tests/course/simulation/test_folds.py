"""`p2pfl simulate --folds` and `--leave-site-out`."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import polars as pl
import pytest

from p2pfl.cli.main import main
from p2pfl.course.build import Setup
from p2pfl.course.simulation import folds
from p2pfl.course.simulation.run import Outcome, simulate
from p2pfl.terminal.exit_codes import Exit

pytestmark = pytest.mark.slow
PERSONS, VISITS = 60, 4


@pytest.fixture(autouse=True)
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Persons 0 to 4 also have a visit at the next site. `mark` tells the person of a row."""
    monkeypatch.chdir(tmp_path)
    rng, who = np.random.default_rng(0), np.arange(PERSONS).repeat(VISITS)
    dose, sites = rng.normal(size=len(who)), (who + (np.arange(len(who)) % VISITS == 0) * (who < 5)) % 3
    label = 2 * dose + rng.normal(size=len(who))
    frame = pl.DataFrame({"who": who, "mark": who / 64, "dose": dose, "label": label, "site": sites})
    frame.write_csv("all.csv")
    for site in range(3):
        frame.filter(site=site).drop("site").write_csv(f"{site + 1}.csv")


def run(name: str, *options: str, source: str = "{seat}.csv") -> int:
    dealing = 'partition.scheme = "own"' if "{" in source else 'partition.scheme = "natural"\ndata.group = "site"'
    data = f'data.source = "{source}"\ndata.person = "who"\ndata.task = "regression"\ndata.standardise = false'
    rounds = "" if name in ("glm", "cox") else "course.rounds = 2"
    Path("course.toml").write_text(f'course.name = "{name}"\n{rounds}\ntopology.n = 4\n{data}\n{dealing}\n')
    return main(["simulate", "course.toml", "--run", "r", "--compare-alone", "never", *options])


def report() -> dict[str, Any]:
    return json.loads(Path("runs/r/report.json").read_text())


def trained_persons(monkeypatch: pytest.MonkeyPatch) -> list[set[int]]:
    """Gets the persons that each fold trains on."""
    found = []

    def watched(setup: Setup, *more: Any) -> Outcome:
        marks = [table.numbers("mark") for table in setup.tables.values()]
        marks += [shard.dataset.x[shard.indices, 0].numpy() for shard in setup.shards.values()]
        found.append({round(64 * each) for each in np.concatenate(marks)})
        return simulate(setup, *more)

    monkeypatch.setattr(folds, "simulate", watched)
    return found


@pytest.mark.parametrize("source", ["{seat}.csv", "all.csv"])
@pytest.mark.parametrize("name", ["fedavg", "boost"])
def test_each_person_is_held_out_once(name: str, source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    trained = trained_persons(monkeypatch)
    assert run(name, "--folds", "3", source=source) == 0
    assert sorted(each for fold in trained for each in {*range(PERSONS)} - fold) == [*range(PERSONS)]
    assert [each["rows"] for each in report()["cross_validation"]["folds"]] == [PERSONS * VISITS // 3] * 3


@pytest.mark.parametrize("name", ["fedavg", "forest"])
def test_no_person_of_the_left_out_site_is_trained_on(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    trained = trained_persons(monkeypatch)
    assert run(name, "--leave-site-out") == 0
    assert trained == [{*range(PERSONS)} - {*pl.read_csv(f"{seat}.csv")["who"]} for seat in (1, 2, 3)]


def test_the_sites_have_the_errors_of_least_squares(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("glm", "--leave-site-out", source="all.csv") == 0
    frame, errors = pl.read_csv("all.csv").with_columns(one=1.0), []
    for site in range(3):
        held = frame.filter(site=site)
        rest = frame.filter(~pl.col("who").is_in(held["who"].to_list()))
        weights = np.linalg.lstsq(rest["one", "mark", "dose"].to_numpy(), rest["label"].to_numpy(), rcond=None)[0]
        errors.append(
            np.sqrt(np.mean((held["one", "mark", "dose"].to_numpy() @ weights - held["label"].to_numpy()) ** 2))
        )
    found = report()["cross_validation"]
    assert {each["name"]: each["value"] for each in found["folds"]} == pytest.approx(
        {f"site {site}": error for site, error in enumerate(errors)}, rel=1e-6
    )
    half = 4.302653 * np.std(errors, ddof=1) * np.sqrt(1 / 3 + 1 / 2)  # Student's t with 2 degrees of freedom
    assert found["interval"] == pytest.approx([np.mean(errors) - half, np.mean(errors) + half], rel=1e-5)
    assert f"cross-validation: {found['lines'][0]}" in capsys.readouterr().out


def test_cox_ranks_the_rows_of_each_fold() -> None:
    for seat in (1, 2, 3):  # the time falls with the dose, up to some noise
        frame = pl.read_csv(f"{seat}.csv")
        frame.with_columns(days=(-pl.col("label")).exp(), label=pl.int_range(len(frame)) % 4 > 0).write_csv(
            f"{seat}.csv"
        )
    assert run("cox", "--folds", "3", "--data.time", "days", "--data.task", "classification") == 0
    found = report()["cross_validation"]
    assert found["by"] == "concordance"
    assert found["mean"] == pytest.approx(0.5 + np.arctan(2) / np.pi, abs=0.04)  # from Kendall's tau of two normals


@pytest.mark.smoke
def test_an_interruption_keeps_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*_: Any) -> Outcome:
        raise KeyboardInterrupt

    monkeypatch.setattr(folds, "simulate", interrupted)
    assert run("fedavg", "--folds", "2") == Exit.INTERRUPTED
    assert "verdict" in report() and "cross_validation" not in report()


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("fedavg", ["--folds", "1"]),
        ("fedavg", ["--folds", "1000"]),
        ("fedavg", ["--folds", "2", "--leave-site-out"]),
        ("kmeans", ["--folds", "2"]),
        ("ditto", ["--leave-site-out"]),
    ],
)
def test_what_cannot_work_is_refused_before_the_run(
    name: str, options: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(name, *options) != 0
    assert options[0] in capsys.readouterr().err and not Path("runs").exists()


@pytest.mark.parametrize("hub", [(), ("--course.server-trains", "--topology.n", "3")])
def test_sites_with_successive_periods_have_all_folds(hub: tuple[str, ...]) -> None:
    rng = np.random.default_rng(0)
    for site in range(3):
        day, dose = 100 * site + np.arange(100), rng.normal(size=100)
        pl.DataFrame({"day": day, "dose": dose, "label": 2 * dose + rng.normal(size=100)}).write_csv(f"{site + 1}.csv")
    files = ("--data.files", "1.csv", "2.csv", "3.csv")
    assert run("boost", *hub, *files, "--data.person", "", "--data.timeline", "day", "--folds", "5") == 0
    assert [fold["failure"] for fold in report()["cross_validation"]["folds"]] == [""] * 5
