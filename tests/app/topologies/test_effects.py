"""Every algorithm and every setting of [course] takes effect for a script, or is refused, or is noted.

The oracle is the same course with p2pfl's own training, which the tests of the algorithms hold against their papers.
"""

import re
from dataclasses import fields, is_dataclass
from functools import cache
from typing import Literal, get_args, get_origin, get_type_hints

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.app.course.building.script_tables import with_sites
from p2pfl.app.course.catalogue import ALGORITHMS, CATALOGUE
from p2pfl.app.course.config import to_mapping, with_settings
from p2pfl.app.course.own_code import why_not_own_code
from p2pfl.app.topologies.course import ScriptCourse
from p2pfl.errors import ConfigError

pytestmark = [pytest.mark.slow, pytest.mark.costly(but=["dfedavgm", "fedbn", "fedprox-stragglers"])]
SITES, ROUNDS, EPOCHS, RATE = 5, 4, 3, 0.07


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.LayerNorm(6), nn.Tanh(), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 3))


def rows(index):
    draw = torch.Generator().manual_seed(index)
    count = 6 * (index + 1)
    labels = torch.cat([torch.arange(3), torch.full((count - 3,), index % 3)])
    return torch.randn(count, 4, generator=draw) + index / 2, labels


def flat(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def training(count, optimizer_of=lambda weights: torch.optim.SGD(weights, lr=RATE)):
    model = network()
    optimizer = optimizer_of(model.parameters())
    with p2pfl.Group() as group:
        x, y = rows(group.index)
        for round in group.rounds(model, count):
            for _ in range(EPOCHS):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x), y).backward()
                optimizer.step()
            round.average(len(x))
    return flat(model)


def by_script(settings, *arguments):
    count = ROUNDS * settings.get("course.edge_rounds", 1)
    settings = {"unmasked": "course.privacy" not in settings, **settings}
    outcome = p2pfl.simulate(training, nodes=SITES, train_seconds=1, arguments=[count, *arguments], settings=settings)
    return torch.stack(outcome.results), outcome.virtual_seconds


def by_course(settings):
    """The sites' final models if p2pfl itself trains, in the course that the script's command has named."""
    tables = with_sites(with_settings({"course": {}, "topology": {}, "model": {}}, settings), SITES)
    course = ScriptCourse(tables, masked=False if "course.privacy" not in settings else True)
    used = {name: to_mapping(course.config(ROUNDS))[name] for name in ("course", "topology")}
    used["train"] = {"epochs": EPOCHS, "batch_size": 1000, "lr": RATE}
    used |= {"partition": {"scheme": "own"}, "data": {"standardise": False}}
    data = {seat: rows(index) * 2 for index, seat in enumerate(course.sites)}
    outcome = p2pfl.simulate(used, model=network(), data=data)
    return torch.stack([outcome.own.get(seat, outcome.params) for seat in course.sites])


@cache
def of_base(*settings):
    return by_script(dict(settings))


def differ(one, other):
    return float((one - other).abs().max()) > 2e-4


def base_of(name):
    return "dpsgd" if CATALOGUE[name].kind == "gossip" else "fedavg"


def is_paced(settings):
    """Whether the order of events decides the model, which a script's other clock then changes."""
    algorithm = ALGORITHMS[settings["course.name"]]
    return not algorithm.traits.rounds or not PACING.isdisjoint(settings)


PACING = {"course.pace", "course.fragments"}


@pytest.mark.parametrize("name", CATALOGUE)
def test_an_algorithm_trains_a_script_as_it_trains_a_course_or_is_refused(name):
    settings = {"course.name": name}
    try:
        models, _ = by_script(settings)
    except ConfigError as error:
        assert "course.name" in str(error)
        return
    assert CATALOGUE[name].only_averages or differ(models, of_base(("course.name", base_of(name)))[0])
    assert is_paced(settings) or not differ(models, by_course(settings))


def leaves(settings, prefix=""):
    hints = get_type_hints(type(settings))
    for each in fields(settings):
        value = getattr(settings, each.name)
        if is_dataclass(value):
            yield from leaves(value, f"{prefix}{each.name}.")
        elif each.name != "name":
            yield f"{prefix}{each.name}", value, hints[each.name]


def others(value, hint):
    """Values besides the default, so that a new setting needs no line here."""
    if get_origin(hint) is Literal:
        return [each for each in get_args(hint) if each != value]
    if isinstance(value, bool):
        return [not value]
    if isinstance(value, int):
        return [value + 1 if value > 0 else 2]
    return [value / 2 if value > 0 else 0.5]


VALUES = {}
NEEDS = {}


def walk():
    seen = set()
    for algorithm in CATALOGUE:
        if why_not_own_code(algorithm, hooks=True):
            continue
        settings = ALGORITHMS[algorithm].settings
        for name, value, hint in leaves(settings()):
            declarer = next(base for base in settings.__mro__ if name.split(".")[0] in vars(base).get("__annotations__", ()))
            if (declarer, name) in seen:
                continue
            seen.add((declarer, name))
            chosen = VALUES.get(name) or (others(value, hint) if not isinstance(value, str | tuple) or get_origin(hint) is Literal else ["?"])
            for each in chosen:
                yield pytest.param(algorithm, name, each, id=f"{algorithm}-{name}" + f"-{each}" * (len(chosen) > 1))


@pytest.mark.parametrize(("algorithm", "name", "value"), list(walk()))
def test_a_setting_takes_effect_for_a_script_or_is_refused_or_noted(algorithm, name, value, caplog):
    base = {"course.name": algorithm, **NEEDS.get(name, {})}
    settings = {**base, f"course.{name}": value}
    try:
        models, seconds = by_script(settings)
    except ConfigError as error:
        assert name.split(".")[-1] in str(error)
        return
    if any(re.search(rf"course\.{name}\b.*(no effect|not used)", each) for each in caplog.messages):
        return
    usual_models, usual_seconds = of_base(*base.items())
    assert differ(models, usual_models) or abs(seconds - usual_seconds) > 0.1
    assert is_paced(settings) or not differ(models, by_course(settings))
