"""A server says before the first round that the models of its sites cannot fit."""

from types import SimpleNamespace

import numpy as np
import pytest

import p2pfl
from p2pfl.course.building.script_tables import chosen_tables, with_sites
from p2pfl.course.building.seats import build_topology
from p2pfl.course.hosting import server_memory
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.script.course_backend.run.course import ScriptCourse

WEIGHTS = 250
STAR = {"topology.family": "star"}
MASKS = {"course.privacy": "secagg+consistency"}


def script():
    with p2pfl.Group() as group:
        for round in group.rounds(np.zeros(WEIGHTS, np.float32), 2):
            round.average()


@pytest.mark.slow
def test_a_server_warns_once_if_the_models_of_a_round_cannot_fit(monkeypatch, caplog):
    monkeypatch.setattr(server_memory, "ram_bytes", lambda: 4 * WEIGHTS)
    p2pfl.simulate(script, nodes=3, settings=STAR)
    (line,) = [line for line in caplog.messages if "memory" in line]
    assert "3 models" in line


@pytest.mark.parametrize(
    ("settings", "models", "warned"),
    [
        (STAR, 9, ["6 updates"]),
        (STAR, 10, []),
        (STAR | {"course.fraction": 0.5}, 1, ["3 updates"]),
        (STAR | {"course.name": "fedasync", "course.concurrency": 2}, 1, ["2 updates"]),
        ({"topology.family": "hierarchy"}, 1, ["2 updates", "3 updates", "3 updates"]),
        ({"topology.family": "ring"}, 1, []),
        (STAR | MASKS, 2, ["3 models"]),
        (STAR | MASKS, 3, []),
        ({"topology.family": "hierarchy"} | MASKS, 2, ["2 updates", "3 models", "3 models"]),
    ],
    ids=["star", "enough", "sampled", "asynchronous", "edges", "ring", "masked", "masked-enough", "masked-edges"],
)
def test_each_server_counts_the_updates_of_its_own_round(settings, models, warned, monkeypatch):
    monkeypatch.setattr(server_memory, "ram_bytes", lambda: models * 4 * WEIGHTS)
    config = ScriptCourse(with_sites(chosen_tables(None, settings), 6), masked="course.privacy" in settings).config()
    model = SimpleNamespace(layout=ArrayLayout.of({"weight": (WEIGHTS,)}))
    setup = SimpleNamespace(config=config, topology=build_topology(config), model=model)
    said = []
    for seat in range(config.shape.seats):
        server_memory.check_server_memory(setup, seat, said.append)
    assert all(words in sentence for words, sentence in zip(warned, said, strict=True))
