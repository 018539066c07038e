"""In each kind of course, each setting changes the model, the messages or the output, or the user hears that it cannot.

The settings are found by reflection, so a new one fails here until tests/matrix/settings.py has a value for it.
"""

import json
import random
import re
from contextlib import chdir
from functools import cache
from typing import NamedTuple

import numpy as np
import pytest
from safetensors.torch import save_model

import p2pfl
from p2pfl.course.build import prepare
from p2pfl.course.building.notes import attack_notes
from p2pfl.course.config import from_mapping, idle_notes, with_settings, with_topology
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import P2pflError, UserError
from tests.matrix.settings import COMPANIONS, EXCEPTIONS, IN_KIND, KINDS, OCCASIONS, OF_KIND, VALUES, defaults
from tests.sweeps import full

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")]
LIKE_SERVER = ("asynchronous", "elected", "hierarchy")
BEFORE_ROLES = ("data.", "partition.", "network.", "devices.", "availability.")
"""These tables act outside the roles, so CI tries them with only one of the kinds that have a server."""


class Seen(NamedTuple):
    """A run. `effects` has no note and no hash of the course, which would merely repeat a setting."""

    refusal: str = ""
    effects: tuple = ()


def write_files(folder):
    draw = random.Random(1)
    for name in ("rows", "other", "dated"):
        lines = ["a,b,c,flag,colour,site,label" + ",day" * (name == "dated")]
        for _ in range(150):
            a, b, colour = draw.gauss(0, 1), draw.gauss(0, 1), draw.choice(["red", "green", "blue"])
            site, label = draw.choice([1, 1, 2, 2, 3, 3, 4, 4, 5]), int(a + b + draw.gauss(0, 1) > 0)
            day = f",{draw.randint(1, 12):02}/{draw.randint(1, 12):02}/2024" * (name == "dated")
            lines.append(f"{a:.4f},{b:.4f},{3 * draw.random():.4f},{draw.randint(0, 1)},{colour},{site},{label}{day}")
        (folder / f"{name}.csv").write_text("\n".join(lines))
    (folder / "away.csv").write_text("seat,seconds,online\n1,0.03,0\n1,3,1\n3,0.03,0\n3,3,1\n")
    (folder / "late.csv").write_text("seat,seconds,online\n1,0,0\n1,9,1\n")
    (folder / "graph.toml").write_text('family = "chain"\nn = 4\n')
    np.savez(folder / "rare.npz", x=np.ones((8, 8), "float32"))
    save_model(p2pfl.simulate(with_settings({}, KINDS["server"])).module(), folder / "start.safetensors")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    with chdir(path := tmp_path_factory.mktemp("walk")):
        write_files(path)
    return path


def config_of(text):
    return with_topology(from_mapping(with_settings({}, json.loads(text))))


@cache
def played(text):
    try:
        outcome = simulate(prepare(config_of(text)))
    except UserError as error:
        return Seen(refusal=str(error))
    except P2pflError as error:
        return Seen(effects=(type(error).__name__,))
    models = [each.numpy().tobytes() for each in (outcome.params, *outcome.own.values())]
    curves = repr([(each.participants, each.metrics) for each in outcome.rounds])
    return Seen("", (models, curves, outcome.result, outcome.trace, outcome.virtual_seconds))


def text_of(kind, settings):
    words = OF_KIND.get(kind, {})
    return json.dumps({name: words.get(str(value), value) for name, value in settings.items()}, sort_keys=True)


def seen(kind, settings):
    return played(text_of(kind, settings))


def is_called_idle(name, config):
    if name == "course.robust.byzantine" and attack_notes(config):
        return True
    return any(re.search(rf"\b{name}\b.* no effect", note) for note in idle_notes(config))


def trials(kind):
    """Each setting, with a course and the same course with another value."""
    usual = defaults(kind)
    for name, default in usual.items():
        if name in EXCEPTIONS or (kind, name) in EXCEPTIONS:
            continue
        companions = COMPANIONS.get(name) or COMPANIONS.get(name.rpartition(".")[0])
        for others in ({}, companions) if companions else ({},):
            added = OCCASIONS.get(name, {}) | others | IN_KIND.get((kind, name), {})
            course = KINDS[kind] | {key: value for key, value in added.items() if key in usual}
            values = (True, False) if isinstance(default, bool) else VALUES[name]
            values = values if isinstance(values, tuple) else (values,)
            yield name, course, course | {name: next(each for each in values if each != course.get(name, default))}


def faults(kind, is_thorough):
    """The settings that are ignored in silence. `is_thorough`: also those that are called idle, and yet act."""
    for name, before, after in trials(kind):
        if not is_thorough and kind in LIKE_SERVER and name.startswith(BEFORE_ROLES):
            continue
        try:
            is_idle = is_called_idle(name, config_of(text_of(kind, after)))
        except UserError:
            continue
        if (is_idle and not is_thorough) or seen(kind, after).refusal:
            continue
        if is_idle != (seen(kind, before).effects == seen(kind, after).effects):
            yield f"{name} {'acts' if is_idle else 'is ignored'}{' with others' * (before != KINDS[kind])}"


@pytest.mark.parametrize("is_thorough", [False, full(True)])
@pytest.mark.parametrize("kind", KINDS)
def test_each_setting_takes_effect_or_the_user_is_told(kind, is_thorough, folder, monkeypatch):
    monkeypatch.chdir(folder)
    first = seen(kind, KINDS[kind])
    assert len(first.effects) > 1, first
    assert first == seen(kind, KINDS[kind] | {"seed": 0}), "chance would pass for an effect"
    assert not list(faults(kind, is_thorough))
