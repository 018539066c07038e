"""Command lines with a course file, and their mistakes in one sentence."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pfl.algorithms.server.fedprox import FedProxSettings
from p2pfl.cli.simulate import SimulateOptions
from p2pfl.course.config import Config, from_mapping
from p2pfl.course.options import parse_options
from p2pfl.errors import ConfigError
from p2pfl.topology.file import loads

DIGITS = str(Path(__file__).parents[2] / "examples" / "digits.toml")


def test_a_course_file_comes_first_and_its_values_are_defaults() -> None:
    options = parse_options(SimulateOptions, [DIGITS, "--train.lr", "0.05", "--model.hidden", "16", "8"], "simulate")
    assert options.config.train.lr == 0.05
    assert options.config.model.hidden == (16, 8)
    assert options.config.seed == 7  # the file's


def test_options_may_stand_before_the_course_file() -> None:
    options = parse_options(SimulateOptions, ["--json", DIGITS, "--train.lr", "0.25"], "p2pfl simulate")
    assert options == parse_options(SimulateOptions, [DIGITS, "--train.lr", "0.25", "--json"], "p2pfl simulate")


def test_another_course_than_the_files_has_settings_of_its_own() -> None:
    for name in (["--course.name", "fedprox"], ["--course.name=fedprox"]):
        options = parse_options(SimulateOptions, [DIGITS, *name, "--course.mu", "0.5"], "simulate")
        assert options.config.course == FedProxSettings(rounds=30, mu=0.5)


def test_another_world_than_the_files(tmp_path: Path) -> None:
    course = tmp_path / "course.toml"
    course.write_text('[course]\nname = "fedavg"\n[world]\nprofile = "phones"\n[network]\nlatency_ms = 7\n')

    def config(*arguments: str) -> Config[Any]:
        return parse_options(SimulateOptions, [str(course), *arguments], "simulate").config

    wan = from_mapping({"course": {"name": "fedavg"}, "world": {"profile": "wan"}})
    assert config().network.latency_ms == 7
    assert config("--world.profile", "wan") == wan, "nothing is left of the phones"
    assert config("--world.profile=wan", "--network.latency-ms", "9").network == replace(wan.network, latency_ms=9)


def test_another_topology_file_than_the_courses_is_read(tmp_path: Path) -> None:
    course = tmp_path / "course.toml"
    course.write_text('[course]\nname = "dpsgd"\n[topology]\nfile = "ring-16"\n')

    def seats(*arguments: str) -> int:
        config = parse_options(SimulateOptions, [str(course), *arguments], "simulate").config
        return loads(config.topology.text).schedule.n

    assert (seats(), seats("--topology.file", "full-8")) == (16, 8)
    with pytest.raises(ConfigError, match=r"topology\.family is given, but the file 'ring-16' defines the topology"):
        seats("--topology.family", "full")


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ([], "the course file is missing"),
        ([DIGITS, "--data", "a.csv", "b.csv"], "--data takes one file"),
        ([DIGITS, "--lr", "0.1"], "unrecognized options: --lr, 0.1; did you mean --train.lr?"),
        ([DIGITS, "--partition.consistent", "true"], "write --partition.consistent without true"),
        ([DIGITS, "--partition.consistent=False"], "write --partition.no-consistent without False"),
        (["nowhere.toml"], "there is no course file nowhere.toml"),
        ([DIGITS, "--train.lrr", "1"], "did you mean --train.lr?"),
        ([DIGITS, "--course.rounds", "0"], "course.rounds is 0; it must be at least 1"),
        ([DIGITS, "--train.momentum", "1.5"], "train.momentum is 1.5"),
        (
            [DIGITS, "--world.profile", "phone"],
            "world.profile is 'phone', which is not a profile",
        ),
        ([DIGITS, "--course.name", "fedvg"], "course.name is 'fedvg', which is not an algorithm; did you mean fedavg?"),
    ],
)
def test_mistakes_with_a_course_file(arguments: list[str], words: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_options(SimulateOptions, arguments, "simulate")
    assert words in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("words", "value"),
    [
        (["--data.standardise", "true"], True),
        (["--data.standardise", "FALSE"], False),
        (["--data.standardise=false"], False),
    ],
)
def test_truth_values_are_spelt_as_in_a_course_file(words: list[str], value: bool) -> None:
    assert parse_options(SimulateOptions, [DIGITS, *words], "p2pfl").config.data.standardise is value
