"""`p2pfl.join`: the user's own loop plays a course with a server in this process."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from torch import nn

import p2pfl
from p2pfl.app.host.options import host_command
from p2pfl.app.host.trainer_node import TrainerNode
from p2pfl.errors import ConfigError
from p2pfl.rounds.seeds import seed_of
from p2pfl.wire.session import MAX_PAUSE_SECONDS, Session
from tests.chaos.record import committed
from tests.end_to_end.process import places

COURSE = """
[course]
name = "fedavg"
rounds = 3
evaluate = "both"
[topology]
n = 2
[model]
name = "logistic"
[train]
lr = 0.5
"""

pytestmark = [pytest.mark.slow, pytest.mark.sockets]


@asynccontextmanager
async def hub(folder: Path, course: str = COURSE, *more: str) -> AsyncIterator[tuple[str, asyncio.Task[Any]]]:
    """The address of a server that plays the course, and its run."""
    file = folder / "course.toml"
    file.write_text(course)
    options = ["--course", str(file), "--listen", ":0", *places(folder / "hub"), "--compute", "inline", *more]
    host = TrainerNode(*host_command(options))
    run = asyncio.create_task(host.run())
    try:
        while not host.node.addresses:
            await host.node.change()
        yield host.node.addresses[0], run
    finally:
        run.cancel()
        await asyncio.wait([run])


def mine(folder: Path) -> dict[str, Any]:
    return {"identity": folder / "client.key", "runs": folder / "runs"}


def arrays() -> dict[str, Any]:
    return {"1.weight": np.zeros((10, 64)), "1.bias": np.zeros(10, np.float32)}


def folder_of(path: Path) -> dict[str, Any]:
    return json.loads((path / "report.json").read_bytes())


async def test_a_loop_with_async_trains_evaluates_and_ends_with_the_final_model(tmp_path: Path) -> None:
    model, seen, asked = arrays(), [], []

    def evaluate(given: Any) -> tuple[int, dict[str, float]]:
        asked.append(given["1.bias"][0])
        return 7, {"accuracy": 0.25, "unknown": 1.0}

    async with hub(tmp_path) as (address, run):
        async with p2pfl.join(address, model, evaluate=evaluate, **mine(tmp_path)) as rounds:
            assert (rounds.seat, rounds.settings.lr) == (1, 0.5)
            async for round in rounds:
                seen.append((round.number, round.rounds, round.settings.lr, repr(round)))
                model["1.bias"][...] = round.number
                round.done(5, {"loss": 0.5, "mine": torch.tensor(2.0, requires_grad=True)})
        told = await run
    assert seen == [(number, 3, 0.5, f"<Round {number} of 3>") for number in (1, 2, 3)]
    assert asked == [1, 2, 3], "the model of the server after each round"
    assert rounds.is_over
    assert model["1.bias"].tolist() == [3] * 10
    final = load_file(rounds.folder / "model.safetensors")
    assert np.array_equal(final["1.bias"], model["1.bias"])
    assert folder_of(told.path)["model_hash"] == folder_of(rounds.folder)["model_hash"]
    figures = folder_of(told.path)["metrics"]
    assert (figures["train_loss"], figures["client_accuracy"]) == (0.5, 0.25)
    rows = [json.loads(line) for line in (rounds.folder / "metrics.jsonl").read_text().splitlines()]
    assert [row["metrics"] for row in rows] == [{"loss": 0.5, "mine": 2.0}] * 3
    assert json.loads((rounds.folder / "run.json").read_bytes())["ended"]


@pytest.mark.costly
@pytest.mark.parametrize(("step", "examples", "warnings"), [(0, 5, 1), (0, 0, 0), (1, 5, 0)])
async def test_an_update_of_zero_is_warned_of_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, step: int, examples: int, warnings: int
) -> None:
    model = arrays()
    async with hub(tmp_path) as (address, _), p2pfl.join(address, model, **mine(tmp_path)) as rounds:
        async for round in rounds:
            model["1.bias"] += step
            round.done(examples)
            if not examples:  # the server would wait for a client that has some
                break
    assert caplog.text.count("exactly zero") == warnings


async def test_a_plain_loop_resumes_after_an_error(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The run stays unfinished, whatever ends the loop. The server goes on without a client that says goodbye."""
    trained = []

    def script(end: int) -> p2pfl.app.client.training_loop.Rounds:
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
        rounds = p2pfl.join(address, model, **mine(tmp_path))
        for round in rounds:
            if round.number == end:
                raise KeyboardInterrupt
            trained.append(round.number)
            with torch.no_grad():
                model[1].bias.fill_(torch.rand(1).item())
            round.done(5, {"loss": 1 / round.number})
        assert torch.equal(model[1].bias, torch.from_numpy(load_file(rounds.folder / "model.safetensors")["1.bias"]))
        return rounds

    async with hub(tmp_path, COURSE.replace("rounds = 3", "rounds = 6")) as (address, run):
        for end in (2, 4):
            with pytest.raises(KeyboardInterrupt):
                await asyncio.to_thread(script, end)
        rounds = await asyncio.to_thread(script, 0)
        await run
    assert trained == [number for number, round in committed(tmp_path / "hub").items() if round.seats == (1,)]
    assert trained[0] == 1
    assert trained[-1] == 6
    rows = [json.loads(line) for line in (rounds.folder / "metrics.jsonl").read_text().splitlines()]
    assert [row["round"] for row in rows] == trained
    assert "the course lets clients evaluate, but this client does not" in caplog.text
    assert "leaves before the end of the course; start the program again" in caplog.text


