"""Overlays without any training, on virtual time."""

import asyncio
import math
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from random import Random

import networkx as nx
import pytest

from p2pfl.errors import RemoteError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.membership import Member
from p2pfl.node.node import Node
from p2pfl.node.overlay.messages import PeerSample, SeatShared, Shuffle, Wish
from p2pfl.node.overlay.overlay import Overlay
from p2pfl.node.settings import NodeSettings
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.register import id_of
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.session import SessionLimits
from tests.node.tunnelling import HUB, X, Y, carrier, hub, place
from tests.sweeps import full

pytestmark = pytest.mark.slow
QUIET = NodeSettings(SessionLimits(silence_seconds=math.inf), report_seconds=math.inf)
DEGREE = 4


class Hello(Message, reveals=Reveals.NOTHING):
    """Stands for a model."""


class Greeter:
    def __init__(self, overlay):
        self.overlay, self.heard = overlay, []

    @Hello.handler
    def hello(self, message: Hello, peer) -> None:
        self.heard.append(self.overlay.seat_of(peer))


class Crowd:
    def __init__(self, stack, least):
        self.stack, self.least, self.network = stack, least, MemoryNetwork(lambda a, b, size: 0.01)
        self.nodes, self.overlays, self.joining = {}, {}, {}
        self.settings = QUIET

    async def start(self, number, contact=None, seat=None):
        transport = self.network.transport(id_of(number), signer=SimulatedSigner(id_of(number)))
        overlay, peers = Overlay(DEGREE, self.least, number), [] if contact is None else [id_of(contact)]
        seat = number if seat is None else seat
        node = Node(overlay, transport=transport, listen=id_of(number), peers=peers, seat=seat, settings=self.settings)
        await self.stack.enter_async_context(node)
        self.nodes[number], self.overlays[number] = node, overlay
        self.joining[number] = asyncio.create_task(overlay.join(node))
        self.stack.callback(self.joining[number].cancel)
        return node

    async def grow(self, count):
        """All nodes dial the first one at once."""
        for number in range(count):
            await self.start(number, 0 if number else None)
        await self.rounds(12)

    async def rounds(self, count):
        for _ in range(count):
            for overlay in self.overlays.values():
                overlay.turn()
            await asyncio.sleep(0.5)

    def kill(self, number):
        self.network.take_offline(id_of(number))
        self.nodes.pop(number).begin_stop()
        del self.overlays[number]

    def graph(self):
        assert all(a in self.overlays[b].seats for a, each in self.overlays.items() for b in each.seats)
        return nx.Graph({number: overlay.seats for number, overlay in self.overlays.items()})


def with_crowd(test, least=2):
    @asynccontextmanager
    async def crowd():
        async with AsyncExitStack() as stack:
            yield Crowd(stack, least)

    async def run():
        async with crowd() as found:
            await test(found)

    run_virtual(run())


def assert_sound(graph):
    degrees = [degree for _, degree in graph.degree]
    assert nx.is_connected(graph)
    assert DEGREE - 1 <= min(degrees) <= max(degrees) <= 2 * DEGREE
    assert sum(degrees) / len(degrees) == pytest.approx(DEGREE, abs=1)


def test_nodes_that_dial_one_contact_form_a_random_graph_and_know_few_others():
    async def test(crowd):
        await crowd.grow(50)
        assert_sound(graph := crowd.graph())
        spectrum = nx.laplacian_spectrum
        assert spectrum(graph)[1] > 0.8 * spectrum(nx.random_regular_graph(DEGREE, 50, seed=0))[1]
        assert max(len(node.members) for node in crowd.nodes.values()) <= 8 * DEGREE
        assert all(len(crowd.nodes[number].peers) == graph.degree[number] for number in graph)

    with_crowd(test)


def test_the_graph_heals_when_half_of_the_nodes_are_killed_at_once():
    async def test(crowd):
        await crowd.grow(30)
        for number in range(15):
            crowd.kill(number)
        await asyncio.sleep(60)  # dialling a dead host takes its time
        await crowd.rounds(4)
        assert_sound(crowd.graph())

    with_crowd(test)


def test_records_of_dead_nodes_die_out():
    async def test(crowd):
        await crowd.grow(6)
        for number in range(3):
            crowd.network.kill(id_of(number))
            crowd.kill(number)
        await crowd.rounds(20)
        assert not any(overlay._reserve.sample for overlay in crowd.overlays.values())

    with_crowd(test)


def test_two_halves_find_each_other_after_a_long_split():
    async def test(crowd):
        await crowd.grow(20)
        crowd.network.split(lambda peer_id: int(peer_id[-1]) % 2)
        await crowd.rounds(5)
        for overlay in crowd.overlays.values():  # as after a very long time
            overlay._reserve.sample.clear()
        await crowd.rounds(5)
        assert sorted(map(len, nx.connected_components(crowd.graph()))) == [10, 10]
        assert all(int(each[-1]) % 2 == at % 2 for at, one in crowd.overlays.items() for each in one._reserve.sample)
        crowd.network.split(None)
        await crowd.rounds(12)
        assert_sound(crowd.graph())

    with_crowd(test)


