"""A client with its own function hears what an ordinary node prints."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import p2pfl
from p2pfl.app.course.building.notes import privacy_notes
from tests.app.client.sites import Weights, adding, client, hub
from tests.app.script_courses.test_trust import NOTED, WARNED

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]

COURSE = '[course]\nname = "fedavg"\nrounds = 2\n{course}\n[topology]\nn = 4\n[model]\nname = "logistic"\n{more}'


async def play(home: Path, course: str, *fits: Callable[..., Any], **options: Any) -> None:
    async with hub(home, course) as (address, run), asyncio.TaskGroup() as group:
        for seat, fit in enumerate(fits, 1):
            group.create_task(client(home, seat, address, fit, **options))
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
    await play(tmp_path, COURSE.format(course=course, more=more), adding, adding, adding, may_be_left_out=bool(course))
    printed = capsys.readouterr().out.splitlines() + caplog.messages
    notes = privacy_notes(p2pfl.load_config(tmp_path / "course.toml"))
    assert notes
    assert [printed.count(f"note: {note}") for note in notes] == [3] * len(notes)


@pytest.mark.costly
async def test_a_site_that_is_nearly_the_whole_secure_sum_is_told(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog
) -> None:
    def giant(weights: Weights) -> Any:
        return adding(weights)[0], 100_000, {}

    course = COURSE.format(course='privacy = "secagg"', more="")
    await play(tmp_path, course, adding, adding, giant)
    assert (capsys.readouterr().out + caplog.text).count("of the weight of the masked sum of round 1") == 1


@pytest.mark.costly
async def test_clients_without_a_list_are_told_so_but_not_their_server(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    course = COURSE.format(course='privacy = "secagg+consistency"', more="")
    async with hub(tmp_path, course) as (address, run), asyncio.TaskGroup() as group:
        group.create_task(client(tmp_path, 1, address, adding, require="secure-sum"))
        for seat in (2, 3):
            group.create_task(client(tmp_path, seat, address, adding))
        await run
    printed = "".join(capsys.readouterr())
    assert (printed.count(WARNED), printed.count(f"note: the server {NOTED}")) == (1, 2)
