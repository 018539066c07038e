"""Scripts and applications train in an elected course, and go on when the script that began it is killed."""

from __future__ import annotations

import asyncio
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from torch import nn

import p2pfl
from p2pfl.app.client.training_loop import Round
from p2pfl.wire.reveals import Reveals
from tests.app.client.sites import files, rows, sent
from tests.end_to_end.process import free_port

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]

ROUNDS, FATAL = 6, 3
COURSE = f"""
[course]
name = "fedavg"
rounds = {ROUNDS}
coordinator = "elect"
server_trains = true
weights = "equal"
rejoin_seconds = 1
privacy = "{{privacy}}"
[topology]
{{topology}}
"""
AUTHOR = f"""
import os, signal, sys, torch, p2pfl
model = torch.nn.Linear(1, 1)
model.bias.data[:] = 0
for round in p2pfl.join(model=model, course="course.toml", listen=sys.argv[1], identity="key", runs="runs"):
    if round.number == {FATAL}:
        os.kill(os.getpid(), signal.SIGKILL)
    model.bias.data += round.number / 10
    round.done(20)
"""


def train(model: nn.Linear, round: Round, seat: int) -> tuple[int, dict[str, float]]:
    """In round r, the mean step of all four sites is 0.25 r, and that of the three survivors 0.3 r."""
    model.bias.data += (seat + 1) * round.number / 10
    return 20, {"loss": 1.0}


async def script(home: Path, hub: str, seat: int) -> float:
    model = nn.Linear(1, 1)
    async with p2pfl.join(hub, model, **files(home, seat)) as rounds:
        async for round in rounds:
            round.done(*train(model, round, seat))
    return model.bias.item()


async def application(home: Path, hub: str, seat: int) -> float:
    options: dict[str, Any] = {"folder": home / str(seat), "seat": seat}
    async with p2pfl.TrainingNode(hub, nn.Linear(1, 1), partial(train, seat=seat), **options) as node:
        await node.finished()
    assert (node.is_over, node.round) == (True, ROUNDS)
    return node.model.bias.item()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("privacy", "topology"),
    [
        ("secagg+consistency", "n = 4"),
        pytest.param("plain", "n = 4", marks=pytest.mark.full),
        pytest.param("secagg+consistency", "open = true\nleast = 4", marks=pytest.mark.full),
    ],
)
@pytest.mark.preloaded
async def test_the_others_finish_when_the_first_script_is_killed(tmp_path: Path, privacy: str, topology: str) -> None:
    (tmp_path / "course.toml").write_text(COURSE.format(privacy=privacy, topology=topology))
    hub = f"127.0.0.1:{free_port()}"
    author = await asyncio.create_subprocess_exec(sys.executable, "-c", AUTHOR, hub, cwd=tmp_path)
    try:
        async with asyncio.timeout(120), asyncio.TaskGroup() as group:
            sites = {1: application, 2: script, 3: script}
            ends = [group.create_task(site(tmp_path, hub, seat)) for seat, site in sites.items()]
    finally:
        if author.returncode is None:
            author.kill()
        await author.wait()
    (bias,) = {end.result() for end in ends}
    assert bias == pytest.approx(0.25 * sum(range(FATAL)) + 0.3 * sum(range(FATAL, ROUNDS + 1)), abs=1e-3)
    for seat in sites:
        assert [(row["round"], row["metrics"]["train_loss"]) for row in rows(tmp_path, seat)] == [
            (number + 1, pytest.approx(1.0, abs=0.5)) for number in range(ROUNDS)
        ]
    assert (Reveals.UPDATE in sent(tmp_path, 3)) == (privacy == "plain")


@pytest.mark.costly
async def test_each_peer_evaluates_for_itself_and_a_failure_of_that_stops_nothing(tmp_path: Path) -> None:
    hub, file = f"127.0.0.1:{free_port()}", tmp_path / "course.toml"
    file.write_text(COURSE.format(privacy="secagg+consistency", topology="n = 4"))

    def evaluate(model: nn.Linear, seat: int) -> tuple[int, dict[str, float]]:
        model.eval()
        return 20, {"loss": 1 / (seat - 2), "bias": model.bias.item()}  # it fails in seat 2

    async def site(seat: int) -> float:
        model = nn.Linear(1, 1)
        options = files(tmp_path, seat) | ({"listen": ":0"} if seat else {"listen": hub, "course": file})
        async with p2pfl.join(
            hub, model, evaluate=partial(evaluate, seat=seat) if seat < 3 else None, **options
        ) as run:
            async for round in run:
                assert model.training
                round.done(*train(model, round, seat))
        return model.bias.item()

    async with asyncio.timeout(120), asyncio.TaskGroup() as group:
        ends = [group.create_task(site(seat)) for seat in range(4)]
    (bias,) = {end.result() for end in ends}
    last = [rows(tmp_path, seat, "local.jsonl")[-1] for seat in (0, 1, 3)]
    expected = [{"loss": -0.5, "bias": bias}, {"loss": -1.0, "bias": bias}, {"train_loss": 1.0}]
    assert last == [{"round": ROUNDS, "metrics": metrics} for metrics in expected]
    assert not any("bias" in row["metrics"] for row in rows(tmp_path, 1))
    assert sent(tmp_path, 1) == sent(tmp_path, 3), "a peer that measures sends nothing more"


@pytest.mark.costly
async def test_a_script_that_has_finished_hands_the_result_to_one_that_missed_the_end(tmp_path: Path) -> None:
    hub, file = f"127.0.0.1:{free_port()}", tmp_path / "course.toml"
    file.write_text(COURSE.format(privacy="plain", topology="n = 3"))

    async def site(seat: int, leaves_in: int | None = None) -> float:
        model = nn.Linear(1, 1)
        options = files(tmp_path, seat) | ({} if seat else {"listen": hub, "course": file})
        async with p2pfl.join(hub, model, **options) as run:
            async for round in run:
                if round.number == leaves_in:
                    break
                round.done(*train(model, round, seat))
        return model.bias.item()

    async with asyncio.timeout(90):
        async with asyncio.TaskGroup() as group:
            ends = [group.create_task(each) for each in (site(0), site(1), site(2, FATAL))]
        result, same, early = (end.result() for end in ends)
        assert result == same != early
        finished = asyncio.create_task(site(1))  # the author stays away
        try:
            assert await site(2) == result
        finally:
            finished.cancel()
            await asyncio.wait([finished])
