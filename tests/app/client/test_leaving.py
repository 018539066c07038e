"""A loop of `p2pfl.join` that ends early leaves the model with weights of the course."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.app.client import arrivals
from p2pfl.app.client.arrivals import Arrivals
from p2pfl.errors import ConfigError
from p2pfl.rounds.server.client import Trainer
from tests.app.client.sites import files
from tests.app.client.test_training_loop import arrays, hub, mine
from tests.end_to_end.process import free_port

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]

COMMON = "now holds the global weights with which round 2 began"
SERVER = 'name = "fedavg"\nserver_trains = true'
PEERS = f'{SERVER}\ncoordinator = "elect"\nprivacy = "secagg+consistency"'


class EnoughError(Exception):
    """A script's own way out of its loop."""


@pytest.mark.costly
@pytest.mark.parametrize(
    "way",
    [
        "done, then break",
        "done, then raise",
        "break",
        "raise",
    ],
)
async def test_the_model_goes_back_to_the_start_of_its_round(
    way: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    model = arrays()
    async with hub(tmp_path) as (address, _):
        with suppress(EnoughError):
            async with p2pfl.join(address, model, **mine(tmp_path)) as rounds:
                async for round in rounds:
                    model["1.bias"][...] = round.number
                    if round.number == 1 or "done" in way:
                        round.done(5)
                    if round.number == 2 and "raise" in way:
                        raise EnoughError
                    if round.number == 2:
                        break
                assert model["1.bias"][0] == (1 if round.is_done else 2), "an open round keeps its training"
    assert model["1.bias"].tolist() == [1] * 10
    assert COMMON in caplog.text


@pytest.mark.smoke
@pytest.mark.parametrize("has_block", [False, True], ids=["for", "with"])
async def test_a_module_has_common_weights_right_after_a_plain_loop(has_block: bool, tmp_path: Path) -> None:
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

    def loop(rounds: Any) -> float:
        for round in rounds:
            model[1].bias.data.fill_(round.number)
            round.done(5)
            if round.number == 2:
                break
        return model[1].bias[0].item()

    def script() -> float:
        if not has_block:
            return loop(p2pfl.join(address, model, **mine(tmp_path)))
        with p2pfl.join(address, model, **mine(tmp_path)) as rounds:
            return loop(rounds)

    async with hub(tmp_path) as (address, _):
        assert await asyncio.to_thread(script) == 1


@pytest.mark.costly
async def test_a_diverged_model_goes_back_and_a_resized_one_keeps_its_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    async with hub(tmp_path) as (address, _):
        with pytest.raises(ConfigError, match="NaN"):
            async with p2pfl.join(address, model, **mine(tmp_path)) as rounds:
                round = await anext(rounds)
                model[1].bias.data.fill_(torch.nan)
                round.done(5)
        assert model[1].bias.isfinite().all()
        with pytest.raises(EnoughError):
            async with p2pfl.join(address, model, **mine(tmp_path)) as rounds:
                await anext(rounds)
                model[1].bias = nn.Parameter(torch.zeros(3))
                raise EnoughError
    assert "may still hold this site's own training" in caplog.text


class Sites:
    """Scripts of one course. In round r, seat s adds (s + 1) r to all weights, which begin at 0."""

    def __init__(self, home: Path, course: str, count: int = 3) -> None:
        self._home = home
        self._hub = f"127.0.0.1:{free_port()}"
        self._file = home / "course.toml"
        self._file.write_text(f'[course]\n{course}\nrounds = 4\nweights = "equal"\n[topology]\nn = {count}\n')

    async def script(
        self, seat: int, last: int | None, *, is_done: bool = False, pause: asyncio.Event | None = None
    ) -> tuple[float, float]:
        """Break in the training with the number `last`. Returns weight and bias. `pause`: awaited after each `done`."""
        model = nn.Linear(1, 1)
        for parameter in model.parameters():
            parameter.data.zero_()
        place = {"listen": ":0"} if seat else {"listen": self._hub, "course": self._file}
        trainings = 0
        async with p2pfl.join(self._hub, model, **place, **files(self._home, seat)) as rounds:
            async for round in rounds:
                trainings += 1
                for parameter in model.parameters():
                    parameter.data += (seat + 1) * round.number
                    parameter.grad = torch.zeros_like(parameter)
                torch.optim.SGD(model.parameters(), lr=0.0).step()  # Ditto wants to see a step
                if trainings != last or is_done:
                    round.done(20)
                if trainings == last:
                    break
                if pause is not None:
                    await pause.wait()
        return model.weight.item(), model.bias.item()


async def together(*scripts: Coroutine[Any, Any, tuple[float, float]]) -> list[tuple[float, float]]:
    async with asyncio.timeout(120), asyncio.TaskGroup() as group:
        tasks = [group.create_task(script) for script in scripts]
    return [task.result() for task in tasks]


@pytest.mark.costly
@pytest.mark.parametrize("course", [PEERS, f'{SERVER}\nprivacy = "secagg"'], ids=["peers", "server"])
@pytest.mark.parametrize("is_done", [False, True], ids=["before done", "after done"])
async def test_scripts_that_break_in_one_round_end_with_the_same_weights(
    course: str, is_done: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Round 2 reaches seat 2 only when seat 0 has left its loop, and has had time to say goodbye."""
    leaving, wait, model = set(), Arrivals.wait_for_others, Trainer._model

    async def noted(self: Arrivals, round: int) -> None:
        leaving.add(self._node.seat)
        await wait(self, round)

    async def late(self: Trainer, round: int, sent: Any, peer: Any) -> Any:
        if (self._learner.seat, round) == (2, 1):
            while 0 not in leaving:  # noqa: ASYNC110 - another thread sets it
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.5)
        return await model(self, round, sent, peer)

    monkeypatch.setattr(Arrivals, "wait_for_others", noted)
    monkeypatch.setattr(Trainer, "_model", late)
    sites = Sites(tmp_path, course)
    first, *others = await together(*(sites.script(seat, 2, is_done=is_done) for seat in range(3)))
    assert others == [first, first]
    assert first == pytest.approx((2, 2), abs=1e-3)
    assert caplog.text.count(COMMON) == 3
    assert "has not reached" not in caplog.text


async def test_a_busy_loop_still_gets_the_round_in_which_the_server_has_left(tmp_path: Path) -> None:
    sites, has_left = Sites(tmp_path, SERVER, 2), asyncio.Event()

    async def server() -> tuple[float, float]:
        weights = await sites.script(0, 2)
        has_left.set()
        return weights

    assert await together(server(), sites.script(1, 2, pause=has_left)) == [(1.5, 1.5)] * 2


@pytest.mark.costly
async def test_the_others_go_on_when_one_peer_breaks(tmp_path: Path) -> None:
    sites = Sites(tmp_path, PEERS, 4)
    left, *others = await together(sites.script(0, 2), *(sites.script(seat, None) for seat in (1, 2, 3)))
    assert left == pytest.approx((2.5, 2.5), abs=1e-3)
    assert others == [pytest.approx((2.5 + 3 * (2 + 3 + 4),) * 2, abs=1e-2)] * 3


async def test_a_script_leaves_though_its_round_never_reaches_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(arrivals, "_WAIT_SECONDS", 0.1)
    monkeypatch.setattr(Arrivals, "note_arrival", lambda self, round: None)
    sites = Sites(tmp_path, SERVER, 2)
    async with asyncio.timeout(120), asyncio.TaskGroup() as group:
        client = group.create_task(sites.script(1, None))
        assert await sites.script(0, 2) == (1.5, 1.5)
        client.cancel()
    assert "round 2 has not reached" in caplog.text


@pytest.mark.costly
@pytest.mark.parametrize(
    ("course", "last", "expected"),
    [
        pytest.param('name = "fedper"\nprivate = ["bias"]', 2, [(2.5, 2), (2.5, 3)], id="a private layer"),
        pytest.param('name = "ditto"', 3, [(2, 2), (3, 3)], id="ditto, in the personal training"),
        pytest.param('name = "ditto"', 4, [(2, 2), (3, 3)], id="ditto, in the common training"),
    ],
)
async def test_personal_weights_stay_personal(
    course: str, last: int, expected: list[tuple[float, float]], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    sites = Sites(tmp_path, course)
    async with asyncio.TaskGroup() as group:
        server = group.create_task(sites.script(0, None))  # it does not train
        assert await together(*(sites.script(seat, last, is_done=True) for seat in (1, 2))) == expected
        server.cancel()
    assert caplog.text.count("now holds this site's weights with which round 2 began") == 2
