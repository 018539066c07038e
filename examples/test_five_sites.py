"""A test of your own program under faults: five sites are tasks of one event loop, and need no sockets.

    pip install pytest pytest-asyncio
    pytest test_five_sites.py

Each site moves the model to its own target, so the global model tells which sites were in a mean. All consent to being
left out; otherwise the others would wait for a site that is missing.
"""

import asyncio
from collections.abc import Awaitable, Callable

import numpy as np
import pytest

import p2pfl

TARGETS = {"north": 1.0, "south": 2.0, "east": 6.0, "west": 15.0, "centre": 26.0}


async def program(node: p2pfl.Node, target: float, pause: Callable[[], Awaitable[object]]) -> float:
    """The program under test. Returns its final model."""
    async with node, p2pfl.Group(node, peers=list(TARGETS), may_be_left_out=True) as group:
        rounds = group.rounds(np.zeros(1, np.float32), 3)
        async for round in rounds:
            if round.number == 1:
                await pause()
            round.state[:] = target
            await round.average()
        return float(rounds.state[0])


@pytest.mark.asyncio
async def test_a_majority_finishes_after_a_kill_and_a_partition() -> None:
    network = p2pfl.MemoryNetwork(seed=1, latency_ms=5)
    have_all_arrived = asyncio.Barrier(len(TARGETS) + 1)
    may_go_on = asyncio.Event()

    async def pause() -> None:
        """Holds all sites within one round, so that the faults always strike at the same point."""
        await have_all_arrived.wait()
        await may_go_on.wait()

    async with asyncio.timeout(120), asyncio.TaskGroup() as tasks:
        sites = {}
        for name, target in TARGETS.items():
            node = p2pfl.Node(transport=network.transport(), listen=name)
            sites[name] = tasks.create_task(program(node, target, pause))
        await have_all_arrived.wait()

        network.kill("centre")  # its node says no goodbye
        sites["centre"].cancel()
        majority = ["north", "south", "east"]
        network.partition(majority, "west")
        may_go_on.set()

        for name in majority:
            assert await sites[name] == pytest.approx((1 + 2 + 6) / 3, abs=0.01)
        assert not sites["west"].done()  # it waits, and never trains alone
        sites["west"].cancel()
