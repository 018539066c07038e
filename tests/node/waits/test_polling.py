"""Idle links and polls rest on virtual time, and find faults as soon as if they had not."""

import asyncio

import pytest

from p2pfl import MemoryNetwork
from p2pfl.node.events import PeerLost
from p2pfl.node.waits.polling import is_resting, next_poll
from tests.node.kit import Echo, Log, Ping, linked

HOUR = 3600
FAULTS = {
    "partition": lambda network: network.partition("b", "a"),
    "silent kill": lambda network: network.kill("b", silently=True),
    "mute": lambda network: network.mute("b", "a"),
    "lag": lambda network: network.lag("b", "a", 100),
    "damage": lambda network: network.corrupt("b", "a"),
}


def now():
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("latency_ms", [0, 10, 125, 400])
async def test_an_idle_link_sends_nothing_and_stays_open(latency_ms):
    async with linked(far=(Echo(),), network=MemoryNetwork(latency_ms=latency_ms)) as (a, b):
        log = Log(a)
        for _ in range(2):
            await asyncio.sleep(30)
            before = a.statistics(), b.statistics()
            await asyncio.sleep(HOUR)
            assert (a.statistics(), b.statistics()) == before
            assert a.peer("b").silent_seconds == 0
            await a.peer("b").ask(Ping(1))
        assert not log.of(PeerLost)


@pytest.mark.slow
@pytest.mark.parametrize("idle_seconds", [5.3, HOUR, HOUR + 0.7])
@pytest.mark.parametrize("fault", FAULTS)
async def test_a_fault_ends_a_link_within_five_seconds(fault, idle_seconds):
    network = MemoryNetwork()
    async with linked(network=network) as (a, _):
        log = Log(a)
        await asyncio.sleep(idle_seconds)
        began = now()
        FAULTS[fault](network)
        await asyncio.sleep(10)
        assert (0 if fault == "damage" else 3.75) <= log.times(PeerLost)[0] - began <= 5


async def test_a_link_with_an_unknown_delay_keeps_pinging():
    jam = now() + 100
    async with linked(network=MemoryNetwork(delay=lambda *_: 60.0 * (now() > jam))) as (a, _):
        log = Log(a)
        await asyncio.sleep(106)
        assert log.of(PeerLost)


@pytest.mark.parametrize("cause", ["deadline", "change", "message", "fault"])
async def test_a_resting_poll_comes_in_the_period_of_its_cause(cause):
    network = MemoryNetwork()
    async with linked(far=(Echo(),), network=network) as (a, b):
        await asyncio.sleep(30)
        assert is_resting(b)
        began = now()
        poll = asyncio.create_task(next_poll(b, 2, began + (103 if cause == "deadline" else HOUR)))
        await asyncio.sleep(100.5)
        assert not poll.done()
        if cause == "change":
            b.notify_change()
        elif cause == "message":
            await a.peer("b").ask(Ping(1))
        elif cause == "fault":
            network.partition("a", "b")
        await poll
        assert now() - began == pytest.approx(102)
