"""Every algorithm and every setting of [course] takes effect for a script, or is refused, or is noted.

The oracle is the same course with p2pfl's own training, which the tests of the algorithms hold against their papers.
"""

import re
import time
from dataclasses import fields, is_dataclass, replace
from functools import cache, partial
from inspect import get_annotations
from typing import Literal, get_args, get_origin, get_type_hints

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.course.building.script_tables import with_sites
from p2pfl.course.catalogue import ALGORITHMS, CATALOGUE
from p2pfl.course.config import with_settings
from p2pfl.course.own_code import why_not_own_code
from p2pfl.data.specs import DataSpec, PartitionSpec
from p2pfl.errors import ConfigError
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.rounds.server.client_sampling import SAMPLERS
from p2pfl.script.course_backend.run.course import ScriptCourse

pytestmark = pytest.mark.slow
SITES, ROUNDS, EPOCHS, RATE = 5, 6, 3, 0.07


def network():
    """Without biases, a script's vector has the order of a course's, on which wavelets depend."""
    torch.manual_seed(0)
    linear = partial(nn.Linear, bias=False)
    return nn.Sequential(linear(4, 6), nn.LayerNorm(6, bias=False), nn.Tanh(), linear(6, 6), nn.Tanh(), linear(6, 3))


def rows(index):
    draw = torch.Generator().manual_seed(index)
    count = 6 * (index + 1)
    labels = torch.cat([torch.arange(3), torch.full((count - 3,), index % 3)])
    return torch.randn(count, 4, generator=draw) + index / 2, labels


def flat(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def training(count):
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    with p2pfl.Group() as group:
        x, y = rows(group.index)
        for round in group.rounds(model, count):
            for _ in range(EPOCHS):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x), y).backward()
                optimizer.step()
            time.sleep(0.4 * group.index)  # so that deadlines and staleness matter
            round.average(len(x))
    return flat(model)


def by_script(settings):
    """The sites' final models, and the virtual seconds."""
    count = ROUNDS * settings.get("course.edge_rounds", 1)
    is_masked = "course.privacy" in settings
    settings = {"unmasked": not is_masked, "may_be_left_out": is_masked, **settings}  # masked gossip needs consent
    outcome = p2pfl.simulate(training, nodes=SITES, train_seconds=1, arguments=[count], settings=settings)
    return torch.stack(outcome.results), outcome.virtual_seconds


@cache
def of_base(*settings):
    return by_script(dict(settings))


def course_of(settings):
    tables = with_settings({"course": {}, "topology": {}, "model": {}}, settings)
    return ScriptCourse(with_sites(tables, SITES), masked="course.privacy" in settings)


def by_course(settings):
    """The sites' final models if p2pfl itself trains, in the course that the script's command has named."""
    course = course_of(settings)
    config = replace(
        course.config(ROUNDS),
        model=ModelSpec(),
        train=TrainSpec(epochs=EPOCHS, batch_size=1000, lr=RATE),
        partition=PartitionSpec(scheme="own"),
        data=DataSpec(standardise=False),
    )
    data = {seat: rows(index) * 2 for index, seat in enumerate(course.sites)}
    outcome = p2pfl.simulate(config, model=network(), data=data)
    return torch.stack([outcome.own.get(seat, outcome.params) for seat in course.sites])


def differ(one, other):
    return float((one - other).abs().max()) > 5e-6


def comparable(settings):
    """Where only a script can weight its sites, by scaling their changes, they count equally here."""
    return {"course.weights": "equal", **settings} if course_of(settings).scales_changes else settings


def damped(settings):
    """With the usual tau, an adaptive server turns the last bit of a float into a difference of 1e-5."""
    is_adaptive = getattr(course_of(settings).config().course, "server_optimizer", "") in ("adagrad", "adam", "yogi")
    if is_adaptive and "course.tau" not in settings:
        return {"course.server_tau": 0.02, **settings}
    return settings


def is_paced(settings):
    """Whether the order of events decides the model. A script's trainings take other times than p2pfl's own."""
    by_time = ("pace", "fragments", "quorum", "over_selection", "deadline_seconds", "enough", "success_fraction")
    is_by_speed = settings.get("course.sampler") in ("responsiveness", "grouped")
    has_rounds = ALGORITHMS[settings["course.name"]].traits.rounds
    return is_by_speed or not has_rounds or any(f"course.{name}" in settings for name in by_time)


@pytest.mark.parametrize("name", CATALOGUE)
def test_an_algorithm_trains_a_script_as_it_trains_a_course_or_is_refused(name):
    try:
        settings = damped(comparable({"course.name": name}))
        models, _ = by_script(settings)
    except ConfigError as error:
        assert "course.name" in str(error)
        return
    if is_paced(settings):
        assert differ(models, of_base(("course.name", "dpsgd" if CATALOGUE[name].kind == "gossip" else "fedavg"))[0])
    else:
        assert not differ(models, by_course(settings))


