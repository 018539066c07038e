"""A client with its own function hears what an ordinary node prints."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import p2pfl
from p2pfl.course.building.notes import privacy_notes
from p2pfl.errors import CourseError, PolicyError
from p2pfl.privacy.gate import stored_words
from p2pfl.wire.reveals import Reveals
from tests.course.client.sites import Weights, adding, client, hub, sent
from tests.script.course_backend.test_trust import NOTED, WARNED

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]

COURSE = '[course]\nname = "fedavg"\nrounds = 2\n{course}\n[topology]\nn = 4\n[model]\nname = "logistic"\n{more}'


async def play(home: Path, course: str, *fits: Callable[..., Any], **options: Any) -> None:
    async with hub(home, course) as (address, run), asyncio.TaskGroup() as group:
        for seat, fit in enumerate(fits, 1):
            group.create_task(client(home, seat, address, fit, **options))
        await run


@pytest.mark.parametrize(
    ("course", "more"),
    [('privacy = "secagg"\nquorum = 0.9', ""), ("", '[privacy]\nmode = "cdp"\nepsilon = 8.0')],
    ids=["masked", "noise"],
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


PLAIN = COURSE.format(course='privacy = "plain"', more="")


def stored(home: Path) -> list[tuple[str, ...]]:
    return [stored_words(run.parent) for run in home.glob("*/runs/*/course.json")]


async def test_the_hubs_choice_of_no_masks_is_not_enough(tmp_path: Path) -> None:
    async with hub(tmp_path, PLAIN) as (address, _):
        with pytest.raises(PolicyError, match="--unmasked") as refusal:
            await client(tmp_path, 1, address, adding, unmasked=False)
    assert refusal.value.rules == ("unmasked",) and sent(tmp_path, 1) == {Reveals.REFUSAL}


async def test_an_accepted_word_is_stored_and_prints_nothing(tmp_path: Path, capsys, caplog) -> None:
    caplog.set_level("INFO")
    async with hub(tmp_path, PLAIN.replace("n = 4", "n = 2").replace("rounds", "server_trains = true\nrounds")) as up:
        await client(tmp_path, 1, up[0], adding, single_rows=True)
        await up[1]
    printed = "".join(capsys.readouterr()) + caplog.text
    assert "privacy is plain" not in printed and "unmasked" not in printed
    assert stored(tmp_path) == [("unmasked",)] * 2


async def test_an_update_of_few_rows_stays_without_a_policy_file(tmp_path: Path) -> None:
    async with hub(tmp_path, PLAIN.replace("n = 4", "n = 2")) as (address, _):
        with pytest.raises(CourseError, match="--min-rows 5"):
            await client(tmp_path, 1, address, lambda weights: (weights, 5, {}))
    assert Reveals.UPDATE not in sent(tmp_path, 1)


async def test_a_site_that_is_nearly_the_whole_secure_sum_stops_or_is_told(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog
) -> None:
    def giant(weights: Weights) -> Any:
        return adding(weights)[0], 100_000, {}

    course = COURSE.format(course='privacy = "secagg"', more="")
    (refusing := tmp_path / "refusing").mkdir()
    with pytest.RaisesGroup(pytest.RaisesExc(PolicyError, match="at least 99 % of the rows")):
        await play(refusing, course, adding, adding, giant)
    await play(tmp_path, course, adding, adding, giant, unequal_sums=True)
    assert (capsys.readouterr().out + caplog.text).count("of the weight of the masked sum of round 1") == 1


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
