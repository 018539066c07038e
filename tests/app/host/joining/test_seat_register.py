"""Any member of an open course with an elected server gives seats, and no seat ever changes hands."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from p2pfl.app.host.joining.seat_register import SeatRegister
from p2pfl.errors import ConfigError
from p2pfl.journal.certificate import Certificate
from p2pfl.node.events import CourseEnded
from p2pfl.node.node import Node
from p2pfl.rounds.durable import RoundCommitted
from tests.app.host.kit import Sites, course


@pytest.fixture
def sites(tmp_path: Path) -> Sites:
    elected = {"coordinator": "elect", "server_trains": True}
    return Sites(tmp_path, course(course=elected, topology={"open": True}, model={"name": "logistic"}))


async def seat(sites: Sites, node: Node, contact: str = "hub", **options: object) -> int:
    return (await sites.enrol(node, peers=(contact,), **options)).kept.mark.seat


async def watching(node: Node) -> asyncio.Task[ConfigError | None]:
    """Start the watch of a node, and let it look once."""
    task = asyncio.create_task(next(role for role in node.roles if isinstance(role, SeatRegister)).watch(node))
    await asyncio.sleep(1)
    node.emit(CourseEnded(0, "any event"))
    await asyncio.sleep(1)
    return task


async def test_newcomers_get_the_parts_that_nobody_trains_on(sites: Sites) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(sites.node("a"))
        async with sites.node("hub") as hub:
            await sites.enrol(hub)
            assert await seat(sites, a) == 1
        later = [await seat(sites, await stack.enter_async_context(sites.node(n, peers=("a",))), "a") for n in "bcd"]
    assert sorted(each % 4 for each in later) == [0, 2, 3] and 0 not in later


@pytest.mark.slow
@pytest.mark.parametrize("wanted", [0, 7])
async def test_the_seat_of_a_dead_node_stays_taken_after_a_restart_and_at_a_newcomer(sites: Sites, wanted: int) -> None:
    async with sites.node("hub") as hub, sites.node("a") as a, sites.node("giver") as giver:
        await sites.enrol(hub)
        assert [await seat(sites, a), await seat(sites, giver)] == [1, 2]
        async with sites.node("dead", peers=("giver",)) as dead:
            await seat(sites, dead, "giver", seat=7)
            (await watching(a)).cancel()
    async with sites.node("b", peers=("a",)) as b, sites.node("c", peers=("b",)) as c:
        async with sites.node("hub") as hub, sites.node("a") as a:
            await sites.enrol(hub)
            await seat(sites, a)
            await seat(sites, b, "a")
        with pytest.raises(ConfigError, match=f"seat {wanted} is taken"):
            await seat(sites, c, "b", seat=wanted)
        await c.members.announce(seat=wanted, run=b.members.own.run)
        await asyncio.sleep(1)
        assert b.members.get(c.id).seat == wanted and b.peer(c.id).seat is None


async def test_the_author_has_seat_0_and_only_with_its_run_folder(sites: Sites) -> None:
    async with sites.node("a") as a:
        async with sites.node("hub") as hub:
            with pytest.raises(ConfigError, match="--seat is 2"):
                await sites.enrol(hub, seat=2)
            await sites.enrol(hub)
            await seat(sites, a)
        shutil.rmtree(sites.base / "hub")
        async with sites.node("hub") as hub:
            hub.dialler.want_address("a")
            with pytest.raises(ConfigError, match="--identity"):
                await seat(sites, hub, "a")


async def test_the_voters_of_a_committed_round_settle_a_seat_that_was_given_twice(sites: Sites) -> None:
    async with sites.node("hub") as hub, sites.node("a") as a, sites.node("b") as b:
        await sites.enrol(hub)
        await seat(sites, a, seat=7)
        watch, run = await watching(hub), hub.members.own.run
        await b.members.announce(seat=7, run=run)
        assert "seat 7" in str(await (await watching(a)))
        assert hub.at(7).id == a.id
        hub.emit(RoundCommitted(1, Certificate(run, 0, 1, "0" * 64, (), voters={b.id: 7})))
        await asyncio.sleep(1)
        watch.cancel()
        assert hub.at(7).id == b.id
