"""A new setting is one field of a settings class. All else follows from it."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from dataclasses import dataclass, field, make_dataclass
from pathlib import Path
from typing import Any

import pytest

import p2pfl
from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.config import Config, course_hash, every_setting, from_mapping, to_mapping
from p2pfl.app.course.identity import portable, stored_differences
from p2pfl.app.course.newer_settings import _released_fields
from p2pfl.rounds.gossip.settings import GossipSettings
from p2pfl.rounds.server.settings import FedAvgSettings
from tests.preloaded import forking

FIELD = '    novel: Literal["old", "new"] = field(default="old", kw_only=True)\n    """A way that no release has."""\n'
CLASSES = {"train": ("learn/specs.py", "TrainSpec"), "course": ("rounds/server/settings.py", "FedAvgSettings")}
PROGRAM = """
import contextlib, io, json, sys, tomllib
from p2pfl.app.course.config import course_text
from p2pfl.app.course.options import CourseOptions, parse_options
from p2pfl.app.course.permission import reaches
from p2pfl.app.course.shape import CourseShape
from p2pfl.app.host.course_text import draft_of, read_course
from p2pfl.app.host.joining.offers import checked_tables

def facts(*options):
    config = parse_options(CourseOptions, ["course.toml", *options], "p2pfl").config
    draft = draft_of(config, "hub", "run")
    received, read = checked_tables(draft), read_course(draft, ())
    return {
        "hash": draft.hash,
        "sent": received,
        "read": {"train": read.train.novel, "course": read.course.novel},
        "shape": CourseShape(received).trains.different[0].novel,
        "file": tomllib.loads(course_text(read)),
        "needs_permission": [each.field for each in reaches(read)],
    }

found = {"usual": facts(), **{table: facts(f"--{table}.novel", "new") for table in ("train", "course")}}
for table in ("train", "course"):
    with contextlib.redirect_stdout(io.StringIO()) as page, contextlib.suppress(SystemExit):
        facts("--help", table)
    found[table]["help"] = " ".join(page.getvalue().split())
print(json.dumps(found))
"""


@pytest.fixture(scope="module")
def next_release(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """The facts that a copy of p2pfl reports, in which two classes have one more field."""
    home = tmp_path_factory.mktemp("next")
    shutil.copytree(Path(p2pfl.__file__).parent, home / "p2pfl")
    for file, name in CLASSES.values():
        path = home / "p2pfl" / file
        before, head, body = path.read_text("utf-8").partition(f"class {name}")
        docstring, end, rest = body.partition('"""\n\n')
        assert rest, f"{file} has no class {name} with a docstring"
        path.write_text(before + head + docstring + end + FIELD + rest, "utf-8")
    (home / "course.toml").write_text('[course]\nname = "fedavg"\n')
    with forking():
        done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=home, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.costly
@pytest.mark.slow
def test_at_its_default_a_new_field_changes_neither_the_hash_nor_what_is_sent(next_release):
    usual, today = next_release["usual"], from_mapping({"course": {"name": "fedavg"}})
    assert usual["hash"] == course_hash(today) == course_hash(from_mapping(usual["sent"]))
    assert usual["read"] == {"train": "old", "course": "old"}
    assert usual["shape"] == "old"


@pytest.mark.slow
@pytest.mark.parametrize("table", CLASSES)
def test_a_new_field_is_an_option_with_help_that_is_hashed_and_reaches_a_host(table, next_release):
    changed = next_release[table]
    assert f"--{table}.novel" in changed["help"] and "A way that no release has" in changed["help"]
    assert changed["hash"] != next_release["usual"]["hash"]
    assert changed["sent"][table]["novel"] == changed["read"][table] == changed["file"][table]["novel"] == "new"
    assert changed["shape"] == changed["read"]["train"]
    assert not changed["needs_permission"]


def ours(name: str, base: type, *added: Any) -> type:
    """A settings class as a later p2pfl could have it."""
    made = make_dataclass(name, added, bases=(base,), frozen=True, kw_only=True)
    made.__module__ = "p2pfl.later"
    return made


Later = ours("Later", FedAvgSettings, ("mu", float, 0.5), ("limits", dict, field(default_factory=lambda: {"a": 1})))


@dataclass(frozen=True)
class Inheriting(Later):
    name: str = "./mine.py:MINE"
    own: int = 1


@dataclass(frozen=True)
class Redefining(Inheriting):
    mu: float = 0.5


def sent(settings: Any) -> dict[str, Any]:
    return portable(to_mapping(Config(settings)))["course"]


def test_a_new_field_may_have_the_name_of_another_algorithms_field():
    assert course_hash(Config(Later())) == course_hash(Config(FedAvgSettings()))
    assert every_setting(Config(Later()))["course"]["mu"] == 0.5


def test_a_changed_table_is_sent_whole():
    assert sent(Later(limits={"a": 1, "b": 2}))["limits"] == {"a": 1, "b": 2}


def test_a_field_that_a_user_declares_is_always_sent():
    assert [sent(each).get("mu") for each in (Inheriting(), Inheriting(mu=1.0), Redefining())] == [None, 1.0, 0.5]
    assert sent(Inheriting())["own"] == 1


def test_a_new_algorithm_is_sent_with_its_name():
    assert sent(ours("Rumour", GossipSettings, ("name", str, "rumour"))())["name"] == "rumour"


def test_a_new_setting_that_keeps_a_run_from_resuming_is_named():
    usual, changed = (json.loads(json.dumps(to_mapping(Config(each)))) for each in (Later(), Later(mu=1.0)))
    assert stored_differences(changed, usual) == "course.mu=1.0"
    assert stored_differences(usual, changed) == "course.mu at its default"
    assert stored_differences(usual, usual) == stored_differences({}, usual) == ""


def test_every_released_class_is_still_found_under_its_name():
    """The fields of a renamed one would count as new, and drop out of the hashes."""
    assert all(algorithm.settings for algorithm in ALGORITHMS.values())  # imports them
    modules = [module for name, module in list(sys.modules.items()) if name.startswith("p2pfl.")]
    classes = {name: each for module in modules for name, each in vars(module).items() if name in _released_fields()}
    for name, released in _released_fields().items():
        assert set(released) <= classes[name].__dataclass_fields__.keys(), name
