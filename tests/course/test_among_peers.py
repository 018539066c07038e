"""`course.coordinator = "peers"` is another spelling of "elect" with `server_trains`, wherever a course is read."""

import dataclasses
from pathlib import Path

import pytest

import p2pfl
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import course_hash, from_mapping, load_config, to_mapping
from p2pfl.course.options import CourseOptions, parse_options
from p2pfl.errors import ConfigError

SHORT = {"name": "fedavg", "coordinator": "peers"}
LONG = {"name": "fedavg", "coordinator": "elect", "server_trains": True}


def test_both_spellings_have_one_hash_and_one_text_and_elect_alone_stays() -> None:
    short, long = (from_mapping({"course": each}) for each in (SHORT, LONG))
    assert (course_hash(short), to_mapping(short)) == (course_hash(long), to_mapping(long))
    alone = from_mapping({"course": {"name": "fedavg", "coordinator": "elect"}})
    assert not alone.course.server_trains and course_hash(alone) != course_hash(short)


def test_a_file_and_an_option_read_it(tmp_path: Path) -> None:
    file = tmp_path / "course.toml"
    file.write_text('[course]\nname = "fedavg"\ncoordinator = "peers"\n')
    typed = parse_options(CourseOptions, ["digits", "--course.coordinator", "peers"], "p2pfl simulate").config
    for config in (load_config(file), typed):
        assert (config.course.coordinator, config.course.server_trains) == ("elect", True)


def test_every_algorithm_that_can_elect_reads_it() -> None:
    for name, algorithm in ALGORITHMS.items():
        if "coordinator" in {each.name for each in dataclasses.fields(algorithm.settings)}:
            settings = algorithm.settings(coordinator="peers")
            assert (settings.coordinator, settings.server_trains) == ("elect", True), name


def test_a_peer_that_does_not_train_contradicts_it() -> None:
    with pytest.raises(ConfigError, match=r"course\.server_trains"):
        from_mapping({"course": SHORT | {"server_trains": False}})
    with pytest.raises(ConfigError, match=r"--course\.no-server-trains"):
        parse_options(CourseOptions, ["digits", "--course.coordinator", "peers", "--course.no-server-trains"], "")


@pytest.mark.slow
def test_a_sweep_with_momentum_gives_the_model_of_the_long_spelling() -> None:
    course = {"course": {"name": "fedavg", "rounds": 2}, "topology": {"n": 3}}
    long = {"course.coordinator": "elect", "course.server_trains": True}
    frames = [
        p2pfl.sweep(course, algorithms=["fedavgm"], seeds=[0], settings=settings).frame()
        for settings in ({"course.coordinator": "peers"}, long)
    ]
    assert list(frames[0]["loss"]) == list(frames[1]["loss"])
