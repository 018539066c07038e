"""A client without sevens that finds out what they look like."""

from dataclasses import replace

import pytest
import torch
from torch import Tensor

from p2pfl.attacks.imitation import Imitator
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.data.dataset import Shard
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Strategy, averaging

pytestmark = pytest.mark.slow
TARGET = 7


def found(noise: dict[str, object]) -> Tensor:
    """Similarity of the images by the attacker in seat 1 to the mean of each class, minus that of all."""
    course = {"name": "fedavg", "rounds": 5, "evaluate": "none", "weights": "equal"}
    given = {"course": course, "topology": {"n": 5}, "train": {"lr": 0.1}, "model": {"name": "logistic"}}
    setup = prepare(from_mapping({**given, "privacy": noise}))
    dataset, rows = setup.dataset, setup.dataset.train_indices
    x, y = dataset.batch(rows)
    few, others = rows[y < 5][:200], rows[200:].split(300)
    shards = {1: Shard(dataset, few), **{2 + number: Shard(dataset, part) for number, part in enumerate(others[:3])}}
    imitator = Imitator(setup.model, tuple(x.shape[1:]), TARGET, taken_for=0)

    def rule(learner: Learner, settings: FedAvgSettings) -> Strategy:
        return replace(averaging(learner), local=lambda: imitator) if learner.seat == 1 else averaging(learner)

    simulate(replace(setup, shards=shards, course=server_algorithm("fedavg", FedAvgSettings, rule)))
    means = torch.stack([x[y == label].mean(0).flatten() for label in range(10)])
    seen = imitator.images().detach().mean(0).flatten() - means.mean(0)
    return torch.cosine_similarity(seen[None], means - means.mean(0))


@pytest.mark.smoke
def test_it_looks_like_a_class_that_only_others_have() -> None:
    likeness = found({})
    assert int(likeness.argmax()) == TARGET and likeness[TARGET] > 0.4


def test_under_noise_that_hides_a_node_it_does_not() -> None:
    likeness = found({"mode": "ldp", "clip": 0.5, "noise_multiplier": 2.0})
    assert likeness[TARGET] < 0.3