async def test_forked_processes_do_not_hold_the_locks_of_the_client(tmp_path: Path) -> None:
    """The workers of a DataLoader may outlive a killed program, which then must find its key and its run free."""

    def held(process: int) -> set[Path]:
        return {Path(os.path.realpath(file)) for file in Path(f"/proc/{process}/fd").iterdir()}

    def locked(process: int) -> list[Path]:
        files = [file for file in Path(f"/proc/{process}/fd").iterdir() if file.resolve().is_relative_to(tmp_path)]
        return [file.resolve() for file in files if "lock:" in Path(f"/proc/{process}/fdinfo/{file.name}").read_text()]

    async with hub(tmp_path) as (address, _), p2pfl.join(address, arrays(), **mine(tmp_path)):
        (run,) = (tmp_path / "runs").glob("fedavg-*")
        # The client's thread may be reading another file at the fork, but it keeps only these open.
        kept = {tmp_path / "client.key", run / "log.txt", run / "metrics.jsonl", run / "sent.jsonl"}
        ready, waiting = os.pipe(), os.pipe()
        if (child := os.fork()) == 0:
            os.write(ready[1], b"1")
            os.read(waiting[0], 1)
            os._exit(0)
        os.read(ready[0], 1)
        try:
            assert kept <= held(os.getpid())
            assert kept.isdisjoint(held(child))
            assert locked(child) == []
        finally:
            os.write(waiting[1], b"1")
            os.waitpid(child, 0)  # noqa: ASYNC222 - it ends at once
            for end in (*ready, *waiting):
                os.close(end)


async def test_a_late_update_is_left_out_and_the_client_goes_on(tmp_path: Path) -> None:
    """The server needs one of two clients for a round. One of them trains until the other one is in round 3."""
    begun, ahead, seen = asyncio.Event(), asyncio.Event(), list[int]()
    course = COURSE.replace("n = 2", "n = 3").replace("rounds = 3", "rounds = 4\nquorum = 0.5")

    async def slow(address: str) -> None:
        async with p2pfl.join(address, arrays(), identity=tmp_path / "slow.key", runs=tmp_path / "slow") as rounds:
            async for round in rounds:
                seen.append(round.number)
                begun.set()
                await ahead.wait()
                round.done(5)
        assert rounds.is_over

    async with hub(tmp_path, course) as (address, run), asyncio.TaskGroup() as group:
        group.create_task(slow(address))
        async with p2pfl.join(address, arrays(), **mine(tmp_path)) as rounds:
            async for round in rounds:
                await begun.wait()  # or round 1 may end before the slow client has taken it
                if round.number == 3:
                    ahead.set()
                round.done(5)
        await run
    assert seen[0] == 1
    assert seen == sorted(set(seen))


