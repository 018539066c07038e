"""The tables of a course file: read by msgspec, offered as options, and checked when created."""

import dataclasses
import math
import subprocess
import sys

import msgspec
import pytest

from p2pfl.errors import ConfigError
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.terminal.parser import parse


@pytest.mark.parametrize("spec", [ModelSpec(), TrainSpec()])
def test_defaults_survive_the_way_to_a_file_and_back(spec: object) -> None:
    assert msgspec.convert(msgspec.to_builtins(spec), type(spec)) == spec


def test_tables_of_a_file() -> None:
    table = {"name": "./net.py:Net", "hidden": [64, 32], "parameters": {"p": 0.5, "sizes": [1, 2], "flag": True}}
    spec = msgspec.convert(table, ModelSpec)
    assert spec.hidden == (64, 32)
    assert spec.parameters == {"p": 0.5, "sizes": (1, 2), "flag": True}


@pytest.mark.parametrize("kind", [ModelSpec, TrainSpec])
def test_every_field_is_a_flag(kind: type) -> None:
    assert parse(kind, [], "p2pfl") == kind()


def test_flags() -> None:
    assert parse(TrainSpec, ["--lr", "0.5", "--drop-last"], "p2pfl") == TrainSpec(lr=0.5, drop_last=True)
    assert parse(ModelSpec, ["--hidden", "3", "4"], "p2pfl") == ModelSpec(hidden=(3, 4))


@pytest.mark.parametrize(
    ("kind", "field", "value", "words"),
    [
        (ModelSpec, "name", "", "model.name is empty"),
        (ModelSpec, "hidden", (3, 0), "model.hidden is"),
        (TrainSpec, "schedule", "linear", "train.schedule is 'linear'"),
        (TrainSpec, "epochs", 0, "train.epochs is 0"),
        (TrainSpec, "batch_size", 0, "train.batch_size is 0"),
        (TrainSpec, "lr", -0.1, "train.lr is -0.1"),
        (TrainSpec, "repeat", 0, "train.repeat is 0; it must be at least 1"),
        (TrainSpec, "follow", 2.0, "train.follow is 2.0; it must lie in"),
        (TrainSpec, "follow", 0.5, "train.follow is 0.5, but train.proximal is 0"),
        (TrainSpec, "lr", math.nan, "train.lr is nan"),
        (TrainSpec, "limit_seconds", -1.0, "train.limit_seconds is -1.0; it must not be negative"),
        (TrainSpec, "momentum", 1.0, "train.momentum is 1.0"),
        (TrainSpec, "label_smoothing", 1.0, r"train.label_smoothing is 1.0; it must lie in \[0, 1\)"),
        (TrainSpec, "precision", "half", "train.precision is 'half'"),
        (TrainSpec, "accumulate", 0, "train.accumulate is 0; it must be at least 1"),
        (TrainSpec, "sam_rho", -0.1, "train.sam_rho is -0.1; it must not be negative"),
        (TrainSpec, "sam_adaptive", True, "train.sam_adaptive is set, but train.sam_rho is 0"),
        (TrainSpec, "optimizer_parameters", {"eps": 1}, "do not apply to sgd"),
    ],
)
def test_mistakes_name_the_field(kind: type, field: str, value: object, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        kind(**{field: value})


def test_momentum_beside_another_optimizer_is_a_mistake() -> None:
    with pytest.raises(ConfigError, match=r"train.momentum is for sgd"):
        TrainSpec(optimizer="Adam", momentum=0.9)


def test_a_tier_beside_a_function_of_one_s_own_is_a_mistake() -> None:
    with pytest.raises(ConfigError, match=r"train.tier is plain, but train.function"):
        TrainSpec(function="./mine.py:fit", tier="plain")


def test_specs_are_frozen() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        TrainSpec().lr = 1.0  # type: ignore[misc]  # the point of the test


@pytest.mark.slow
def test_importing_the_package_or_the_specs_loads_no_torch() -> None:
    code = "import sys, p2pfl.learn, p2pfl.learn.specs; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
