"""The fixed cost of a call among peers: a masked mean of one number, on virtual time and with folders."""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple

import p2pfl
from tests.benchmarks.interfaces.rows import Row, python

_LATENCY_SECONDS = 0.05


class Cost(NamedTuple):
    """That of one call, at all peers together."""

    cpu_seconds: float
    round_trips: float


class Told(p2pfl.Message):
    number: float


class Tell(p2pfl.Request[Told]):
    call: int


class Teller:
    """Gives its number to anyone, without a mask."""

    def __init__(self, index: int) -> None:
        self._index = index

    @Tell.handler
    async def tell(self, request: Tell, peer: p2pfl.Peer) -> Told:
        return Told(float(self._index + request.call))


async def costs(peers: int, calls: dict[str, int]) -> dict[str, Cost]:
    """The cost of a mean in each way. `calls`: their number, by way."""
    network = p2pfl.MemoryNetwork(delay=lambda *_: _LATENCY_SECONDS)
    addresses = [f"host{index}" for index in range(peers)]
    clock = asyncio.get_running_loop().time
    all_done = asyncio.Barrier(peers)
    found: dict[str, Cost] = {}

    async def timed(way: str, mean: Callable[[int], Awaitable[float]]) -> None:
        await mean(0)  # the first call of a group also fixes its list of members
        await all_done.wait()
        cpu_before = time.process_time()
        began = clock()
        for call in range(calls[way]):
            assert abs(await mean(call) - call - (peers - 1) / 2) < 1e-6, "the mean is wrong"
        if await all_done.wait() == 0:
            round_trips = (clock() - began) / (2 * _LATENCY_SECONDS)
            found[way] = Cost((time.process_time() - cpu_before) / calls[way], round_trips / calls[way])

    async def member(index: int) -> None:
        node = p2pfl.Node(Teller(index), transport=network.transport(), listen=addresses[index])
        async with node, p2pfl.Group(node=node, peers=addresses, folder=f"state-{index}") as group:

            async def masked(call: int) -> float:
                return await group.average(float(index + call), weight=1)

            async def unmasked(call: int) -> float:
                async with node.ask_all(node.peers, Tell(call)) as replies:
                    return (index + call + sum([told.number async for _, told in replies])) / peers

            for way in calls:
                await timed(way, {"masked": masked, "unmasked": unmasked}[way])
            await all_done.wait()

    async with asyncio.TaskGroup() as tasks:
        for index in range(peers):
            tasks.create_task(member(index))
    return found


def _measured(folder: Path, peers: int, **calls: int) -> dict[str, Cost]:
    output = python(folder, "-m", __name__, peers, json.dumps(calls)).output
    return {way: Cost(*cost) for way, cost in json.loads(output.splitlines()[-1]).items()}


def number(folder: Path) -> tuple[float, float]:
    found = _measured(folder, 4, masked=20, unmasked=400)
    return found["masked"].cpu_seconds, found["unmasked"].cpu_seconds


def round_trips(folder: Path) -> tuple[float, float]:
    return round(_measured(folder, 32, masked=2)["masked"].round_trips, 2), 1


ROWS = [
    Row("number", number, baseline="each of 4 peers asks all others", target=70),
    Row("round-trips", round_trips, baseline="each of 32 peers asks all others", target=7, unit="round trips"),
]

if __name__ == "__main__":
    print(json.dumps(p2pfl.run_virtual(costs(int(sys.argv[1]), json.loads(sys.argv[2])))))
