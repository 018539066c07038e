"""In an open course with an elected leader, a newcomer asks any member, and only the leader gives it a seat."""

import asyncio
import shutil
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.course.config import Config
from p2pfl.course.hosting.joining.leader_seats import GiveSeat
from p2pfl.course.hosting.joining.seats import SeatAnswer
from p2pfl.errors import ConfigError
from p2pfl.node.node import Node
from tests.course.hosting.kit import Sites, course
from tests.course.hosting.test_open_entry import running

pytestmark = pytest.mark.slow


def open_course() -> Config:
    elected = {"coordinator": "elect", "server_trains": True, "rounds": 200, "rejoin_seconds": 1}
    return course(course=elected, topology={"open": True, "least": 3}, model={"name": "logistic"})


@pytest.fixture
def sites(tmp_path: Path) -> Sites:
    return Sites(tmp_path, open_course())


async def seat(sites: Sites, node: Node, contact: str = "hub", **options: object) -> int:
    return (await sites.enrol(node, peers=(contact,), **options)).kept.mark.seat


@pytest.mark.smoke
async def test_the_author_gives_the_first_seats_through_any_member_and_remembers_them(sites: Sites) -> None:
    async with AsyncExitStack() as stack:
        a, b, c, d = [
            await stack.enter_async_context(sites.node(name, peers=("hub", "a")[: 1 + (name != "a")]))
            for name in "abcd"
        ]
        async with sites.node("hub") as hub:
            await sites.enrol(hub)
            assert [await seat(sites, a), await seat(sites, b, "a", seat=6)] == [1, 6]
            assert await c.peer(hub.id).ask(GiveSeat(d.id, None)) == SeatAnswer(None), "only members pass requests on"
            assert await b.peer(a.id).ask(GiveSeat(d.id, None)) == SeatAnswer(None), "only the leader gives seats"
        joining = asyncio.create_task(seat(sites, c, "a"))
        await asyncio.sleep(20)
        assert not joining.done()
        async with sites.node("hub") as hub:
            await sites.enrol(hub)
            assert await joining == 3, "the part that nobody trains on"
            for wanted in (0, 3, 6):
                with pytest.raises(ConfigError, match=f"seat {wanted} is taken"):
                    await seat(sites, d, "a", seat=wanted)


@pytest.mark.smoke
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
            with pytest.raises(ConfigError, match="--fresh"):
                await seat(sites, hub, "a")


async def test_a_later_leader_gives_seats_that_certificates_record_and_a_lost_folder_gets_a_new_one(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, open_course()) as sites:

        def node(name: str) -> Node:
            return sites.boards[name].tracker.node

        def consensus(name: str) -> ConsensusDriver:
            return next(role for role in node(name).roles if isinstance(role, ConsensusDriver))

        async def takes_part(name: str, contact: str) -> None:
            sites.start(name, contact)
            await sites.round(name, sites.boards[contact].tracker.round + 6)
            assert consensus(contact).committed.voters[node(name).id] == node(name).seat

        for name in ("hub", "ann", "bob"):
            sites.start(name)
        await sites.round("ann", 4)
        await sites.stop("hub", kill=True)
        await sites.round("ann", sites.boards["ann"].tracker.round + 2)
        follower = "bob" if consensus("ann").leads else "ann"
        await takes_part("cleo", follower)
        cleo, first = node("cleo").id, node("cleo").seat
        assert first > 100 and len(consensus(follower).seats) == 4
        assert node(follower).members.reserved[first] == cleo
        await sites.stop("cleo", kill=True)
        shutil.rmtree(tmp_path / "cleo")
        await takes_part("cleo", follower)
        assert consensus(follower).seats[cleo] == node("cleo").seat > first
