"""Scripts and applications hear what a node of the command line prints."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path

import pytest
from torch import nn

import p2pfl
from p2pfl.app.course.building.notes import privacy_notes
from tests.app.client.sites import files
from tests.app.client.test_training_loop import hub

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]

Site = Callable[..., Coroutine[None, None, None]]

COURSE = '[course]\nname = "fedavg"\nrounds = 2\n{course}\n[topology]\nn = 4\n[model]\nname = "logistic"\n{more}'


def train(model: nn.Module, examples: int) -> tuple[int, dict[str, float]]:
    for weights in model.parameters():
        weights.data += 0.01
    return examples, {"loss": 1.0}


async def script(home: Path, address: str, seat: int, examples: int = 20) -> None:
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    async with p2pfl.join(address, model, **files(home, seat)) as rounds:
        async for round in rounds:
            round.done(*train(model, examples))


async def application(home: Path, address: str, seat: int, examples: int = 20) -> None:
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    node = p2pfl.TrainingNode(address, model, lambda own, _: train(own, examples), folder=home / str(seat), seat=seat)
    async with node:
        await node.finished()


async def play(home: Path, course: str, *sites: Site) -> None:
    """Run a course whose hub is a node of the command line."""
    async with asyncio.timeout(120), hub(home, course) as (address, run), asyncio.TaskGroup() as group:
        for seat, site in enumerate(sites, 1):
            group.create_task(site(home, address, seat))
        await run


@pytest.mark.costly
@pytest.mark.parametrize(
    ("course", "more"),
    [("", ""), ('privacy = "secagg"\nquorum = 0.9', ""), ("", '[privacy]\nmode = "cdp"\nepsilon = 8.0')],
    ids=["plain", "masked", "noise"],
)
async def test_each_site_gets_the_notes_on_privacy(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog, course: str, more: str
) -> None:
    caplog.set_level("INFO")
    await play(tmp_path, COURSE.format(course=course, more=more), script, script, application)
    printed = capsys.readouterr().out.splitlines() + caplog.messages
    notes = privacy_notes(p2pfl.load_config(tmp_path / "course.toml"))
    assert notes
    assert [printed.count(f"note: {note}") for note in notes] == [3] * len(notes)


@pytest.mark.costly
@pytest.mark.parametrize("site", [script, application])
async def test_a_site_that_is_nearly_the_whole_secure_sum_is_told(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog, site: Site
) -> None:
    course = COURSE.format(course='privacy = "secagg"', more="")
    await play(tmp_path, course, script, script, partial(site, examples=100_000))
    assert (capsys.readouterr().out + caplog.text).count("of the weight of the masked sum of round 1") == 1
