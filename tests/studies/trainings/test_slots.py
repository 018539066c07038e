"""Leases of slots, on virtual time."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.node import Node
from p2pfl.studies.trainings.slots import LEASE_SECONDS, SlotLeases
from tests.sweeps import full, sweep

pytestmark = pytest.mark.slow


class Sites:
    """Three sites with one slot each. A job ends when all its sites have worked together for a long time."""

    def __init__(self, nodes: list[Node]) -> None:
        self.nodes, self.starts = nodes, Counter[str]()
        self.working: dict[str, str] = {}
        self.done: set[str] = set()
        self.leases = {node.id: SlotLeases(node, 1, self.done.__contains__) for node in nodes}
        for node in nodes:
            node.add(self.leases[node.id])

    async def take_part(self, site: str, job: str, sites: str = "abc", after: float = 0.0) -> None:
        async def work() -> None:
            assert self.working.setdefault(site, job) == job
            self.starts[job] += 1
            try:
                together = 0
                while job not in self.done and together < 30:
                    await asyncio.sleep(LEASE_SECONDS / 10)
                    together += all(self.working.get(each) == job for each in sites)
                self.done.add(job)
            finally:
                del self.working[site]

        await asyncio.sleep(after)
        await self.leases[site].lease(job, sites, work)


@asynccontextmanager
async def three() -> AsyncIterator[tuple[Sites, asyncio.TaskGroup]]:
    network = MemoryNetwork(lambda *_: 0.01)
    nodes = [Node(transport=network.transport(name), listen=name, peers=[*"abc"[:n]]) for n, name in enumerate("abc")]
    async with AsyncExitStack() as held:
        sites = Sites([await held.enter_async_context(node) for node in nodes])
        async with asyncio.timeout(15 * LEASE_SECONDS), asyncio.TaskGroup() as group:
            yield sites, group


@pytest.mark.parametrize("seed", sweep(range(3), [0]))
async def test_jobs_that_arrive_in_any_order_run_in_turn(seed: int) -> None:
    rng = random.Random(seed)
    async with three() as (sites, group):
        for job in "xyz":
            for site in "abc":
                group.create_task(sites.take_part(site, job, after=rng.uniform(0, 5)))
    assert sites.starts == dict.fromkeys("xyz", 3)


@pytest.mark.smoke
async def test_a_job_with_an_absent_site_gives_up_its_slots() -> None:
    async with three() as (sites, group):
        stuck = [group.create_task(sites.take_part(site, "x")) for site in "abc"]
        await asyncio.sleep(5)
        stuck.pop().cancel()
        await sites.nodes[2].stop()
        await asyncio.wait([group.create_task(sites.take_part(site, "y", "ab")) for site in "ab"])
        await asyncio.sleep(5)
        assert (sites.done, sites.working, sites.starts["x"]) == ({"y"}, {}, 3)
        for task in stuck:
            task.cancel()


@pytest.mark.parametrize("away", [0.1, full(3), 7, full(11)])
async def test_a_restart_that_breaks_the_order_blocks_no_job(away: float) -> None:
    async with three() as (sites, group):
        first = [group.create_task(sites.take_part(site, "x")) for site in "abc"]
        for site in "abc":
            group.create_task(sites.take_part(site, "y", after=5))
        await asyncio.sleep(10 + away)
        first[0].cancel()
        group.create_task(sites.take_part("a", "x", after=1))
    assert sites.done == {"x", "y"}
