"""New settings do not make a different course."""

import json
from pathlib import Path

from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.config import Config, course_hash, from_mapping, to_mapping
from p2pfl.app.course.identity import portable

HASHES = json.loads((Path(__file__).parents[2] / "releases/a00d6f5/hashes.json").read_text("utf-8"))


def test_every_course_has_the_hash_that_it_had_in_the_last_release():
    now = {name: course_hash(Config(ALGORITHMS[name].settings())) for name in HASHES}
    assert now == HASHES, "list a new setting in ADDED, or hosts cannot be upgraded one by one"


def test_a_new_setting_is_sent_and_hashed_only_if_it_is_used():
    plain, half = (from_mapping({"course": {"name": "fedavg"}, "model": each}) for each in ({}, {"wire": "bfloat16"}))
    assert "wire" not in portable(to_mapping(plain))["model"]
    assert course_hash(plain) != course_hash(half)
    assert [from_mapping(portable(to_mapping(each))) for each in (plain, half)] == [plain, half]


def test_an_algorithm_of_a_user_keeps_settings_with_the_same_names():
    course = {"course": {"name": "./mine.py:Mine", "gain": 1.0}}
    assert portable(course) == course
