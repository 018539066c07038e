"""Measures what a long run costs: `python -m tests.benchmarks.months [peers star] [--early 1000] [--late 10000]`.

Three sites, and the server of a star, run an endless masked loop in one process on virtual time. Each round pools a
loss. At an early and at a late round, the table has these costs of all nodes together:

- a round: the CPU time of the 200 rounds before it, by the quickest stretch of 20, since other load only adds time;
- a restart: the least CPU time of five starts of all nodes, each until its first mean. A start reads
  the newest `sent.jsonl`, whose size cycles between 0 and 1 MiB, so that file is taken away before;
- the heap: the bytes of the Python objects that the nodes have added to the process, before those restarts;
- the disk: their folders, without the record of what they have sent.
"""

import argparse
import asyncio
import gc
import sys
import tempfile
import time
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import numpy as np

import p2pfl
from p2pfl.system.atomic import SKIPS_SYNCS

SITES = ("north", "south", "east")
_SERVER = "hub"
_STRETCH = 20
_STRETCHES = 10
_RESTARTS = 5


class Costs(NamedTuple):
    round_ms: float
    restart_ms: float
    heap_kb: float
    disk_kb: float


class Service:
    """The nodes of one run, which keep their folders over all starts."""

    def __init__(self, topology: str, folder: Path) -> None:
        self.topology = topology
        self.folder = folder
        self.rounds = 0
        self._has_mean = asyncio.Event()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        network = p2pfl.MemoryNetwork(seed=1)
        names = (*SITES, _SERVER) if self.topology == "star" else SITES
        async with asyncio.TaskGroup() as tasks:
            lives = [tasks.create_task(self._live(network, name)) for name in names]
            yield
            for life in lives:
                life.cancel()
        await asyncio.sleep(3600)  # until the last timer has let go of the nodes

    async def reach(self, rounds: int) -> None:
        while self.rounds < rounds:
            self._has_mean.clear()
            await self._has_mean.wait()

    async def _live(self, network: p2pfl.MemoryNetwork, name: str) -> None:
        peers = SITES if self.topology == "peers" else [_SERVER] * (name != _SERVER)
        folder = self.folder / name
        async with p2pfl.Node(transport=network.transport(), listen=name, folder=folder) as node:
            group = p2pfl.Group(node, peers=peers, topology=self.topology, sites=len(SITES), folder=folder)
            if name == _SERVER:
                await group.serve()
            else:
                await self._train(group, SITES.index(name))

    async def _train(self, group: p2pfl.Group, index: int) -> None:
        draws = np.random.default_rng([index, self.rounds])
        model = {"weight": np.zeros(100, np.float32)}
        async with group:
            async for round in group.rounds(model):
                model["weight"] += draws.normal(size=100) / 100 - model["weight"] / 10
                await round.average(weight=100)
                await group.average({"loss": draws.random()}, weight=100)
                self.rounds = max(self.rounds, round.number + 1)
                self._has_mean.set()
                await asyncio.sleep(0.1)  # or no timer would ever expire


def live_objects() -> Iterator[object]:
    """All objects of the process, also the strings and numbers that the collector does not track."""
    gc.collect()
    waiting = deque(gc.get_objects())
    seen = {id(waiting), *map(id, waiting)}
    while waiting:
        found = waiting.popleft()
        yield found
        keys = found if type(found) is dict else ()  # the collector skips the keys of a dict of strings
        for each in (*gc.get_referents(found), *keys):
            if id(each) not in seen:
                seen.add(id(each))
                waiting.append(each)


def _heap_bytes() -> int:
    return sum(map(sys.getsizeof, live_objects()))


def _disk_bytes(folder: Path) -> int:
    files = (path for path in folder.rglob("*") if "sent" not in f"{path.parent.name} {path.name}")
    return sum({status.st_ino: status.st_size for status in map(Path.stat, files)}.values())


async def _costs_at(service: Service, rounds: int, idle_heap: int) -> Costs:
    stretches = []
    async with service.running():
        await service.reach(rounds - _STRETCH * _STRETCHES)
        for _ in range(_STRETCHES):
            began = time.process_time()
            await service.reach(service.rounds + _STRETCH)
            stretches.append(time.process_time() - began)
        heap = _heap_bytes() - idle_heap
    for log in service.folder.rglob("sent.jsonl"):
        log.unlink()
    restarts = []
    for _ in range(_RESTARTS):
        began = time.process_time()
        async with service.running():
            await service.reach(service.rounds + 1)
            restarts.append(time.process_time() - began)
    return Costs(
        1000 * min(stretches) / _STRETCH, 1000 * min(restarts), heap / 1000, _disk_bytes(service.folder) / 1000
    )


async def measure(topology: str, folder: Path, early: int, late: int) -> tuple[Costs, Costs]:
    SKIPS_SYNCS.set(True)  # a sync takes no less time in an early round, and would only hide the rest
    service = Service(topology, folder)
    async with service.running():  # imports and caches are no part of the nodes
        await service.reach(2)
    idle_heap = _heap_bytes()
    return await _costs_at(service, early, idle_heap), await _costs_at(service, late, idle_heap)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("topologies", nargs="*", default=["peers", "star"])
    parser.add_argument("--early", type=int, default=1_000)
    parser.add_argument("--late", type=int, default=10_000)
    given = parser.parse_args()
    for topology in given.topologies:
        with tempfile.TemporaryDirectory() as folder:
            early, late = p2pfl.run_virtual(measure(topology, Path(folder), given.early, given.late))
        for name, before, after in zip(Costs._fields, early, late, strict=True):
            print(f"{topology:6} {name:11} {before:9.1f} {after:9.1f} {after / before:6.2f}", flush=True)


if __name__ == "__main__":
    main()
