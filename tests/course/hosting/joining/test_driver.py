"""A node gets a course and a seat from its peers. test_enrolment.py has the rest for hosts."""

import asyncio
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import orjson
import pytest

from p2pfl.course.config import course_hash, from_mapping, to_mapping
from p2pfl.course.hosting.course_text import draft_of
from p2pfl.course.hosting.joining.offers import CourseServer, CourseText, fetch_course
from p2pfl.course.hosting.joining.seats import Decline, Declined, Join, OwnSeat, SeatAllocator, SeatAnswer
from p2pfl.course.identity import agreed_hash
from p2pfl.course.references import NeedsPermission
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.membership import Member, Membership
from p2pfl.node.peer import Peer
from tests.course.hosting.kit import Sites, take_seat
from tests.course.hosting.kit import course as course_of
from tests.course.traps import Trap
from tests.node.kit import QUIET, make

LAYOUT = (("weight", (2, 3), (3, 1)), ("bias", (2,), (1,)))


def of_two_seats() -> SeatAllocator:
    return SeatAllocator("right", 2, 0, {}, Membership(Member("hub")))


@pytest.mark.parametrize("source", ["digits", "./mine.csv", "/data/{seat}.npz"])
def test_the_hash_can_be_found_from_the_text_that_travels(source: str) -> None:
    tables = {"course": {"name": "fedopt"}, "train": {"lr": 0.1}, "data": {"source": source}}
    config = from_mapping(tables | {"network": {"latency_ms": 5}})
    assert agreed_hash(orjson.loads(orjson.dumps(to_mapping(config)))) == course_hash(config)
    assert course_hash(config) == course_hash(from_mapping(tables))
    assert course_hash(config) != course_hash(from_mapping(tables | {"train": {"lr": 0.2}}))


async def test_course_and_seat_come_from_who_has_them() -> None:
    network, lines = MemoryNetwork(), list[str]()
    course = CourseText("{}", "right", "hub", "run", LAYOUT)
    async with (
        make(network, "hub", CourseServer(course), of_two_seats(), settings=QUIET) as hub,
        make(network, "idle", peers=["hub"], settings=QUIET),
        make(network, "a", peers=["idle", "hub"], settings=QUIET) as node,
    ):
        await hub.members.announce(seat=0)
        assert await fetch_course(node, lines.append) == course
        assert await take_seat(node, course) == OwnSeat(1, None)
        with pytest.raises(ConfigError, match="leave --course out"):
            await take_seat(node, replace(course, hash="wrong"))
    assert all("idle cannot send the course" in line for line in lines)


async def test_a_peer_that_is_still_starting_is_asked_again() -> None:
    network, lines, course = MemoryNetwork(), list[str](), CourseText("{}", "right", "hub", "run", LAYOUT)
    async with (
        make(network, "hub", settings=QUIET) as hub,
        make(network, "a", peers=["hub"], settings=QUIET) as node,
    ):
        hub.dispatch.expecting = True
        fetching = asyncio.create_task(fetch_course(node, lines.append))
        await asyncio.sleep(60)
        assert lines and len(lines) == 1 and "still starting" in lines[0]
        hub.add(CourseServer(course))
        await hub.members.announce()
        assert await fetching == course


async def test_only_a_peer_that_the_user_named_chooses_the_course() -> None:
    """Any other may tell of a run that this host has begun already."""
    network, lines = MemoryNetwork(), list[str]()
    theirs, ours = CourseText("{}", "theirs", "b", "run"), CourseText("{}", "ours", "hub", "run")
    async with (
        make(network, "b", CourseServer(theirs), settings=QUIET),
        make(network, "hub", settings=QUIET) as hub,
        make(network, "a", peers=["b", "hub"], settings=QUIET) as node,
    ):
        await node.linked(2)
        asking = asyncio.create_task(fetch_course(node, lines.append, ["hub"]))
        await asyncio.sleep(5)
        assert not asking.done()
        assert await fetch_course(node, lines.append, ["hub"], ("run", "theirs")) == theirs
        hub.add(CourseServer(ours))
        await hub.members.announce(seat=0)
        assert await asking == ours
        assert await fetch_course(node, lines.append, ["hub"], ("run", "other")) == ours


