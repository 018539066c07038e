"""`p2pfl init` writes a course file that runs as it is."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pfl.app.commands.main import main
from p2pfl.app.course.config import load_config

PEOPLE = "Age;Outcome;Weight\n" + "".join(f"{20 + n};{'ill' if n % 3 else 'well'};{60 + n % 7},5\n" for n in range(40))
HOUSES = "rooms,price\n" + "".join(f"{1 + n % 5},{100_000 + 1_037 * n}\n" for n in range(60))


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_course_for_a_table_runs(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "people.csv").write_text(PEOPLE)
    assert main(["init", "--data", "people.csv"]) == 0
    said = capsys.readouterr().out
    assert "p2pfl simulate course.toml" in said and "p2pfl join INVITATION --data people.csv" in said
    config = load_config("course.toml")
    assert (config.data.label, config.data.task, config.partition.scheme) == ("Outcome", "classification", "own")
    assert main(["simulate", "course.toml", "--course.rounds", "1"]) == 0


def test_numbers_are_predicted_by_a_regression(here: Path) -> None:
    (here / "houses.csv").write_text(HOUSES)
    assert main(["init", "of houses", "--data", "houses.csv"]) == 0
    config = load_config("of houses/course.toml")
    assert (config.data.label, config.data.task, config.data.source) == ("price", "regression", "../houses.csv")


def test_without_data_the_course_is_about_digits(here: Path) -> None:
    assert main(["init", "--algorithm", "dpsgd", "--nodes", "5"]) == 0
    config = load_config("course.toml")
    assert (config.course.name, config.topology.n, config.data.source) == ("dpsgd", 5, "digits")


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["--data", "none.csv"], "--data is none.csv, which does not exist"),
        (["--algorithm", "fedagv"], "did you mean fedavg?"),
        (["--label", "x"], "--label is for a table of yours"),
        (["new", "--algorithm", "./mine.py:MINE"], "a file beside the course; run p2pfl init in its folder"),
        (["old"], "old/course.toml exists already"),
    ],
)
def test_a_mistake_writes_nothing(
    arguments: list[str], sentence: str, here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (here / "old").mkdir()
    (here / "old" / "course.toml").write_text("mine")
    assert main(["init", *arguments]) == 2
    assert sentence in capsys.readouterr().err
    assert not (here / "course.toml").exists()
    assert (here / "old" / "course.toml").read_text() == "mine"


def test_a_course_for_a_function_that_loads_data(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "load.py").write_text("import numpy as np\ndef rows(): return np.eye(40), np.arange(40) % 2\n")
    assert main(["init", "course", "--data", "./load.py:rows"]) == 0
    assert "p2pfl join INVITATION --data load.py:rows" in capsys.readouterr().out
    assert load_config("course/course.toml").data.source == "../load.py:rows"
    assert main(["init", "other", "--data", "load.py:columns"]) == 2
    assert "has no class or function 'columns'" in capsys.readouterr().err
