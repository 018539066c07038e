"""Plain simulated nodes pass no records on, and still find the whole table when a program uses it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from p2pfl.link.memory.network import MemoryLink, MemoryNetwork
from p2pfl.node.node import Node
from p2pfl.wire.codec import unpack
from p2pfl.wire.packet import Packet
from tests.benchmarks.plain_nodes import Shape, linking_cost


class Records:
    """A network that counts the records that are sent."""

    def __init__(self) -> None:
        self.network = MemoryNetwork(latency_ms=10, watch=self._count)
        self.sent = 0

    def _count(self, link: MemoryLink, packet: Packet) -> None:
        self.sent += packet.head.count(b'"signature"') if unpack(packet)[2].tag == "Roster" else 0

    def node(self, name: str, *peers: str, seat: int | None = None) -> Node:
        return Node(transport=self.network.transport(), name=name, listen=name, peers=peers, seat=seat)

    @asynccontextmanager
    async def chain(self, names: str) -> AsyncIterator[list[Node]]:
        async with AsyncExitStack() as stack:
            nodes = [self.node(name, *names[max(at - 1, 0) : at]) for at, name in enumerate(names)]
            for node in nodes:
                await stack.enter_async_context(node)
            await asyncio.sleep(1)
            yield nodes


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["star", "ring"])
def test_the_bytes_of_linking_grow_with_the_links(shape: Shape) -> None:
    assert linking_cost(shape, 40).bytes_sent < 4.2 * linking_cost(shape, 10).bytes_sent


async def test_names_of_peers_faults_and_newcomers_cause_no_gossip() -> None:
    records = Records()
    async with records.chain("abcdef") as nodes:
        assert sorted(peer.name for peer in nodes[2].peers) == ["b", "d"]
        assert records.sent == 2 * 5
        records.network.kill("a")
        records.network.partition("c", "d")
        await asyncio.sleep(60)
        records.network.heal()
        async with records.node("late", "f"):
            await asyncio.sleep(60)
        assert records.sent == 2 * 7


async def test_the_first_reader_finds_all_nodes_that_links_have_joined_and_no_others() -> None:
    records = Records()
    async with records.chain("abcd") as (a, _, _, d), records.chain("xyz") as (x, _, z):
        d.advertise("memory:moved")
        await asyncio.sleep(1)
        assert a.members.get(d.id) == d.members.own
        assert sorted(member.name for member in d.members) == list("abcd")
        sent = records.sent
        async with records.node("late", "z"):
            await asyncio.sleep(1)
        assert records.sent == sent + 2, "the other chain still passes nothing on"
        assert len(x.members) == len(z.members) == 4


async def test_a_reader_is_woken_by_a_far_newcomer() -> None:
    records = Records()
    async with records.chain("abcd") as (a, *_), asyncio.timeout(10):
        assert len(a.members) == 4
        async with records.node("late", "d") as late:
            while a.members.get(late.id) is None:
                await a.change()
            assert len(late.members) == 5


async def test_seats_are_found_through_plain_nodes() -> None:
    records = Records()
    async with records.chain("abcd") as (a, _, _, d), asyncio.timeout(10):
        await d.members.announce(seat=1)
        assert [peer.id for peer in await a.meet([1])] == [d.id]
    async with records.chain("wxyz") as (w, *_), records.node("seated", "z", seat=2) as seated, asyncio.timeout(10):
        assert [peer.id for peer in await w.meet([2])] == [seated.id]
        assert len(seated.members) == 5
