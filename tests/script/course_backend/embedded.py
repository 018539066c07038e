"""Sites and a server as tasks of one program, on each kind of node."""

import asyncio
import socket
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from aiohttp import web

import p2pfl

SITES, ROUNDS = 4, 3
SERVER = SITES
TOPOLOGIES = {
    "peers": {"topology": "peers"},
    "ring": {"topology": "ring", "masked": False},
    "star": {"topology": "star", "sites": SITES},
}


def free_addresses(count):
    with ExitStack() as held:
        ports = [held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]
    return [f"127.0.0.1:{port}" for port in ports]


@dataclass
class Places:
    """The last of each list is the server's."""

    addresses: list
    arguments: list

    @property
    def nodes(self):
        return [each["node"] for each in self.arguments if "node" in each]

    def group(self, topology, number, /, **more):
        peers = self.addresses[SERVER:] if topology == "star" else self.addresses[:SERVER]
        if number == SERVER:
            peers = ()
        return p2pfl.Group(**{**self.arguments[number], **TOPOLOGIES[topology], "peers": peers, **more})


@asynccontextmanager
async def places(kind, new_node=lambda number: p2pfl.Node()):
    """`kind`: "own" lets each Group make its node. The user's nodes are in "memory", or "mounted" on aiohttp."""
    async with AsyncExitStack() as held:
        if kind == "memory":
            network = p2pfl.MemoryNetwork(seed=1, latency_ms=5)
            addresses = [f"node{number}" for number in range(SITES + 1)]
            nodes = [p2pfl.Node(transport=network.transport(), listen=name) for name in addresses]
            yield Places(addresses, [{"node": await held.enter_async_context(node)} for node in nodes])
            return
        addresses = free_addresses(SITES + 1)
        if kind == "own":
            yield Places(addresses, [{"listen": address} for address in addresses])
            return
        nodes = [new_node(number) for number in range(SITES + 1)]
        for node, address in zip(nodes, addresses, strict=True):
            runner = web.AppRunner(p2pfl.mount(web.Application(), node), access_log=None)
            await runner.setup()
            held.push_async_callback(runner.cleanup)
            await web.TCPSite(runner, "127.0.0.1", int(address.split(":")[1])).start()
        yield Places(addresses, [{"node": node} for node in nodes])


def names_in(folder):
    return sorted(path.name for path in Path(folder).iterdir())


async def train(group, step=1):
    """Each site adds its index in each round, so the model ends at `step` times FINAL."""
    rounds = group.rounds(np.zeros(2, np.float32), ROUNDS)
    async for round in rounds:
        round.state += step * group.index
        await round.average()
    return float(rounds.state[0])


FINAL = ROUNDS * (SITES - 1) / 2


async def whole_run(where, topology, program=train, each=lambda number: {}, delays=None, **common):
    """The results of `program` at all sites. `each`: gives further arguments for one node's Group."""

    async def node(number):
        await asyncio.sleep((delays or {}).get(number, 0))
        group = where.group(topology, number, **common, **each(number))
        if number == SERVER:
            return await group.serve()
        async with group:
            return await program(group)

    async with asyncio.timeout(120), asyncio.TaskGroup() as tasks:
        lives = [tasks.create_task(node(number)) for number in range(SITES + (topology == "star"))]
    return [life.result() for life in lives[:SITES]]