def test_the_course_begins_with_least_nodes_and_a_later_one_does_not_wait():
    async def test(crowd):
        await crowd.grow(3)
        assert not any(task.done() for task in crowd.joining.values())
        await crowd.start(3, 2)
        await asyncio.sleep(20)
        assert all(task.done() for task in crowd.joining.values())
        for number in range(3):
            crowd.kill(number)
        await crowd.start(4, 3)
        await asyncio.sleep(5)
        assert crowd.joining[4].done()

    with_crowd(test, least=4)


@pytest.mark.smoke
def test_a_held_link_stays_open_until_it_is_released():
    async def test(crowd):
        await crowd.grow(2)
        with crowd.overlays[1].holding((0,)):
            crowd.overlays[0]._give_up(peer := crowd.nodes[0].at(1))
            link = peer.active
            await asyncio.sleep(0.2)
            assert peer.active is link
            assert not crowd.overlays[1].expects(0)
        await asyncio.sleep(0.1)
        assert peer.active is not link

    with_crowd(test)


def test_a_node_in_the_same_seat_is_reported_and_a_successor_is_accepted():
    async def test(crowd):
        await crowd.grow(3)
        events = (await crowd.start(3, 1, seat=1)).events()
        async with asyncio.timeout(10):
            async for event in events:
                if isinstance(event, SeatShared):
                    break
        crowd.kill(1)
        await asyncio.sleep(40)
        assert crowd.nodes[0].at(1).id == id_of(3)
        assert crowd.overlays[3].seats == (0, 2)

    with_crowd(test)


def test_a_forged_record_in_a_sample_is_refused():
    async def test(crowd):
        await crowd.grow(2)
        forged = replace(Member(id_of(7), seat=7).signed(SimulatedSigner(id_of(7))), addresses=("memory:elsewhere",))
        with pytest.raises(RemoteError):
            await crowd.nodes[0].at(1).ask(Shuffle(PeerSample([forged], [0], [], 1, begun=True), Wish.SAMPLE))
        assert crowd.nodes[1].members.get(id_of(7)) is None

    with_crowd(test)


@pytest.mark.parametrize("seed", [0, full(1), *(pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 10))])
def test_nobody_is_accused_or_forgotten_while_slow_dials_cross_after_partitions(seed):
    rng, count = Random(seed), 10

    async def chat(node, overlay):
        while True:
            overlay.turn()
            await node.tell_all([peer for seat in overlay.seats if (peer := node.at(seat))], Hello())
            await asyncio.sleep(rng.choice((0.05, 0.5, 1)))

    async def test(crowd):
        crowd.settings, crowd.network.dial_seconds = NodeSettings(), partial(rng.choice, (0.1, 0.1, 1, 3))
        await crowd.grow(count)
        for number, node in crowd.nodes.items():
            node.add(Greeter(crowd.overlays[number]))
            crowd.stack.callback(asyncio.create_task(chat(node, crowd.overlays[number])).cancel)
        for _ in range(5):
            side = rng.sample(range(count), count // 2)
            pairs = [(id_of(a), id_of(b)) for a in side for b in range(count) if b not in side]
            for change in (crowd.network.partition, crowd.network.heal):
                for pair in pairs:
                    change(*pair)
                await asyncio.sleep(8)
            for number, node in crowd.nodes.items():
                assert not node.violations
                assert all(map(node.at, crowd.overlays[number].seats))

    with_crowd(test)


@pytest.mark.smoke
def test_only_a_record_without_a_seat_makes_a_message_a_violation():
    async def test(crowd):
        await crowd.grow(2)
        node, other = crowd.nodes.values()
        node.add(greeter := Greeter(crowd.overlays[0]))
        node.members.forget([other.id])  # as before the greeting on a new link
        await other.peer(node.id).tell(Hello())
        await asyncio.sleep(0.1)
        assert (greeter.heard, node.violations) == ([], 0)
        await other.members.announce(run="another")
        await asyncio.sleep(0.1)
        await other.peer(node.id).tell(Hello())
        await asyncio.sleep(0.1)
        assert (greeter.heard, node.violations) == ([], 1)

    with_crowd(test)


def test_a_message_that_the_restart_of_its_sender_overtakes_is_no_violation():
    async def test(crowd):
        await crowd.grow(2)
        node, other = crowd.nodes.values()
        node.add(greeter := Greeter(crowd.overlays[0]))
        other.members._publish(replace(other.members.own, seat=None, version=other.members.own.version + 1))
        await asyncio.sleep(0.1)
        await other.peer(node.id).tell(Hello())
        await asyncio.sleep(0.1)
        assert (greeter.heard, node.violations) == ([], 0)

    with_crowd(test)


async def test_nodes_whose_addresses_lead_nowhere_become_neighbours_through_a_relay():
    network, overlays = MemoryNetwork(), [Overlay(DEGREE, 3) for _ in range(3)]
    a = hub(network, HUB, overlays[0])
    b, c = (
        place(network, identity, overlays[seat], seat=seat, peers=a.id, advertise="nowhere")
        for seat, identity in enumerate((X, Y), 1)
    )
    async with a, b, c, asyncio.TaskGroup() as group:
        for overlay, node in zip(overlays, (a, b, c), strict=True):
            group.create_task(overlay.join(node))
        await asyncio.sleep(20)
        assert [overlay.seats for overlay in overlays] == [(1, 2), (0, 2), (0, 1)]
        assert carrier(b, c) == a.id
