"""The server's optimizer as a setting of any algorithm, against hand-written loops."""

from dataclasses import dataclass

import pytest
import torch

import p2pfl
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import FitJob
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.seeds import seed_of
from p2pfl.rounds.server.settings import FedAvgSettings

pytestmark = pytest.mark.slow
ADAM = {"server_optimizer": "adam", "server_lr": 0.05}


def setup_of(name, **course):
    tables = {"model": {"name": "logistic"}, "data": {"subsample": 0.2}, "train": {"steps": 2, "lr": 0.1}}
    return prepare(from_mapping({"course": {"name": name, "rounds": 3, **course}, "topology": {"n": 7}, **tables}))


def by_hand(setup, name):
    """FedAdam around the clients' training; the models of all rounds."""
    x, m, v, models = setup.model.initial, 0, 1e-6, []
    train = TrainSpec(steps=2, lr=0.1, proximal=0.5 * (name == "fedprox"))
    shares = {seat: len(shard) / sum(map(len, setup.shards.values())) for seat, shard in setup.shards.items()}
    controls = dict.fromkeys(shares, torch.zeros_like(x))
    for round in range(3):
        delta, control = 0, sum(shares[seat] * controls[seat] for seat in shares)
        for seat, shard in setup.shards.items():
            seed, drift = seed_of(setup.config.seed, "fit", round, seat), control - controls[seat]
            y = FitJob(x, setup.model, shard, train, seed, round, drift)().params
            delta += shares[seat] * (y - x)
            if name == "scaffold":
                controls[seat] = (x - y) / 0.2 - drift
        m, v = 0.9 * m + 0.1 * delta, 0.99 * v + 0.01 * delta**2
        x = x + 0.05 * m / (v.sqrt() + 1e-3)
        models.append(x)
    return models


@pytest.mark.parametrize(
    ("name", "more"),
    [
        *((name, {}) for name in ("fedavg", "fedopt", "scaffold", "hierarchical", "ditto")),
        ("fedprox", {"mu": 0.5}),
        ("fedbuff", {"goal": 6, "server_momentum": 0.9}),
        ("scaffold", {"coordinator": "elect"}),
    ],
)
def test_it_equals_a_hand_written_loop(name, more):
    setup = setup_of(name, **ADAM, **more)
    torch.testing.assert_close(simulate(setup).params, by_hand(setup, name)[-1], atol=1e-5, rtol=0)


def test_fedswa_averages_the_optimized_models():
    setup = setup_of("fedswa", **ADAM)
    kept = [x for round, x in enumerate(by_hand(setup, "fedswa")) if setup.config.course.is_averaged(round)]
    torch.testing.assert_close(simulate(setup).params, torch.stack(kept).mean(0), atol=1e-5, rtol=0)


@pytest.mark.parametrize("name", ["fedem", "pfedme", "fednova", "fedasync"])
def test_plain_sgd_scales_the_step_once(name):
    half = setup_of(name, rounds=1, server_optimizer="sgd", server_lr=0.5, server_momentum=0.0)
    whole = simulate(setup_of(name, rounds=1)).params
    torch.testing.assert_close(simulate(half).params, (half.model.initial + whole) / 2)


@pytest.mark.parametrize("name", ["scaffold", "fedbuff", "feddyn"])
def test_adam_alone_learns(name):
    assert p2pfl.simulate({"course": {"name": name, "server_optimizer": "adam"}}).rounds[-1].metrics["accuracy"] > 0.85


@pytest.mark.smoke
def test_its_moments_are_stored_beside_the_state_of_the_algorithm():
    setup = setup_of("scaffold", **ADAM)
    first, second = (setup.algorithm.play(setup.context(0, Inline()))[0]._central for _ in range(2))
    mean = torch.ones(2 * len(setup.model.initial))
    params = first.absorb(setup.model.initial, mean, 1.0, 0)
    second.resume(first.state())
    assert torch.equal(*(half.broadcast(half.absorb(params, mean, 1.0, 1), 2) for half in (first, second)))


@pytest.mark.parametrize(
    ("name", "course"),
    [
        *((name, {"server_optimizer": "adam"}) for name in ("local", "ifca", "gcfl", "fedavgm")),
        ("fedavg", {"server_lr": 0.5}),
        ("scaffold", {"server_momentum": 0.5}),
        ("fedavg", {"server_nesterov": True, **ADAM}),
        ("fedavg", {"server_schedule_rounds": 3, **ADAM}),
        ("fedavgm", {"server_beta2": 0.5}),
        ("fedopt", {"tau": 0.5, "server_tau": 0.1}),
    ],
)
def test_a_setting_without_effect_is_refused(name, course):
    with pytest.raises(ConfigError, match=rf"course\.{next(iter(course))}"):
        setup_of(name, **course)


def test_fields_of_the_same_names_keep_their_meaning():
    @dataclass(frozen=True)
    class Mine(FedAvgSettings):
        mu: float = 0.1
        server_optimizer: str = "rmsprop"
        server_lr: float = 0.0

    assert Mine().optimizer_layer() is None
