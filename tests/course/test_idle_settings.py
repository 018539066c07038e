"""Settings without effect get a note or stop a new run, and a given rate is not taken for the default."""

import pytest
import torch

import p2pfl
from p2pfl.cli.simulate import SimulateOptions
from p2pfl.course.build import prepare
from p2pfl.course.building.notes import data_notes
from p2pfl.course.config import (
    check_new_run,
    from_mapping,
    idle_notes,
    to_mapping,
    with_settings,
    with_settled_weights,
)
from p2pfl.course.options import parse_options
from p2pfl.errors import ConfigError

pytestmark = pytest.mark.slow

SMALL = {"course": {"name": "fedavg", "rounds": 1}, "topology": {"n": 4}, "data": {"subsample": 0.1}}
NOISE = {"privacy.mode": "ldp", "privacy.epsilon": 9.0}


def course(settings):
    return from_mapping(with_settings(SMALL, settings))


@pytest.mark.parametrize(
    ("name", "value", "others"),
    [
        ("course.secagg.adversaries", 0.3, {}),
        ("course.robust.radius", 1.0, {"course.robust.rule": "median"}),
        ("course.robust.radius", 1.0, {"course.robust.rule": "p2pfl.aggregators.coordinates:median"}),
        ("course.robust.before", ["bucketing"], {"course.name": "dpsgd", "course.robust.rule": "balance"}),
        ("compress.up.select", "top-k", {"course.robust.rule": "p2pfl.aggregators.coordinates:median"}),
        ("privacy.colluders", 2, NOISE),
        ("privacy.correlated", 2.0, NOISE),
        ("data.files", ["a.csv"], {}),
        ("train.proximal", 1.0, {"course.name": "pfedme"}),
    ],
)
def test_a_misleading_setting_stops_only_a_new_run(name, value, others):
    check_new_run(course(others))
    config = course({**others, name: value})
    with pytest.raises(ConfigError, match=name):
        check_new_run(config)
    assert any(name in note for note in data_notes(prepare(from_mapping(to_mapping(config), is_agreed=True))))


@pytest.mark.parametrize(
    ("function", "others"),
    [
        ("combinations:norm_bound", {"compress.up.select": "top-k", "course.robust.radius": 1.0}),
        ("coordinates:trimmed_mean", {"compress.up.select": "top-k", "course.robust.byzantine": 0}),
        ("coordinates:median", {"compress.up.values": "qsgd"}),
    ],
)
def test_a_rule_of_the_user_may_have_the_settings_that_work_with_it(function, others):
    assert idle_notes(course({"course.robust.rule": f"p2pfl.aggregators.{function}", **others})) == []


def test_a_setting_that_is_left_over_gets_a_note():
    check_new_run(config := course({"partition.alpha": 0.1}))
    assert sum("partition.alpha" in note for note in data_notes(prepare(config))) == 1


@pytest.mark.parametrize(
    ("name", "rate", "others"),
    [("course.server_lr", 1.0, {"course.server_optimizer": "adam"}), ("train.lr", 0.1, {"course.name": "relaysgd"})],
)
def test_a_given_rate_that_equals_the_default_is_used(name, rate, others):
    configs = [course(others | more) for more in ({name: rate}, {name: rate * (1 - 1e-7)}, {})]
    given, near, left_out = (p2pfl.simulate(each).params for each in configs)
    assert torch.allclose(given, near, atol=1e-5) and not torch.allclose(given, left_out, atol=1e-4)
    assert [from_mapping(to_mapping(each)) for each in configs] == [*map(with_settled_weights, configs)]


@pytest.mark.parametrize(
    ("more", "rate"), [([], 0.02), (["--course.server-lr", "1"], 1), (["--course.server_lr=1"], 1)]
)
def test_a_rate_on_the_command_line_is_used(more, rate):
    options = parse_options(SimulateOptions, ["digits", "--course.server-optimizer", "adam", *more], "p2pfl")
    assert options.config.course.optimizer_spec().server_lr == pytest.approx(rate)
