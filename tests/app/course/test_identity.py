"""New settings do not make a different course."""

import json
from dataclasses import dataclass
from pathlib import Path

import pytest

from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.config import Config, course_hash, from_mapping, to_mapping
from p2pfl.app.course.identity import ADDED, agreed_hash, portable
from p2pfl.rounds.gossip.settings import GossipSettings, MixingSettings
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.tables.vertical.settings import VerticalSettings

RELEASES = Path(__file__).parents[2] / "releases"
HASHES = json.loads((RELEASES / "a00d6f5/hashes.json").read_text("utf-8"))


@pytest.mark.slow
def test_every_course_has_the_hash_that_it_had_in_the_last_release():
    now = {name: course_hash(Config(ALGORITHMS[name].settings())) for name in HASHES}
    assert now == HASHES, "a default has changed, or a settings class has another name than in newer_settings.py"


def test_a_new_setting_is_sent_and_hashed_only_if_it_is_used():
    plain, half = (from_mapping({"course": {"name": "fedavg"}, "model": each}) for each in ({}, {"wire": "bfloat16"}))
    assert "wire" not in portable(to_mapping(plain))["model"]
    assert course_hash(plain) != course_hash(half)
    assert [from_mapping(portable(to_mapping(each))) for each in (plain, half)] == [plain, half]


def test_an_algorithm_of_a_user_keeps_settings_with_the_same_names():
    course = {"course": {"name": "./mine.py:Mine", "gain": 1.0}}
    assert portable(course) == course


@pytest.mark.parametrize("table", ["network", "devices", "availability"])
def test_tables_outside_the_hash_send_no_new_setting(table):
    released = json.loads((RELEASES / "40a9dca/defaults.json").read_text("utf-8"))["tables"][table]
    sent = portable(to_mapping(Config(FedAvgSettings())))[table]
    assert sent.keys() <= released.keys(), "older hosts cannot read the course"


@pytest.mark.slow
@pytest.mark.parametrize("base", [FedAvgSettings, MixingSettings, GossipSettings, VerticalSettings])
def test_one_entry_covers_exactly_the_algorithms_that_inherit_the_field(base, monkeypatch):
    monkeypatch.setitem(ADDED, base.__name__, {"novel": 3})
    for name, algorithm in ALGORITHMS.items():
        unused, used = ({"course": {"name": name, "novel": value}} for value in (3, 4))
        assert ("novel" not in portable(unused)["course"]) == issubclass(algorithm.settings, base), name
        assert portable(used) == used


@pytest.mark.parametrize(("old", "value"), [(("a",), ("a",)), (("a",), ["a"]), ({"x": 1}, {"x": 1})])
def test_a_new_list_or_table_keeps_the_hash(old, value, monkeypatch):
    monkeypatch.setitem(ADDED, "FedAvgSettings", {**ADDED.get("FedAvgSettings", {}), "novel": old})
    tables = to_mapping(Config(FedAvgSettings()))
    assert agreed_hash({**tables, "course": {**tables["course"], "novel": value}}) == HASHES["fedavg"]


@dataclass(frozen=True)
class Inheriting(FedAvgSettings):
    name: str = "./mine.py:MINE"


@dataclass(frozen=True)
class Redefining(Inheriting):
    patience: int = 0


def test_an_entry_covers_an_algorithm_of_a_user_only_if_it_inherits_the_field(monkeypatch):
    monkeypatch.setitem(ADDED, "FedAvgSettings", {"patience": 0})
    courses = (Inheriting(), Inheriting(patience=2), Redefining())
    assert [portable(to_mapping(Config(each)))["course"].get("patience") for each in courses] == [None, 2, 0]
