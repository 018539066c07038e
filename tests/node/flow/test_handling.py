"""Handlers that send do not hold each other up, and what waits all the same is told."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest

from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import Waiting
from p2pfl.node.flow.handling import Handling, begin, beyond, patiently
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Message, Request
from p2pfl.wire.tensor import Tensors
from tests.node.kit import WEIGHT, Gated, Load, Log, Note, Ping, Pong, linked, make, steps, until
from tests.sweeps import full


class Rumour(Message):
    id: int


class Parcel(Message):
    id: int
    params: Tensors


class Gossiper:
    """Passes on all that it has not heard before, from within its handlers."""

    def __init__(self) -> None:
        self.known: set[int] = set()
        self.most = 0  # open messages of one peer

    async def _pass_on(self, message: Rumour | Parcel, peer: Peer) -> None:
        if message.id not in self.known:
            self.known.add(message.id)
            self.most = max(self.most, len(peer.connection().handlers))
            await peer.node.tell_all([other for other in peer.node.peers if other is not peer], message)

    @Rumour.handler
    async def rumour(self, message: Rumour, peer: Peer) -> None:
        await self._pass_on(message, peer)

    @Parcel.handler
    async def parcel(self, message: Parcel, peer: Peer) -> None:
        await self._pass_on(message, peer)


@asynccontextmanager
async def everybody_linked(*roles: object, ring: bool = False) -> AsyncIterator[list[Node]]:
    network = MemoryNetwork(delay=lambda source, destination, size: 0.001)
    async with AsyncExitStack() as stack:
        nodes: list[Node] = []
        for at, role in enumerate(roles):
            known = [f"n{n}" for n in range(at)]
            if ring:
                known = known[-1:] + ["n0"] * (at == len(roles) - 1)
            nodes.append(await stack.enter_async_context(make(network, f"n{at}", role, peers=known)))
        for node in nodes:
            await node.linked(2 if ring else len(roles) - 1)
        yield nodes


@pytest.mark.slow
@pytest.mark.parametrize("heavy", [False, True])
@pytest.mark.parametrize(("count", "ring"), [(4, False), full(8, True)])
async def test_everybody_hears_every_rumour(heavy: bool, count: int, ring: bool) -> None:
    roles = [Gossiper() for _ in range(count)]
    async with everybody_linked(*roles, ring=ring) as nodes:

        async def talk(at: int) -> None:
            for n in range(200):
                number = 1000 * at + n
                roles[at].known.add(number)
                await nodes[at].tell_all(nodes[at].peers, Parcel(number, WEIGHT) if heavy else Rumour(number))

        async with asyncio.timeout(1000), asyncio.TaskGroup() as group:
            for at in range(count):
                group.create_task(talk(at))
        await until(lambda: all(len(role.known) == 200 * count for role in roles))
    assert max(role.most for role in roles) <= 64


class Relayed(Request[Pong]):
    hops: int


class Asker:
    """Asks its first peer before it answers, for so many hops."""

    @Relayed.handler
    async def relayed(self, ask: Relayed, peer: Peer) -> Pong:
        if ask.hops:
            return await peer.node.peers[0].ask(Relayed(ask.hops - 1))
        return Pong(0)


@pytest.mark.slow
async def test_handlers_that_ask_each_other_come_through() -> None:
    async with linked((Asker(),), (Asker(),)) as (a, b), asyncio.timeout(1000):
        asks = [asyncio.create_task(node.peers[0].ask(Relayed(5))) for node in (a, b) for _ in range(100)]
        await asyncio.wait(asks)
        assert all(ask.result() == Pong(0) for ask in asks)


async def test_the_application_keeps_to_the_window_and_a_handler_may_go_beyond() -> None:
    far = Gated()

    class Echoing:
        @Ping.handler
        async def ping(self, ask: Ping, peer: Peer) -> Pong:
            await peer.tell(Note(1000 + ask.n))
            return Pong(ask.n)

    async with linked((Echoing(),), (far,)) as (a, b):
        telling = [asyncio.create_task(a.peer("b").tell(Note(n))) for n in range(40)]
        await steps()
        assert a.peer("b").connection().session.tells_left == 0
        asks = [asyncio.create_task(b.peer("a").ask(Ping(n))) for n in range(3)]
        await steps()
        assert [n for n in far.begun if n >= 1000] == [1000]  # none of the three asks was sent beyond its window
        assert sum(task.done() for task in telling) >= 31
        far.gate.set()
        await asyncio.wait([*telling, *asks])


async def test_what_waits_for_room_is_told() -> None:
    far = Gated()
    async with linked(far=(far,)) as (a, _):
        log = Log(a)
        tasks = [asyncio.create_task(a.peer("b").tell(Note(n))) for n in range(40)]
        tasks += [asyncio.create_task(a.peer("b").ask(Ping(n))) for n in range(67)]  # type: ignore[arg-type]
        await asyncio.sleep(6)
        told = [event.what for event in log.of(Waiting)]
        assert "b to answer earlier requests, before it gets 3 more" in told
        assert any(what.startswith("b to handle earlier messages, before it gets ") for what in told)
        far.gate.set()
        await asyncio.wait(tasks)
        assert a.waits() == []


async def test_a_handler_that_waits_for_another_node_gives_its_place_to_the_next() -> None:
    begun: list[int] = []

    class Curious:
        @Load.handler
        async def load(self, load: Load, peer: Peer) -> None:
            begun.append(load.n)
            await peer.ask(Ping(load.n))

    near = Gated()
    async with linked((near,), (Curious(),)) as (a, _):
        for n in range(20):
            await a.peer("b").tell(Load(n, WEIGHT))
        await steps()
        assert begun == list(range(20))
        near.gate.set()


class Owner:
    """Counts the handlers that wait."""

    def __init__(self) -> None:
        self.count = 0

    def paused(self, handling: Handling) -> None:
        self.count += 1

    def resumed(self, handling: Handling) -> None:
        self.count -= 1


async def test_a_handler_that_waits_in_two_tasks_waits_once() -> None:
    owner: Any = Owner()
    begin(Handling(owner, None, 3, heavy=False))
    assert beyond() == 4
    futures = [asyncio.get_running_loop().create_future() for _ in range(2)]
    tasks = [asyncio.create_task(patiently(future)) for future in futures]
    await steps()
    assert owner.count == 1
    futures[0].set_result(None)
    await steps()
    assert owner.count == 1
    futures[1].set_result(None)
    await asyncio.wait(tasks)
    assert owner.count == 0


async def test_a_task_that_a_handler_leaves_behind_is_no_handler() -> None:
    owner: Any = Owner()
    handling = Handling(owner, None, 3, heavy=False)
    begin(handling)
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    task = asyncio.create_task(patiently(future))
    await steps()
    handling.end()
    assert owner.count == 0
    assert beyond() == 0
    future.set_result(None)
    await task
    assert owner.count == 0
