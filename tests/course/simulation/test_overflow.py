"""A run whose numbers overflow ends with that cause, and a sweep goes on without it."""

import math

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.course.simulation import api
from p2pfl.course.simulation.api import Diverged
from p2pfl.rounds.client_events import ModelOverflowed

pytestmark = pytest.mark.slow
X = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))
USUAL = {"model": lambda: torch.nn.Linear(4, 1), "data": (X, 10 + 3 * X[:, :1]), "rounds": 2}
SETTINGS = {"topology.n": 5, "data.task": "regression"}


def huge(params):
    """Finite weights, of which no two can be added."""
    return torch.full_like(params, 3e38), 20, 0.5


def huge_or_hungry(params, shard):
    if 1 in shard.indices:  # one seat never trains
        raise MemoryError
    return huge(params)


def step_to_huge(module):
    optimizer = torch.optim.SGD(module.parameters(), lr=1e-3)
    for each in module.parameters():
        each.grad = torch.full_like(each, 1e38)
    optimizer.step()
    return 0.5


HUGE = {"train.function": huge}
PEERS = HUGE | {"topology.family": "full", "course.privacy": "plain"}
TREE = {"topology.family": "hierarchy", "topology.n": 7, "topology.parameters.edges": 2, "course.edge_rounds": 2}
OVERSHOOT = {"course.server_optimizer": "sgd", "course.server_lr": 3e38, "train.lr": 0.3}


def diverged(algorithm, settings, **more):
    with pytest.raises(Diverged) as caught:
        p2pfl.simulate(algorithm=algorithm, settings=SETTINGS | settings, **USUAL, **more)
    assert caught.value.outcome.params.isfinite().all()
    return caught.value.outcome


@pytest.mark.parametrize(
    ("algorithm", "settings", "seats"),
    [
        ("fedavg", HUGE, range(5)),
        ("fedavg", OVERSHOOT, range(5)),
        ("fedavg", OVERSHOOT | {"course.privacy": "secagg"}, range(5)),
        ("scaffold", {"train.function": step_to_huge}, range(5)),  # only the control overflows
        ("fedbuff", HUGE, range(5)),
        ("fedavg", PEERS | {"course.coordinator": "peers"}, range(5)),
        ("fedavg", PEERS | {"course.coordinator": "elect"}, range(5)),
        ("hierarchical", TREE | OVERSHOOT, range(7)),
        ("hierarchical", TREE | HUGE, [1, 2]),
    ],
)
def test_an_overflow_at_a_server_ends_the_run_with_that_cause(algorithm, settings, seats):
    events = []
    outcome = diverged(algorithm, settings, told=lambda seconds, seat, event: events.append((seat, event)))
    assert "overflowed" in outcome.divergence
    assert {seat for seat, event in events if isinstance(event, ModelOverflowed)} == set(seats)


@pytest.mark.parametrize(
    ("algorithm", "settings"),
    [
        ("fedavg", HUGE | {"course.privacy": "secagg"}),
        ("plexus", HUGE | {"topology.family": "full"}),
        ("dpsgd", HUGE | {"topology.family": "ring"}),
    ],
)
def test_huge_updates_are_divergence_under_masks_and_in_gossip(algorithm, settings):
    assert diverged(algorithm, settings).kept is None


def test_a_sweep_records_a_diverged_run_and_resumes(tmp_path, monkeypatch):
    labels = {
        0: {"train.lr": np.float32(0.01)},
        np.float64(1e30): {"train.lr": np.float64(1e30), "train.batch_size": np.int64(2)},
        ("huge", np.int64(1)): {"train.function": huge_or_hungry},
        "last": {},
    }
    for _ in range(2):
        runs = p2pfl.sweep(algorithms=labels, seeds=np.arange(1), settings=SETTINGS, folder=tmp_path, **USUAL)
        assert [*runs.outcomes] == [0, 1e30, ("huge", 1), "last"]
        assert [*map(math.isnan, runs.summary("train_loss")["mean"])] == [False, True, True, False]
        assert runs.summary()["metric"].nunique() == 1
        assert runs.outcomes["huge", 1][0].divergence
        assert [line.get_label() for line in runs.plot("train_loss").lines] == ["0", "last"]
        monkeypatch.delattr(api, "simulate_setup", raising=False)  # so the second call can run nothing


def test_another_failure_names_its_label_and_keeps_finished_runs():
    def broken(params):
        raise KeyError("mistake")

    with pytest.raises(KeyError, match="at bad, seed 0") as caught:
        p2pfl.sweep(algorithms={"good": {}, "bad": {"train.function": broken}}, seeds=[0], settings=SETTINGS, **USUAL)
    assert [*caught.value.finished.outcomes] == ["good"]
    with pytest.raises(p2pfl.ConfigError, match="at -1"):
        p2pfl.sweep(algorithms={-1: {"train.lr": -1}}, settings=SETTINGS, **USUAL)
