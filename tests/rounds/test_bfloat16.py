"""`model.wire = "bfloat16"`: half the bytes, nearly the same model, and the same one everywhere."""

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.learn.bfloat16 import narrow, round_into, widen
from p2pfl.sim.report import Unbalanced
from tests.matrix.places import in_memory, on_hosts, simulated
from tests.matrix.table import ALGORITHMS, tables_of
from tests.sweeps import OF_EACH_KIND, sweep

pytestmark = pytest.mark.slow
REFUSED = (
    "fedsage",
    "choco",
    "deepsqueeze",
    "jwins",
    "powergossip",
    "dpsgd, by sums",
    "vertical-logistic",
    "vertical-boost",
    "vertical-forest",
)
ENGINES = [
    ("fedavg", {}),
    ("hierarchical", {}),
    ("fedavg", {"coordinator": "elect", "keep": "last"}),
    ("gradtrack", {}),
]


def course(name: str, wire: str = "bfloat16", **settings: Any) -> Setup:
    tables = tables_of(name, **{"rounds": 3, **settings})
    return prepare(from_mapping({"seed": 3, **tables, "model": {**tables.get("model", {}), "wire": wire}}))


def received(vector: Any) -> Any:
    return widen(narrow(vector), np.empty_like(vector))


def test_numbers_become_a_neighbour_in_the_format_of_torch_and_then_stay() -> None:
    vector = np.random.default_rng(0).normal(size=150_001).astype(np.float32)
    found = received(vector)
    assert np.array_equal(found, torch.frombuffer(narrow(vector), dtype=torch.bfloat16).float().numpy())
    assert (abs(found - vector) < abs(vector) / 128).all()
    assert np.array_equal(received(found), found)
    round_into(vector, vector)
    assert np.array_equal(vector, found)


def test_steps_below_the_precision_add_up() -> None:
    weights = np.ones(10_000, np.float32)
    for _ in range(100):
        weights = received(weights + np.float32(0.001))
    assert weights.mean() == pytest.approx(1.1, abs=0.002)
    assert weights.std() < 0.04, "each round draws anew"


@pytest.mark.smoke
def test_rounding_neither_hides_nor_makes_numbers_that_are_not_finite() -> None:
    vector = np.array([0x7FFFFFFF, 0xFFFFFFFF, 0x7F800001, 0xFF800000, 0x7F7FFFFF], np.uint32).view(np.float32)
    found = received(vector)
    assert np.isnan(found[:3]).all() and found[3] == -np.inf and 3e38 < found[4] < np.inf


@pytest.mark.parametrize(
    "name", sweep([name for name in ALGORITHMS if name not in REFUSED], {*OF_EACH_KIND, "fednova"} - set(REFUSED))
)
def test_each_algorithm_learns_nearly_the_same_in_fewer_bytes(name: str) -> None:
    rounds = 12 if name == "gossip-learning" else 3  # its nodes save tokens before they send
    events: list[object] = []
    whole = simulate(course(name, "float32", rounds=rounds))
    half = simulate(course(name, rounds=rounds), told=lambda seconds, seat, event: events.append(event))
    assert not [event for event in events if isinstance(event, Unbalanced)]
    assert half.bytes < whole.bytes
    if "compress" not in ALGORITHMS[name].more and whole.bytes > 8 * len(whole.params):
        assert half.bytes < 0.7 * whole.bytes
        most = 0.05 if ALGORITHMS[name].in_step else 0.15  # shorter messages change who meets whom
        assert torch.dist(half.params, whole.params) < most * whole.params.norm()


@pytest.mark.parametrize("name", REFUSED)
def test_algorithms_with_a_format_of_their_own_say_so(name: str) -> None:
    with pytest.raises(ConfigError, match=r"model\.wire|\[model\]"):
        course(name)


@pytest.mark.parametrize(("name", "settings"), ENGINES)
def test_nodes_end_with_the_model_of_the_simulation(name: str, settings: dict[str, Any]) -> None:
    hashes = simulated(course(name, **settings))
    assert in_memory(course(name, **settings)) == hashes
    assert name == "gradtrack" or len(set(hashes)) == 1


@pytest.mark.sockets
@pytest.mark.parametrize(("name", "settings"), ENGINES)
async def test_hosts_end_with_the_model_of_the_simulation(name: str, settings: dict[str, Any], tmp_path: Path) -> None:
    setup = course(name, **settings)
    assert await on_hosts(setup, tmp_path) == await asyncio.to_thread(simulated, setup)


@pytest.mark.sockets
async def test_hosts_with_a_huge_model_end_with_that_of_the_simulation(tmp_path: Path) -> None:
    huge = {"model": {"hidden": [4100, 4100], "wire": "bfloat16"}, "topology": {"n": 2}, "train": {"steps": 1}}
    setup = prepare(from_mapping({**tables_of("fedavg", rounds=1, keep="last"), **huge}))
    assert await on_hosts(setup, tmp_path) == await asyncio.to_thread(simulated, setup)
