"""Courses with an elected leader, on hosts with virtual time: what their nodes show, and who comes and goes."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from p2pfl.course.config import Config
from p2pfl.journal.json_lines import rows_of
from p2pfl.results.status_text import status_text
from tests.course.hosting.kit import course
from tests.course.hosting.test_open_entry import running

pytestmark = pytest.mark.slow


def elected(topology: dict[str, Any], **settings: Any) -> Config[Any]:
    usual = {"coordinator": "elect", "server_trains": True, "rounds": 20, "rejoin_seconds": 1}
    return course(course=usual | settings, topology=topology, model={"name": "logistic"})


async def test_a_follower_shows_each_round_although_it_is_not_always_asked(tmp_path: Path) -> None:
    async with running(tmp_path, elected({"n": 4}, fraction=0.3)) as sites:
        for name in ("hub", "a", "b", "c"):
            sites.start(name)
        await sites.round("hub", 2)
        for number in range(2, 12):
            await sites.round("hub", number + 1)
            status = sites.boards["a"].status()
            assert status.state == "running" and status.round >= number - 1
        assert len({await task for task in sites.tasks.values()}) == 1
    (recorded,) = (tmp_path / "a").glob("*/metrics.jsonl")
    assert [row["round"] for row in rows_of(recorded.read_bytes())] == list(range(1, 21))


async def test_a_minority_says_whom_it_waits_for(tmp_path: Path) -> None:
    async with running(tmp_path, elected({"n": 4})) as sites:
        for name in ("hub", "ann", "bob", "cleo"):
            sites.start(name)
        await sites.round("ann", 4)
        await sites.stop("hub", kill=True)
        await sites.stop("cleo", kill=True)
        await asyncio.sleep(20)
        status = sites.boards["ann"].status()
        assert status.state == "waiting" and "cleo" in status.detail and "hub" in status.detail
        sites.start("cleo", "bob")
        assert len({await task for task in sites.tasks.values()}) == 1


async def test_an_open_course_outlives_the_nodes_that_began_it(tmp_path: Path) -> None:
    async with running(tmp_path, elected({"open": True, "least": 3}, rounds=45)) as sites:
        for name in ("hub", "ann", "bob"):
            sites.start(name)
        await sites.round("ann", 4)
        await sites.stop("hub", kill=True)
        for newcomer, contact, leaver in (("cleo", "ann", "ann"), ("dan", "cleo", "bob")):
            sites.start(newcomer, contact)
            await sites.round(newcomer, sites.boards[contact].tracker.round + 10)
            await sites.stop(leaver)
        sites.start("ann", "dan")
        await sites.round("ann", sites.boards["dan"].tracker.round + 8)
        for name in sites.tasks:
            shown = status_text(sites.boards[name].status())
            assert all(other in shown for other in sites.tasks if other != name), shown
        assert len({await task for task in sites.tasks.values()}) == 1
    assert len(list((tmp_path / "ann").glob("fedavg*"))) == 1
    assert not [line for lines in sites.lines.values() for line in lines if "WARNING" in line]
