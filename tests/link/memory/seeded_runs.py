"""Runs on a seeded MemoryNetwork, with every packet recorded. As a script, it prints the named ones' digests."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from blake3 import blake3

import p2pfl
from p2pfl.link.memory.network import MemoryLink
from p2pfl.system.offload import HUGE
from p2pfl.wire.packet import Packet

NAMES = list("abcde")
Program = Callable[[p2pfl.Group, int], Awaitable[Any]]


class Recording:
    """A lossy network, and the time, ends and bytes of all its packets."""

    def __init__(self, seed: int | None) -> None:
        self.network = p2pfl.MemoryNetwork(seed=seed, latency_ms=20, bandwidth_mbps=100, loss=0.01, watch=self._note)
        self.packets: list[tuple[float, str, str, bytes, str]] = []

    def _note(self, link: MemoryLink, packet: Packet) -> None:
        content = blake3(b"".join(packet.buffers)).hexdigest()
        self.packets.append((asyncio.get_running_loop().time(), *link.path, packet.head, content))

    def run(self, program: Program, *, has_faults: bool = False, folder: Path | None = None) -> list[Any]:
        """The results of five members, with None for a killed one."""
        return p2pfl.run_virtual(self._run(program, has_faults, folder))

    async def _run(self, program: Program, has_faults: bool, folder: Path | None) -> list[Any]:
        async with asyncio.timeout(3600), asyncio.TaskGroup() as tasks:
            members = [tasks.create_task(self._member(program, number, folder)) for number in range(len(NAMES))]
            if has_faults:
                await asyncio.sleep(15)
                self.network.kill("a", silently=True)
                await asyncio.sleep(15)
                self.network.partition("b", ["c", "d", "e"])
                await asyncio.sleep(15)
                self.network.heal()
        return [member.result() for member in members]

    async def _member(self, program: Program, number: int, folder: Path | None) -> Any:
        node = p2pfl.Node(transport=self.network.transport(), listen=NAMES[number])
        with suppress(p2pfl.LinkError):
            own = folder and folder / NAMES[number]
            async with node, p2pfl.Group(node, peers=NAMES, folder=own, may_be_left_out=True) as group:
                return await program(group, number)
        return None


def values(number: int, size: int) -> Any:
    return np.random.default_rng(number).standard_normal(size, np.float32)


async def one_mean(group: p2pfl.Group, number: int) -> bytes:
    return (await group.average(values(number, 100), weight=number + 1)).tobytes()


async def large_means(group: p2pfl.Group, number: int) -> bytes:
    """Large enough for slices, and for work on other threads."""
    first = await group.average(values(number, HUGE + 1), weight=1)
    return (await group.average(first + values(number + 5, HUGE + 1), weight=1, bits=8)).tobytes()


def training(**options: Any) -> Program:
    async def program(group: p2pfl.Group, number: int) -> bytes:
        rounds = group.rounds({"w": values(0, 5000)}, 12, **options)
        async for round in rounds:
            await asyncio.sleep(5)
            round.state = {"w": round.state["w"] + values(number, 5000)}
            await round.average()
        return bytes(rounds.state["w"])

    return program


RUNS: dict[str, tuple[Program, bool]] = {
    "large": (large_means, False),
    "faults": (training(), True),
    "narrow": (training(bits=8, overlap=True), True),
}

if __name__ == "__main__":
    for name in sys.argv[1:]:
        program, has_faults = RUNS[name]
        recording = Recording(seed=7)
        results = recording.run(program, has_faults=has_faults)
        models = [result and blake3(result).hexdigest() for result in results]
        digest = blake3(repr((recording.packets, models)).encode()).hexdigest()
        print(name, len(recording.packets), sum(result is not None for result in results), digest)
