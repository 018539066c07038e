"""A client with its own function fails if its training has diverged, and its run folder keeps the last sound model."""

import asyncio
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from safetensors.numpy import load_file

import p2pfl
from tests.course.client.sites import client, hub

pytestmark = [pytest.mark.slow, pytest.mark.sockets]

MODEL = 'model.name = "{home}/task.py:Net"\n'
SERVER = 'topology.n = 2\n[course]\nname = "fedavg"\nrounds = 5\nevaluate = "none"\n'
PEERS = SERVER.replace("n = 2", "n = 3") + 'coordinator = "elect"\nserver_trains = false\n'
TASK = "import torch\ndef Net():\n    return torch.nn.ParameterDict({'weight': torch.zeros(4)})\n"


async def federation(home: Path, course: str, loss_in: Callable[[int], float]) -> list[BaseException | None]:
    """Run clients that add 1 to their weights in each round. Returns the error of each, from seat 1 on."""
    (home / "task.py").write_text(TASK)

    def fit(weights: dict[str, Any], round: int) -> Any:
        return {"weight": weights["weight"] + 1}, 50, {"loss": loss_in(round + 1)}

    code = ("--code", f"{home}/task.py:Net")
    async with hub(home, MODEL.format(home=home) + course, "--without-data", *code) as (address, run):
        seats = range(1, 3 if course == PEERS else 2)
        runs = [asyncio.create_task(client(home, seat, address, fit)) for seat in seats]
        await asyncio.wait([run, *runs])
        run.exception()  # the hub may fail too
    return [each.exception() for each in runs]


def kept_weight(home: Path, seat: int) -> float:
    (file,) = (home / str(seat)).glob("runs/*/model.safetensors")
    return float(load_file(file)["weight"][0])


@pytest.mark.parametrize("course", [SERVER, PEERS], ids=["server", "peers"])
@pytest.mark.parametrize("late_loss", [1e6, math.nan])
async def test_each_client_that_trains_fails(tmp_path: Path, course: str, late_loss: float) -> None:
    errors = await federation(tmp_path, course, lambda round: 1.0 if round < 4 else late_loss)
    for seat, error in enumerate(errors, 1):
        assert isinstance(error, p2pfl.CourseError) and "your learning rate" in str(error)
        assert kept_weight(tmp_path, seat) == pytest.approx(2)  # round 3 began with it


async def test_a_client_that_never_has_a_loss_has_not_diverged(tmp_path: Path) -> None:
    assert await federation(tmp_path, SERVER, lambda round: math.nan) == [None]
    assert kept_weight(tmp_path, 1) == pytest.approx(5)