async def test_a_named_peer_is_known_although_it_has_dialled_first() -> None:
    network, course = MemoryNetwork(), CourseText("{}", "right", "hub", "run")
    async with (
        make(network, "a", listen="a", peers=["hub"], settings=QUIET) as node,
        make(network, "hub", CourseServer(course), listen="hub", peers=["a"], settings=QUIET),
    ):
        assert await fetch_course(node, print, ["hub"]) == course


@pytest.mark.parametrize("killed", ["before it gives the seat", "once it has given it"])
async def test_who_gives_the_seats_may_be_lost_meanwhile(killed: str) -> None:
    network, allocator = MemoryNetwork(), of_two_seats()

    class Dying:
        """The first time the link is cut instead of an answer; then it gives no seats yet."""

        times = 0

        @Join.handler
        async def join(self, ask: Join, peer: Peer) -> SeatAnswer:
            self.times += 1
            if self.times > 1:
                return await allocator.join(ask, peer)
            if killed == "once it has given it":
                await allocator.join(ask, peer)
            network.cut("hub", "a")
            await asyncio.Event().wait()
            raise AssertionError

    async with make(network, "hub", Dying()) as hub, make(network, "a", peers=["hub"]) as node:
        await hub.members.announce(seat=0)
        assert await take_seat(node, CourseText("{}", "right", "hub", "run")) == OwnSeat(1, None)
        assert hub.dispatch.failures == 0


async def test_who_gives_the_seats_may_not_be_ready_yet() -> None:
    network = MemoryNetwork()
    async with make(network, "hub") as hub, make(network, "a", peers=["hub"]) as node:
        hub.dispatch.expecting = True
        asking = asyncio.create_task(take_seat(node, CourseText("{}", "right", "hub", "run")))
        await asyncio.sleep(1)
        hub.add(of_two_seats())
        await hub.members.announce(seat=0)
        assert await asking == OwnSeat(1, None)


class Asked:
    """Stands in for the seat allocator of a hub, and notes what it is sent."""

    def __init__(self) -> None:
        self.requests: list[Join | Decline] = []

    @Join.handler
    async def join(self, request: Join, peer: Peer) -> SeatAnswer:
        self.requests.append(request)
        return SeatAnswer(None, "full")

    @Decline.handler
    async def decline(self, request: Decline, peer: Peer) -> Declined:
        self.requests.append(request)
        return Declined()


async def test_code_permission_and_the_policy_come_before_a_seat_is_asked_for(tmp_path: Path) -> None:
    trap = Trap(tmp_path / "mine.py")
    sites, asked = Sites(tmp_path, config := course_of(model={"name": trap.model})), Asked()
    async with sites.node("hub", asked) as hub, sites.node("a") as site:
        hub.add(CourseServer(replace(draft_of(config, hub.id, "run"), draft=False).signed(hub.transport.signer)))
        await hub.members.announce(seat=0, run="run")
        trap.arm()
        with pytest.raises(NeedsPermission):
            await sites.enrol(site)
        with pytest.raises(PolicyError) as refusal:
            await sites.enrol(site, code=(trap.model,), require="secure-sum")
        assert [type(request) for request in asked.requests] == [Decline, Decline]
        assert asked.requests[1].rules == refusal.value.rules
        with pytest.raises(ConfigError, match="full"):
            await sites.enrol(site, code=(trap.model,))
    assert isinstance(asked.requests[2], Join)
    assert not trap.ran


@pytest.mark.slow
def test_the_steps_and_the_course_text_load_no_torch() -> None:
    modules = "p2pfl.course.hosting.course_text, p2pfl.course.client.array_client"
    code = f"import sys, {modules}; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)
