"""A model with several outputs, and an own algorithm that draws random numbers, on real processes."""

from pathlib import Path

import pytest

from tests.end_to_end.process import node

pytestmark = [pytest.mark.slow, pytest.mark.sockets]

SOURCE = """
import torch
from p2pfl.algorithms import Averaging, FedAvgSettings, Strategy, Trained, Training, server_algorithm

torch.seed()  # the processes of tests are forks, which would all draw the same numbers

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(64, 10)

    def forward(self, x):
        return x.flatten(1), super().forward(x.flatten(1))

class Drawing(Training):
    async def train(self, learner, received, round):
        found = await learner.fit(received, round)
        return Trained(received + 0.01 * torch.randn_like(received), found.num_examples, found.loss)

def strategy(learner, settings):
    return Strategy(learner.parts, learner.parts, Averaging, Drawing)

MINE = server_algorithm("mine", FedAvgSettings, strategy)
"""


async def test_the_seed_of_a_course_does_not_give_away_the_noise_of_an_own_algorithm(tmp_path: Path) -> None:
    (file := tmp_path / "mine.py").write_text(SOURCE)
    (course := tmp_path / "course.toml").write_text(
        f'course = {{name = "{file}:MINE", rounds = 1}}\nmodel = {{name = "{file}:Net", scores = 1}}\n'
        'topology.n = 2\ndata.source = "digits"\n'
    )
    code = "--code", f"{file}:MINE", f"{file}:Net"

    async def trained(name: str) -> bytes:
        async with (
            node(tmp_path / f"{name}-hub", "--course", str(course), *code, "--listen", ":0") as hub,
            node(tmp_path / f"{name}-client", "--peers", await hub.address(), *code) as client,
        ):
            assert [await hub.end(), await client.end()] == [0, 0]
        assert "accuracy" in str(await hub.row("round"))
        return next((tmp_path / f"{name}-hub").rglob("model.safetensors")).read_bytes()

    assert await trained("first") != await trained("second")
