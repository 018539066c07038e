"""How records spread: everybody learns of everybody, floods end, and no handler ever waits for it."""

import asyncio
import random
from contextlib import AsyncExitStack

import pytest

from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.membership import MAX_RECORDS
from p2pfl.node.node import Node
from p2pfl.wire.codec import encode
from tests.node.kit import QUIET, Echo, Gated, Note, Stranger, linked, make, steps, until


@pytest.mark.slow
async def test_a_node_that_was_given_one_address_learns_twenty_others() -> None:
    network = MemoryNetwork(delay=lambda *_: 0.05)
    async with AsyncExitStack() as stack:
        others = [
            await stack.enter_async_context(make(network, f"n{i}", peers=[f"n{i // 2}"] if i else [], seat=i))
            for i in range(21)
        ]
        await asyncio.sleep(5)
        late = await stack.enter_async_context(make(network, "late", peers=["n13"]))
        await asyncio.sleep(1)
        assert {member.id for member in late.members} == {"late", *(node.id for node in others)}
        assert all(member.addresses == (f"memory:{member.id}",) for member in late.members)
        assert [peer.id for peer in late.peers] == ["n13"]  # to know somebody is not to link to them
        assert all(node.members.get("late") is not None for node in others)


async def test_who_is_back_before_its_death_was_noticed_is_told_who_is_who() -> None:
    """Its former link is still up at the other end, which has nobody new to greet."""
    network = MemoryNetwork()
    async with make(network, "hub", seat=0, settings=QUIET) as hub:
        async with make(network, "a", peers=["hub"], settings=QUIET):
            await until(lambda: hub.peer("a").connected)
            network.kill("a", silently=True)
        async with make(network, "a", peers=["hub"], settings=QUIET) as back:
            await until(lambda: back.peer("hub").connected)
            await steps()
            assert back.members.at(0) == hub.members.own


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
async def test_in_any_graph_all_tables_become_equal_and_then_it_is_quiet(seed: int) -> None:
    rng = random.Random(seed)
    network = MemoryNetwork(delay=lambda *_: rng.random())
    async with AsyncExitStack() as stack:
        nodes: list[Node] = []
        for i in range(12):
            known = rng.sample([node.id for node in nodes], min(len(nodes), rng.randint(1, 4)))
            nodes.append(await stack.enter_async_context(make(network, f"n{i}", peers=known, settings=QUIET)))
        for seat, node in enumerate(nodes):
            await asyncio.sleep(rng.random())
            await node.members.announce(seat=seat)
        await asyncio.sleep(100)
        tables = [{member.id: member for member in node.members} for node in nodes]
        assert all(table == tables[0] for table in tables)
        assert sorted(member.seat for member in tables[0].values() if member.seat is not None) == list(range(12))
        before = [node.statistics() for node in nodes]
        await asyncio.sleep(1000)
        assert [node.statistics() for node in nodes] == before


@pytest.mark.slow
async def test_more_records_than_a_message_takes() -> None:
    network = MemoryNetwork()
    async with AsyncExitStack() as stack:
        hub = await stack.enter_async_context(make(network, "hub", settings=QUIET))
        for i in range(2 * MAX_RECORDS + 5):
            await stack.enter_async_context(make(network, f"n{i}", peers=["hub"], settings=QUIET))
        late = await stack.enter_async_context(make(network, "late", peers=["hub"], settings=QUIET))
        await until(lambda: len(late.members) == 2 * MAX_RECORDS + 7)
        assert len(hub.members) == len(late.members)


async def test_a_peer_that_is_behind_is_told_the_newest_record_once() -> None:
    far = Gated()
    async with linked(far=(far,)) as (a, b):
        while (connection := a.peer("b").connection()).may_tell():
            connection.tell(encode(Note(0)))
        for seat in range(100):
            await a.members.announce(seat=seat)
        sent = a.peer("b").statistics().messages_sent
        await steps()
        assert b.peer("a").seat is None
        far.gate.set()
        await steps(100)
        assert b.peer("a").seat == 99
        assert a.peer("b").statistics().messages_sent - sent <= 2


