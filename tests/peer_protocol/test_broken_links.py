"""A connection that breaks during a step costs no member, and no transfer that has passed."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial

import numpy as np
import pytest

from p2pfl import Group, Node
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.dispatch import Dispatch
from tests.chaos.proxy import proxy
from tests.end_to_end.process import free_port
from tests.peer_protocol.members import Hosts, until
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
SLICES = 2 * 4 * 3


@pytest.fixture
def sent(monkeypatch):
    """Counts the messages that have large tensors."""
    counts = Counter()
    monkeypatch.setattr(
        Dispatch, "release", lambda dispatch, peer, body: counts.update([body.tag] * (body.bulk > 5000))
    )
    return counts


async def step_with_cut(sent, seconds, ranks):
    """A step of nearly a second, in which the link between two members breaks. Rank 0 is the leader."""
    hosts = Hosts(4)
    hosts.network = MemoryNetwork(latency_ms=10, bandwidth_mbps=10, seed=1)
    together = asyncio.Barrier(4)

    async def program(group, number):
        await group.start_from(np.zeros(50_000, np.float32))
        await together.wait()
        await asyncio.sleep(1)
        if number == 0:
            sent.clear()
            ranked = sorted(range(4), key=lambda each: each != hosts.leader)
            ends = (hosts.nodes[ranked[rank]].id for rank in ranks)
            asyncio.get_running_loop().call_later(seconds, hosts.network.cut, *ends)
        await group.average(np.random.default_rng(number).standard_normal(50_000, np.float32), weight=1)
        await together.wait()
        return len(group.contributors)

    return await hosts.run(program), hosts.troubles


@pytest.mark.pairings
@pytest.mark.smoke
@pytest.mark.parametrize("ranks", [(0, 1), (1, 2)], ids=["at the leader", "between followers"])
@pytest.mark.parametrize("ms", sweep(range(25, 925, 15), usual=[55, 70, 295, 700, 850]))
async def test_a_broken_link_repeats_only_the_slices_that_were_on_it(sent, ms, ranks):
    assert await step_with_cut(sent, ms / 1000, ranks) == ([4] * 4, [])
    assert sent.keys() == {"MaskedSlice"}
    assert sent["MaskedSlice"] <= SLICES + 3


async def test_a_site_that_has_missed_a_sum_has_the_time_to_link_again():
    hosts = Hosts(4, latency=0.01, may_be_left_out=True)
    callers = set()
    ended = set()

    async def program(group, number):
        counted = []
        async for round in group.rounds(np.zeros(1, np.float32), 3):
            if round.number == 0 or number != (hosts.leader + 1) % 4:
                await asyncio.sleep(5)
                callers.add((round.number, number))
            elif round.number == 1:
                await until(lambda: 1 in ended, 3000)
            else:
                await until(lambda: len(callers) == 4 + 3 + 3)
                await asyncio.sleep(0.2)  # the leader has the others' calls, and waits only for this site
                hosts.network.cut(group.node.id, hosts.nodes[hosts.leader].id)
                await asyncio.sleep(0.5)
            await round.average()
            ended.add(round.number)
            counted.append(round.counted)
        return counted

    assert sorted(await hosts.run(program, 3000)) == [[True, False, True], *[[True] * 3] * 3]


@pytest.mark.sockets
async def test_the_next_connection_continues_a_transfer():
    """Each cut comes late in a transfer of 4 MB: of the first model, of an update's slice, and of a sum's slice."""
    part = 4_000_000
    ports = [free_port() for _ in range(3)]
    together = asyncio.Barrier(3)
    nodes = []
    extras = []

    def received():
        return sum(peer.counts().bytes_received for node in nodes for peer in node.peers)

    async def with_cut(number, after, usual, call):
        await together.wait()
        if number == 0:
            extras.append(-received() - usual)
            for each in proxies:
                each.up.cut_after = each.down.cut_after = int(after)
        await together.wait()
        await call()
        await together.wait()
        if number == 0:
            extras[-1] += received()

    async def member(number):
        random = np.random.default_rng(number)
        hosts = [each.address for each in proxies]
        node = Node(listen=f"127.0.0.1:{ports[number]}", advertise=hosts[number])
        node.announce_pauses()
        nodes.append(node)
        async with node, Group(node, peers=hosts) as group:
            await group.average(1.0, weight=1, name="all are here")
            first = np.random.default_rng(9).standard_normal(part // 4, np.float32)
            await with_cut(number, 0.9 * part, 2 * part, lambda: group.start_from(first))
            model = await group.start_from(np.zeros(3 * part // 4, np.float32), name="model")
            for after in (0.9, 1.9):
                change = random.standard_normal(len(model), np.float32)
                await with_cut(number, after * part, 12 * part, partial(group.average, change, 1, name="model"))
                assert len(group.contributors) == 3

    async with AsyncExitStack() as stack, asyncio.timeout(60):
        proxies = [await stack.enter_async_context(proxy(("127.0.0.1", port))) for port in ports]
        async with asyncio.TaskGroup() as tasks:
            for number in range(3):
                tasks.create_task(member(number))
    assert max(extras) < 0.4 * part
