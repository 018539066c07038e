"""Shared noise for single examples: a round is one noisy step on the examples of all clients."""

import math
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import pytest
import torch

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import Config
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.learn.noise.distributed import DistributedGradients
from p2pfl.privacy.gaussian import noise_multiplier
from p2pfl.privacy.noise import Keyed
from tests.benchmarks.private_heart import accuracy
from tests.course.hosting.kit import Sites, course, patients, played
from tests.sweeps import full

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")]

KEY = bytes(32)


def shared(source: str = "digits", noise: dict[str, Any] | None = None, **tables: dict[str, Any]) -> Config[Any]:
    usual = {
        "course": {"rounds": 1, "privacy": "secagg", "secagg": {"dropouts": 0.0}, "evaluate": "none"},
        "model": {"name": "logistic"},
        "train": {"lr": 0.5},
        "privacy": {"mode": "ddp", "unit": "example", "clip": 0.7, **(noise or {"epsilon": 1.0})},
    }
    return course(source, **{name: usual.get(name, {}) | tables.get(name, {}) for name in usual | tables})


def exact_step(setup: Setup) -> torch.Tensor:
    """The model after one step without noise, from the closed form of a linear model's gradients."""
    rows = torch.cat([shard.indices for shard in setup.shards.values()])
    x, y = setup.dataset.batch(rows)
    x, params = x.flatten(1), setup.model.initial
    errors = (x @ params[:-10].view(10, -1).T + params[-10:]).softmax(1) - torch.eye(10)[y]
    gradients = torch.cat([(errors[:, :, None] * x[:, None]).flatten(1), errors], 1)
    clipped = gradients * (0.7 / gradients.norm(dim=1, keepdim=True)).clamp(max=1)
    return params - 0.5 * (clipped.mean(0) + setup.config.train.weight_decay * params)


def test_a_round_is_one_clipped_step_on_all_examples_with_the_noise_that_was_charged() -> None:
    noise = {"noise_multiplier": 0.2, "deterministic_noise": True}
    setup = prepare(shared(noise=noise, partition={"scheme": "dirichlet"}, train={"weight_decay": 0.1}))
    sizes = [len(shard) for shard in setup.shards.values()]
    assert len(set(sizes)) > 1
    rest = (simulate(setup).params - exact_step(setup)) * sum(sizes) / 0.5
    assert float(rest.std()) == pytest.approx(0.2 * 0.7 * math.sqrt(3 / 2), rel=0.1)  # any two clients add enough
    report = setup.report()
    assert (report.unit, report.rounds) == ("an example", 1)


@pytest.mark.smoke
def test_a_person_with_many_rows_counts_once(tmp_path: Path) -> None:
    rows = (f"{n % 3},p{n},1,ill\n" * 4 for n in range(30))  # so all gradients are equal
    (file := tmp_path / "visits.csv").write_text("site,patient,age,diagnosis\n" + "".join(rows))
    data = {"person": "patient", "group": "site", "labels": ["ill", "well"]}
    noise = {"noise_multiplier": 0.01, "clip": 0.01, "deterministic_noise": True}
    setup = prepare(shared(str(file), noise, data=data, partition={"scheme": "natural"}))
    step = 0.5 * 0.01 / 4  # one clip for each person, divided by the rows
    assert float((simulate(setup).params - setup.model.initial).norm()) == pytest.approx(step, rel=0.01)


def test_one_example_moves_the_integers_by_no_more_than_is_charged() -> None:
    encoding = DistributedGradients(200, 4, clip=1.0, multiplier=20.0, bits=12)
    bound = math.sqrt(encoding.cost().curve[0]) * 20 * encoding.scale  # the curve at order 2 is (l2 / deviation)²
    draw, moves = torch.Generator().manual_seed(0), []
    for _ in range(50):
        others, one = 100 * torch.randn(200, generator=draw), torch.randn(200, generator=draw)
        first, second = (encoding.encode(each, KEY, Keyed(KEY))[:-1] for each in (others, others + one / one.norm()))
        moves.append(np.linalg.norm((second - first).view(np.int32)))
    assert encoding.scale < max(moves) <= bound


def test_the_multiplier_is_little_above_that_of_gaussian_noise() -> None:
    plan = prepare(shared(course={"rounds": 30})).budgets.plan(1)
    assert 1 < plan.multiplier / noise_multiplier(1.0, 1e-5, 30) < 1.25
    assert plan.total.epsilon(1e-5) <= 1.0


def test_a_sum_that_could_wrap_around_is_refused() -> None:
    encoding = DistributedGradients(1, 4, clip=1.0, multiplier=1.0)
    fitting = int(2**31 / 4 / encoding.scale) - 20
    encoding.check_examples(fitting, 4)
    words = encoding.encode(torch.tensor([float(fitting)]), KEY, Keyed(KEY))
    words[-1] = fitting
    assert encoding.mean(words * np.uint32(4), 4, KEY).vector[0] == pytest.approx(1.0, abs=1e-3)
    with pytest.raises(ConfigError, match=r"course\.secagg\.bits"):
        encoding.check_examples(fitting + 20, 4)


@pytest.mark.parametrize(
    ("tables", "field"),
    [
        ({"train": {"steps": 2}}, "train.steps"),
        ({"train": {"optimizer": "Adam"}}, "train.optimizer"),
        ({"nodes": {"1": {"train": {"lr": 0.1}}}}, "nodes"),
        ({"course": {"name": "fedprox"}}, "course.name"),
        ({"course": {"name": "dpsgd", "privacy": "secagg-hood", "secagg": {}}}, "among peers"),
    ],
)
def test_settings_that_one_step_would_ignore_are_refused(tables: dict[str, Any], field: str) -> None:
    with pytest.raises(ConfigError, match=field):
        prepare(shared(**tables))


async def test_hosts_with_tables_of_their_own_end_with_one_model(tmp_path: Path) -> None:
    data = {"labels": ["ill", "well"], "ranges": {"age": [0, 100], "pressure": [80, 200]}}
    files = {seat: patients(tmp_path / f"{seat}.csv", 30 + 20 * seat) for seat in range(4)}
    models = await played(Sites(tmp_path, shared(files.pop(0), course={"rounds": 2}, data=data)), files)
    assert all(torch.equal(model, models[0]) for model in models.values())


@pytest.mark.parametrize("protection", ["each example, ldp", full("each example, ddp")])
def test_four_hospitals_reach_0_70_at_epsilon_1(protection: str, tmp_path: Path) -> None:
    assert fmean(accuracy(protection, seed, tmp_path, deterministic_noise=True) for seed in range(6)) >= 0.70
