"""Where a course is played: in a simulation, over links in memory on an ordinary loop, over sockets between processes.

Each gives the hashes of the models that the seats ended with; None for a seat that was lost.
"""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import orjson

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup
from p2pfl.course.config import to_mapping
from p2pfl.learn.params import model_hash
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import Event, RoundEnded
from p2pfl.node.node import Node
from p2pfl.rounds.algorithm import HoldsModel, Resumes, RoleState
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.register import Register
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.sim.world import World
from tests.end_to_end.process import Running, free_port, node

__all__ = ["Hashes", "in_memory", "on_hosts", "simulated"]

Hashes = list[str | None]
_FEW_ROWS = ("--min-rows", "1", "--single-rows")  # the table has tiny shards, and algorithms that show single rows


def _hash(roles: Sequence[object]) -> str | None:
    """Of the seat's model. An elected seat has several roles with a model, and the first holds the result."""
    return next(model_hash(role.params) for role in roles if isinstance(role, HoldsModel))


# -- a simulation ------------------------------------------------------------------------------------------------------


def simulated(setup: Setup, lost: int | None = None) -> Hashes:
    """In a simulation; the seat `lost` is killed for good after the first round."""
    n = setup.topology.n
    world = World(
        n, setup.roles, Inline(), setup.config.network, setup.config.devices, setup.config.seed,
        coordinators=sorted(set(range(n)).difference(setup.shards)), mortal=lost is not None,
    )  # fmt: skip

    def observe(seconds: float, seat: int, event: Event) -> None:
        if lost is not None and isinstance(event, RoundEnded) and world.alive(lost):
            world.kill(lost, for_good=True)

    run_virtual(world.run(observe))
    return [None if seat == lost else _hash(world.seats[seat].roles) for seat in range(n)]


# -- links in memory ---------------------------------------------------------------------------------------------------


def in_memory(setup: Setup, lost: int | None = None, pause: int | None = None) -> Hashes:
    """Over links in memory; the seat `lost` stops after the first round.

    `pause`: before this round, from 0, all stop, and others go on from their states.
    """
    states: dict[int, list[RoleState]] = {}
    if pause is not None:
        states = asyncio.run(_played(setup, None, pause, {}))[1]
    return asyncio.run(_played(setup, lost, None, states))[0]


async def _played(
    setup: Setup, lost: int | None, pause: int | None, states: dict[int, list[RoleState]]
) -> tuple[Hashes, dict[int, list[RoleState]]]:
    network, register = MemoryNetwork(), Register(setup.topology.n)
    compute, nodes, roles = Inline(), [], []
    for seat in range(setup.topology.n):
        played = setup.roles(seat, compute, pause)
        if seat in states:
            for role, state in zip(_resuming(played), states[seat], strict=True):
                role.resume(state)
        members = register.membership(seat)
        transport = network.transport(members.own.id, signer=SimulatedSigner(members.own.id, f"{pause}"))
        nodes.append(Node(*played, transport=transport, listen=members.own.id, members=members))
        roles.append(played)

    async def live(node: Node) -> None:
        async with node:
            await node.run()

    async with asyncio.TaskGroup() as group:
        lives = [group.create_task(live(node)) for node in nodes]
        if lost is not None:
            with nodes[0].events() as events:
                async for event in events:
                    if isinstance(event, RoundEnded):
                        lives[lost].cancel()
                        break
    found: Hashes = [None if seat == lost else _hash(played) for seat, played in enumerate(roles)]
    return found, {seat: [role.state() for role in _resuming(played)] for seat, played in enumerate(roles)}


def _resuming(roles: Sequence[object]) -> list[Resumes]:
    return [role for role in roles if isinstance(role, Resumes)]


# -- processes ---------------------------------------------------------------------------------------------------------


async def on_hosts(
    setup: Setup, home: Path, lost: int | None = None, again: int | None = None, more: Sequence[str] = ()
) -> Hashes:
    """Between processes; after the first round the seat `lost` is killed, or the seat `again` killed and restarted."""
    course = home / "course.json"
    course.write_bytes(orjson.dumps(to_mapping(setup.config)))
    address = f"127.0.0.1:{free_port()}"
    listening = [] if setup.topology.union.family == "star" else ["--listen", ":0"]

    async def start(seat: int) -> Running:
        role = ("--peers", address, "--seat", str(seat), *listening)
        first = ("--course", str(course), "--listen", address)
        options = (*(role if seat else first), "--compute", "inline", *_FEW_ROWS, *more)
        return await kept.enter_async_context(node(home / str(seat), *options))

    async with AsyncExitStack() as kept:
        nodes = [await start(0)]
        await nodes[0].row("node")
        nodes += [await start(seat) for seat in range(1, setup.topology.n)]
        if lost is not None or again is not None:
            await nodes[0].row("round")
        if lost is not None and 0 in setup.shards and not setup.algorithm.rotates and not setup.parts:
            await nodes[lost].row("round")  # at the beginning, all have to be there: only then can it be lost
        if again is not None:
            await nodes[again].stop()
            nodes[again] = await start(again)
        if lost is not None:
            await nodes[lost].stop()
        return [None if seat == lost else await _ended(each) for seat, each in enumerate(nodes)]


async def _ended(running: Running) -> str:
    """Let it come to its end; the hash of its model."""
    report = await running.row("report")
    assert await running.end() == 0, running.stderr
    return str(report["model_hash"])
