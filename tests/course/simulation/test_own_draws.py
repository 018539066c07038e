"""An own algorithm that draws random numbers, and remembers a convolution."""

import random
from pathlib import Path

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.algorithms import Averaging, FedAvgSettings, Strategy, Trained, Training, server_algorithm
from p2pfl.course.simulation.checkpoint import Checkpoint

pytestmark = pytest.mark.slow


class Drawing(Training):
    async def train(self, learner, received, round):
        return Trained(torch.randn_like(received) + random.random() + np.random.rand(), 1, 1.0)


DRAWING = server_algorithm(
    "drawing", FedAvgSettings, lambda learner, _: Strategy(learner.parts, learner.parts, Averaging, Drawing)
)


def drawn(seed: int) -> torch.Tensor:
    data = torch.eye(4).repeat(10, 1), torch.arange(40) % 2
    settings = {"topology.n": 3, "seed": seed}
    return p2pfl.simulate(model="logistic", data=data, algorithm=DRAWING, rounds=2, settings=settings).params


def test_the_seed_decides_what_an_own_algorithm_draws() -> None:
    before = torch.random.get_rng_state()
    first = drawn(1)
    assert torch.equal(torch.random.get_rng_state(), before)
    torch.rand(1)
    assert torch.equal(drawn(1), first)
    assert not torch.allclose(drawn(2), first, atol=0.1)


def test_a_remembered_convolution_is_saved(tmp_path: Path) -> None:
    weight = torch.arange(108.0).view(4, 3, 3, 3).contiguous(memory_format=torch.channels_last)
    Checkpoint(roles={1: [{"previous": weight}]}).save(tmp_path)
    assert torch.equal(Checkpoint.load(tmp_path).roles[1][0]["previous"], weight)