async def test_a_peer_that_takes_nothing_does_not_keep_its_teller_from_others() -> None:
    network = MemoryNetwork()
    async with make(network, "hub") as hub, make(network, "a", Echo(), peers=["hub"]) as a:
        stranger = await Stranger.dial(network, "deaf", "hub")  # it never gives credit
        await until(lambda: hub.peer("deaf").connected and a.peer("hub").connected)
        for seat in range(200):
            await a.members.announce(seat=seat)
            await steps(5)
        assert hub.peer("a").seat == 199
        assert len(stranger.heads("tell")) == 32


async def test_rings_of_nodes_that_wait_for_each_other_do_not_lock() -> None:
    """With handlers that wait for room this one stands still: every window is full of records for the next node."""
    network = MemoryNetwork()
    async with AsyncExitStack() as stack:
        ring = [
            await stack.enter_async_context(make(network, f"n{i}", peers=[f"n{(i + 1) % 3}"], settings=QUIET))
            for i in range(3)
        ]
        strangers = [await Stranger.dial(network, f"s{i}", f"n{i}") for i in range(3)]
        await steps()
        for i, stranger in enumerate(strangers):
            for number in range(32):
                member = {"id": f"x{i}-{number}", "version": 1}
                stranger.send("tell", number + 1, "p2pfl/Roster", {"members": [member]})
        await asyncio.sleep(10)
        assert [len(node.members) for node in ring] == [3 + 3 * 32] * 3


async def test_lies_about_a_node_are_set_right() -> None:
    network = MemoryNetwork()
    async with make(network, "hub") as hub, make(network, "a", peers=["hub"], seat=1) as a:
        await until(lambda: hub.peer("a").connected)
        await steps()
        stranger = await Stranger.dial(network, "liar", "hub")
        member = {"id": "a", "name": "a", "addresses": ["memory:liar"], "seat": 0, "version": 1 << 61}
        stranger.send("tell", 1, "p2pfl/Roster", {"members": [member]})
        await steps(50)
        for node in (hub, a):
            known = node.members.get("a")
            assert known is not None
            assert (known.addresses, known.seat) == (("memory:a",), 1)


async def test_a_record_that_cannot_be_is_a_strike() -> None:
    network = MemoryNetwork()
    async with make(network, "hub") as hub:
        stranger = await Stranger.dial(network, "s", "hub")
        stranger.send("tell", 1, "p2pfl/Roster", {"members": [{"id": "x" * 1000}]})
        await steps()
        assert hub.statistics().violations == 1
        assert hub.members.get("x" * 1000) is None


async def crowd(stack: AsyncExitStack, network: MemoryNetwork, size: int) -> list[Node]:
    """Nodes that all link to each other, and choose informants."""
    nodes: list[Node] = []
    for seat in range(size):
        node = make(network, f"n{seat}", peers=[each.id for each in nodes], seat=seat, settings=QUIET)
        node.gossip.choose_informants()
        nodes.append(await stack.enter_async_context(node))
    await asyncio.sleep(30)
    return nodes


@pytest.mark.smoke
@pytest.mark.parametrize("informants", ["honest", "silent", "lost"])
async def test_in_a_crowd_all_learn_of_a_node_that_links_to_one_and_then_it_is_quiet(
    informants: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl.node.informants.INFORMANTS", 2)
    network = MemoryNetwork(delay=lambda *_: 0.01)
    async with AsyncExitStack() as stack:
        nodes = await crowd(stack, network, 7)
        for node in nodes[:2] if informants == "silent" else ():
            monkeypatch.setattr(node.gossip, "_pass_on", lambda *_: None)
        for node in nodes[:2] if informants == "lost" else ():
            network.kill(node.id)
        await stack.enter_async_context(make(network, "late", peers=["n6"]))
        await asyncio.sleep(0.5 if informants == "honest" else 15)
        assert all(node.members.get("late") is not None for node in nodes[2:])
        await asyncio.sleep(30)
        rosters = []
        for node in nodes[2:]:
            node.members.on_roster = lambda roster, _: rosters.append(roster)
        await asyncio.sleep(30)
        assert not rosters
