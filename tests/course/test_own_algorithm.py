"""An algorithm in a user's file is an algorithm like any other: settings, files, run folders, commands."""

import tomllib
from pathlib import Path
from typing import Any

import pytest

from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import course_hash, course_text, from_mapping, load_config, to_mapping
from p2pfl.course.permission import reaches
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.errors import ConfigError

FILE = """from __future__ import annotations
from dataclasses import dataclass
from typing import Literal
from p2pfl.algorithms import *

@dataclass(frozen=True)
class Settings(FedAvgSettings):
    pull: float = 0.5
    '''Pulls.'''
    kind: Literal["soft", "hard"] = "soft"
    label: str = "mine"
    labels: tuple[str, ...] = ("one", "two")

def strategy(learner, settings):
    return Strategy(learner.parts, learner.parts, Averaging, Training)

MINE = server_algorithm("mine", Settings, strategy)

class Undecorated(FedAvgSettings):
    pull: float = 0.5

@dataclass(frozen=True)
class Lonely:
    pull: float = 0.5

@dataclass(frozen=True)
class Nameless(MixingSettings):
    pull: float = 0.5

@dataclass(frozen=True)
class Odd(FedAvgSettings):
    pull: Learner = None

LOST, LONELY, ODD = (server_algorithm("mine", kind, strategy) for kind in (Undecorated, Lonely, Odd))
NAMELESS = gossip_algorithm("mine", Nameless, lambda place: Adapt(place.learner.parts))
LATE = server_algorithm("late", Settings, lambda learner, settings: learner.modle)
"""


@pytest.fixture
def name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(FILE)
    return "./mine.py:MINE"


def test_its_settings_are_the_table(name: str, tmp_path: Path) -> None:
    config = from_mapping({"course": {"name": name, "pull": 0.25, "rounds": 2}})
    assert (config.course.pull, config.course.kind) == (0.25, "soft")
    (tmp_path / "course.toml").write_text(course_text(config))
    assert tomllib.loads(course_text(config)) == {"course": {"name": name, "pull": 0.25, "rounds": 2}}
    assert load_config("course.toml") == config
    with pytest.raises(ConfigError, match=r"^course.pul is not known; did you mean pull\?$"):
        from_mapping({"course": {"name": name, "pul": 1}})
    with pytest.raises(ConfigError, match=r"^course.kind is 'firm'"):
        from_mapping({"course": {"name": name, "kind": "firm"}})
    assert from_mapping({"course": {"name": name, "coordinator": "elect"}}).shape.settings.is_elected


def test_defaults_are_part_of_the_course_that_hosts_agree_on(name: str) -> None:
    """Although the class has no slots."""
    usual, said = (from_mapping({"course": {"name": name, **more}}) for more in ({}, {"pull": 0.5}))
    assert to_mapping(usual)["course"]["pull"] == 0.5
    assert course_hash(usual) == course_hash(said)
    assert course_hash(usual) != course_hash(from_mapping({"course": {"name": name, "pull": 0.25}}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        ("MYNE", "there is no 'MYNE'; the file has MINE, "),
        ("Settings", "'Settings' is no Algorithm; the file has MINE, "),
        ("LOST", r"Undecorated has pull without effect; write @dataclass\(frozen=True\) above it"),
        ("LONELY", "Lonely has no field 'rounds'; derive it from FedAvgSettings or MixingSettings"),
        ("NAMELESS", "Nameless has no field 'name'; add one: name: str = 'mine'"),
        ("ODD", "Odd cannot be a table of a course file: .*; use plain types with defaults"),
    ],
)
def test_mistakes_in_the_file(name: str, wrong: str, words: str) -> None:
    with pytest.raises(ConfigError, match=f"^course.name './mine.py:{wrong}': .*{words}"):
        from_mapping({"course": {"name": f"./mine.py:{wrong}"}})


def test_a_mistake_in_its_strategy_is_found_before_the_run(name: str) -> None:
    line = FILE[: FILE.index("LATE")].count("\n") + 1
    words = rf"^course.name './mine.py:LATE' failed: AttributeError at .*mine.py, line {line}: "
    with pytest.raises(ConfigError, match=words):
        prepare(from_mapping({"course": {"name": "./mine.py:LATE"}}))


def test_the_catalogue_does_not_list_it(name: str) -> None:
    assert name in ALGORITHMS
    assert name not in list(ALGORITHMS)
    assert ALGORITHMS[name] is ALGORITHMS[name], "its file runs once"


def test_only_texts_that_come_from_elsewhere_need_permission(name: str) -> None:
    def asked(**settings: Any) -> list[str]:
        return [reach.field for reach in reaches(from_mapping({"course": {"name": name, **settings}}))]

    assert asked(kind="hard", labels=["two"]) == ["course.name"]
    assert asked(label="/etc/x", labels=["two", "three"]) == ["course.name", "course.label", "course.labels"]


@pytest.mark.slow
@pytest.mark.usefixtures("preloaded_workers")
def test_commands_take_it(name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with RunFolder(tmp_path / "runs", to_mapping(from_mapping({"course": {"name": name}}))) as folder:
        assert folder.path.name.startswith("mine-")
    small = ["--course.name", name, "--course.rounds", "1", "--topology.n", "3", "--data.subsample", "0.05"]
    with pytest.raises(SystemExit):
        main(["simulate", "digits", "--course.name", name, "--help", "course"])
    assert "--course.pull FLOAT" in capsys.readouterr().out
    assert main(["tune", "digits", *small, "--over", "course.pull=0.1,0.2", "--run", "tuned"]) == 0
    assert load_config(tmp_path / "runs" / "tuned" / "best.toml").course.name == name
    assert main(["simulate", "digits", *small, "--run", "x", "--checkpoint-every", "1"]) == 0
    assert main(["report", "runs/x"]) == 0
    assert main(["check", "runs/x"]) == 0
