"""One's own loop fails if its training has diverged, and its run folder keeps the last sound model."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

import p2pfl
from tests.app.client.sites import files
from tests.end_to_end.process import free_port

pytestmark = [pytest.mark.slow, pytest.mark.sockets]

SERVER = 'topology.n = 2\n[course]\nname = "fedavg"\nrounds = 5\n'
PEERS = 'topology.n = 3\n[course]\nname = "fedavg"\nrounds = 5\ncoordinator = "elect"\nserver_trains = true\n'


async def federation(home: Path, course: str, loss_in: Callable[[int], float]) -> list[BaseException | None]:
    """Run scripts that add 1 to their weights in each round. Returns the error of each seat."""
    hub, file = f"127.0.0.1:{free_port()}", home / "course.toml"
    file.write_text(course)

    async def script(seat: int, **options: Any) -> None:
        model = {"weight": np.zeros(4, np.float32)}
        async with p2pfl.join(hub, model, **files(home, seat), **options) as rounds:
            async for round in rounds:
                model["weight"] += 1
                round.done(50, {"loss": loss_in(round.number)})

    runs = [asyncio.create_task(script(0, listen=hub, course=file))]
    runs += [asyncio.create_task(script(seat, listen=":0")) for seat in range(1, 3 if course == PEERS else 2)]
    async with asyncio.timeout(120):
        await asyncio.wait(runs)
    return [run.exception() for run in runs]


def kept_weight(home: Path, seat: int) -> float:
    (file,) = (home / str(seat)).glob("runs/*/model.safetensors")
    return float(load_file(file)["weight"][0])


@pytest.mark.costly
@pytest.mark.parametrize("course", [SERVER, PEERS], ids=["server", "peers"])
@pytest.mark.parametrize("late_loss", [1e6, math.nan])
async def test_each_script_that_trains_fails(tmp_path: Path, course: str, late_loss: float) -> None:
    errors = await federation(tmp_path, course, lambda round: 1.0 if round < 4 else late_loss)
    for seat in range(course == SERVER, len(errors)):
        assert isinstance(errors[seat], p2pfl.CourseError) and "your learning rate" in str(errors[seat])
        assert kept_weight(tmp_path, seat) == pytest.approx(2)  # round 3 began with it


async def test_a_script_that_never_has_a_loss_has_not_diverged(tmp_path: Path) -> None:
    assert await federation(tmp_path, SERVER, lambda round: math.nan) == [None, None]
    assert kept_weight(tmp_path, 1) == pytest.approx(5)