@pytest.mark.costly
async def test_a_loop_announces_that_it_may_hold_the_gil(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    announced, pause = [], Session.pause
    monkeypatch.setattr(Session, "pause", lambda session, seconds: announced.append(seconds) or pause(session, seconds))
    async with hub(tmp_path) as (address, _), p2pfl.join(address, arrays(), **mine(tmp_path)):
        assert MAX_PAUSE_SECONDS in announced


@pytest.mark.costly
async def test_mistakes_in_a_loop(tmp_path: Path) -> None:
    model = arrays()
    async with hub(tmp_path) as (address, _):
        with pytest.raises(ConfigError, match=r"the course's model has 1.bias \(10,\), which your model lacks"):
            async with p2pfl.join(address, {"1.weight": np.zeros((10, 64))}, **mine(tmp_path)):
                pass
        with pytest.raises(ConfigError, match=r"round 1 has ended without an update; call round.done"):
            async with p2pfl.join(address, model, **mine(tmp_path)) as rounds:
                async for round in rounds:
                    for wrong in (-1, 2.5, None):
                        with pytest.raises(ConfigError, match=f"num_examples is {wrong}; it must be the number of"):
                            round.done(wrong)
                    with pytest.raises(ConfigError, match="the metric 'loss' is 'low'; it must be a number"):
                        round.done(5, {"loss": "low"})
                    model["1.bias"][0] = np.nan
                    with pytest.raises(ConfigError, match=r"NaN or infinite.*round 1.*1\.(weight|bias)"):
                        round.done(5)
        with pytest.raises(ConfigError, match=r"round \d is done already"):
            async with p2pfl.join(address, model, **mine(tmp_path)) as rounds:
                async for round in rounds:
                    round.done(5)
                    round.done(5)
        with pytest.raises(ConfigError, match=r"evaluate returned 0.5; it must return the number of examples and a"):
            async with p2pfl.join(address, model, evaluate=lambda _: 0.5, **mine(tmp_path)) as rounds:
                async for round in rounds:
                    round.done(5)


@pytest.mark.smoke
def test_mistakes_before_a_loop(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="peers is empty; give the address"):
        p2pfl.join((), arrays())
    with pytest.raises(ConfigError, match="no trainable parameter"):
        p2pfl.join("hub:7700", nn.Flatten())
    with pytest.raises(ConfigError, match="has no seat in a running course; use `with"):
        _ = p2pfl.join("hub:7700", arrays()).seat
    (tmp_path / "broken.key").write_text("nothing")
    with (
        pytest.raises(p2pfl.IdentityError, match=r"broken\.key"),
        p2pfl.join("hub:7700", arrays(), identity=tmp_path / "broken.key"),
    ):
        pass


@pytest.mark.costly
async def test_the_server_cannot_compute_what_a_loop_draws(tmp_path: Path) -> None:
    async def drawn(name: str, **policy: Any) -> list[float]:
        """What a loop draws in three rounds and evaluations. It is stopped in the second round, which it repeats."""
        (folder := tmp_path / name).mkdir()
        found, model = [], arrays()

        def evaluate(_: Any) -> tuple[int, dict[str, float]]:
            found.append(torch.randn(()).item())
            return 20, {}

        async with hub(folder, COURSE.replace("rounds = 3", "rounds = 3\nmin_clients = 1")) as (address, run):
            for last in (2, None):
                async with p2pfl.join(address, model, evaluate=evaluate, **mine(tmp_path), **policy) as rounds:
                    async for round in rounds:
                        found.append(torch.randn(()).item())
                        if round.number == last:
                            break
                        model["1.bias"][...] = round.number
                        round.done(20)
            await run
        assert found.pop(2) == found[2]
        return found

    public = await drawn("public", seeds="course")
    assert public[0] == torch.randn((), generator=torch.Generator().manual_seed(seed_of(0, "fit", 0, 1))).item()
    first, second = await drawn("first"), await drawn("second")
    assert len({*public, *first, *second}) == 4 + 6 + 6, "equal noise in two runs would cancel"