VALUES = {
    "sampler": [name for name in SAMPLERS if name != "uniform"],
    "ask": [["examples"]],
    "hosts_may_set": [["lr"]],
    "finetune_reset": [["5.*"]],
    "best_by": ["loss"],
    "private": [["3.*"]],
    "robust.rule": ["median"],
    "robust.before": [["nearest-neighbor-mixing"]],
    "robust.radius": [0.01],
    "fractions": [[0.5]],
    "secagg.bits": [24],
    "round_seconds": [9.0],
    "deadline_seconds": [0.3],
    "degree": [4],
    "secagg.clip": [0.01],
    "server_schedule": ["cosine"],
    "server_schedule_rounds": [2],
    "server_tau": [0.05],
    "tau": [0.05],
    "most_examples": [20],
    "goal": [2],
    "staleness_tolerance": [0],
    "discount_b": [0.1],
    "fanout": [1],
    "levels": [1],
}
"""For the settings where `other_value` finds none, or none that matters in so small a run."""
SAMPLED = {"course.fraction": 0.6}
WITH_SGD = {"course.server_optimizer": "sgd"}
HOOD = {"course.privacy": "secagg-hood", "topology.family": "full"}
OWN_END = {"course.finish": "own"}  # in the agreement, p2pfl's own training also judges models by their loss
NEEDS = {
    "sampler": SAMPLED,
    "server_lr": WITH_SGD,
    "server_momentum": WITH_SGD,
    "server_nesterov": WITH_SGD,
    "server_schedule": WITH_SGD,
    "server_schedule_rounds": {**WITH_SGD, "course.server_schedule": "cosine"},
    "server_schedule_factor": {**WITH_SGD, "course.server_schedule": "cosine"},
    "server_beta2": {"course.server_optimizer": "adam"},
    "server_tau": {"course.server_optimizer": "adam"},
    "secagg.bits": {"course.privacy": "secagg"},
    "secagg.clip": {"course.privacy": "secagg"},
    "robust.byzantine": {"course.robust.rule": "trimmed-mean"},
    "robust.before": {"course.robust.rule": "median"},
    "robust.radius": {"course.robust.rule": "centered-clipping"},
    "broadcast": {"course.concurrency": 3, "course.goal": 2},
    "discount_b": {"course.discount": "hinge"},
    "swa_every": {"course.swa_start": 0.1},
    "gossip privacy": {"topology.family": "full"},
    "gossip secagg.bits": HOOD,
    "gossip secagg.clip": HOOD,
    "gossip robust.rule": OWN_END,
    "gossip robust.byzantine": {**OWN_END, "topology.family": "full", "course.robust.rule": "trimmed-mean"},
    "gossip robust.before": {**OWN_END, "course.robust.rule": "median"},
    "gossip robust.radius": {**OWN_END, "course.robust.rule": "self-centered-clipping"},
    "choco restart_every": {"compress.up.select": "top-k"},
}
"""The other settings without which one has no effect. A setting that lacks them would only be noted."""
SAME_MODEL = {
    *("rejoin_seconds", "exclude_after", "min_clients", "missing", "patience_seconds", "wait_seconds", "history"),
    *("finish_seconds", "within", "privacy", "secagg.bits", "signed", "diagnose"),
}
"""These act only if a node fails, or they hide, sign or describe the updates. The run must still equal the course's."""


def leaves(settings, prefix=""):
    hints = get_type_hints(type(settings))
    for each in fields(settings):
        value = getattr(settings, each.name)
        if is_dataclass(value):
            yield from leaves(value, f"{prefix}{each.name}.")
        elif each.name != "name":
            yield prefix + each.name, value, hints[each.name]


def other_value(value, hint):
    if get_origin(hint) is Literal:
        return next((each for each in get_args(hint) if each != value), value)
    if isinstance(value, bool):
        return not value
    if isinstance(value, int):
        return value + 1 if value > 0 else 2
    return value / 2 if value > 0 else 0.5


def walk():
    """Each setting once, with the first algorithm that has it from the class that declares it."""
    seen = set()
    for algorithm in (name for name in CATALOGUE if not why_not_own_code(name, hooks=True)):
        settings = ALGORITHMS[algorithm].settings
        for name, usual, hint in leaves(settings()):
            declarer = next(base for base in settings.__mro__ if name.split(".")[0] in get_annotations(base))
            if (declarer, name) not in seen:
                seen.add((declarer, name))
                values = VALUES.get(name) or [other_value(usual, hint)]
                for value in values:
                    label = f"{algorithm}-{name}-{value}" if len(values) > 1 else f"{algorithm}-{name}"
                    yield pytest.param(algorithm, name, value, id=label)


def base_for(algorithm, name):
    """The algorithm, with those needs of a setting that it has no default for."""
    usual = ALGORITHMS[algorithm].settings()
    keys = (f"{algorithm} {name}", f"{CATALOGUE[algorithm].kind} {name}", name)
    needs = dict(next((NEEDS[key] for key in keys if key in NEEDS), {}))
    if getattr(usual, "server_optimizer", "none") != "none" and name != "server_nesterov":
        needs.pop("course.server_optimizer", None)
    return comparable({"course.name": algorithm, **needs})


@pytest.mark.parametrize(("algorithm", "name", "value"), list(walk()))
def test_a_setting_takes_effect_for_a_script_or_is_refused_or_noted(algorithm, name, value, caplog):
    try:
        base = base_for(algorithm, name)
        settings = damped(comparable({**base, f"course.{name}": value}))
        base = damped(base)
        models, seconds = by_script(settings)
    except ConfigError as error:
        assert "course." in str(error)
        return
    if any(re.search(rf"course\.{name}\b.*(no effect|not used)", each) for each in caplog.messages):
        return
    if name not in SAME_MODEL and course_of(settings).config() != course_of(base).config():
        usual_models, usual_seconds = of_base(*base.items())
        assert differ(models, usual_models) or abs(seconds - usual_seconds) > 0.1
    assert is_paced(settings) or not differ(models, by_course(settings))
