"""A user's own roles get only the settings that they carry out."""

from dataclasses import dataclass

import pytest

from p2pfl import from_mapping
from p2pfl.algorithms import Algorithm, FedAvgSettings, MixingSettings
from p2pfl.course.config import check_config, with_settings
from p2pfl.errors import ConfigError
from p2pfl.rounds.server.client import Trainer


@dataclass(frozen=True)
class MaskedByDefault:
    name: str = "mine"
    rounds: int = 1
    privacy: str = "secagg"


@dataclass(frozen=True)
class RingSettings(MixingSettings):
    name: str = "mine"


class Idle:
    pass


class Declaring:
    carries_out = ("privacy", "fraction")


def chosen(settings):
    return settings.fraction, settings.privacy


class Reading:
    def __init__(self, context):
        self.chosen = chosen(context.settings)


def algorithm(settings, *roles):
    return Algorithm("mine", settings, roles, lambda _: (), lambda graph: range(1, graph.n), "star", lambda _: None)


STAR, RING = algorithm(FedAvgSettings, Idle), algorithm(RingSettings, Idle)
DECLARING, READING = algorithm(FedAvgSettings, Idle, Declaring), algorithm(FedAvgSettings, Reading)
MIXED, MASKED = algorithm(FedAvgSettings, Idle, Trainer), algorithm(MaskedByDefault, Idle)


def check(name, settings):
    check_config(from_mapping(with_settings({"course": {"name": f"{__name__}:{name}"}}, settings)))


@pytest.mark.parametrize(
    ("name", "settings", "field"),
    [
        *((name, {"course.privacy": "secagg"}, "course.privacy") for name in ("STAR", "READING", "MIXED")),
        ("MASKED", {}, "course.privacy"),
        ("STAR", {"course.fraction": 0.5}, "course.fraction"),
        ("STAR", {"course.robust.rule": "median"}, "course.robust"),
        ("STAR", {"privacy.mode": "ldp", "privacy.epsilon": 1.0}, "privacy.mode"),
        ("STAR", {"compress.up.values": "uniform"}, "compress"),
        ("DECLARING", {"course.server_optimizer": "adam"}, "course.server_optimizer"),
        ("RING", {"course.evaluate_every": 7}, "course.evaluate_every"),
    ],
)
def test_a_setting_that_nobody_carries_out_is_refused(name, settings, field):
    with pytest.raises(ConfigError) as caught:
        check(name, settings)
    assert field in caught.value.settings


def test_roles_get_what_they_declare_or_read(caplog):
    check("RING", {"course.rounds": 3})
    check("DECLARING", {"course.privacy": "secagg", "course.fraction": 0.5})
    assert not caplog.text
    check("READING", {"course.fraction": 0.5})
    assert "course.fraction" in caplog.text
