"""A program that leaves its group, in whichever way, keeps no task, thread, socket or file of it."""

import asyncio
import gc
import itertools
import tempfile
import threading
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import numpy as np
import pytest
from aiohttp import web

import p2pfl
from tests.script.course_backend.embedded import (
    SERVER,
    SITES,
    TOPOLOGIES,
    Places,
    free_addresses,
    names_in,
    places,
    train,
    whole_run,
)
from tests.script.course_backend.test_embedded import ALL_FINAL, Greeter

pytestmark = pytest.mark.slow
everywhere = pytest.mark.parametrize("topology", TOPOLOGIES)
sockets = pytest.mark.sockets(patient=True)


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))


def held_now():
    """The threads of pools come and go with the load, and their number has a limit."""
    gc.collect()
    threads = {each.name for each in threading.enumerate() if not each.name.startswith(("asyncio_", "p2pfl-"))}
    return asyncio.all_tasks(), threads, len(names_in("/dev/fd")), names_in("temporary")


@sockets
@everywhere
@pytest.mark.parametrize("kind", ["own", "mounted"])
async def test_thirty_openings_leak_nothing(topology, kind):
    async with places(kind) as where:
        assert await whole_run(where, topology, run="first") == ALL_FINAL
        await asyncio.sleep(0.2)  # for the web servers to close their connections
        before = held_now()
        for number in range(30):
            assert await whole_run(where, topology, run=f"run-{number}") == ALL_FINAL
        await asyncio.sleep(0.2)
        assert held_now() == before


class Steps:
    """Awaits a coroutine, and calls `at_step` with the number of each wait within it."""

    def __init__(self, coroutine, at_step):
        self._steps = coroutine.__await__()
        self._at_step = at_step

    def __await__(self):
        error = None
        for number in itertools.count():
            try:
                awaited = self._steps.send(None) if error is None else self._steps.throw(error)
            except StopIteration as end:
                return end.value
            self._at_step(number)
            try:
                error = yield awaited
            except asyncio.CancelledError as cancellation:
                error = cancellation


async def cancelled_at(topology, victim, step, cancellations):
    """Returns whether the victim had so many waits. All others are cancelled after it."""
    is_hit = False

    async def life(number):
        group = where.group(topology, number, roles=[Greeter()])
        if number == SERVER:
            return await group.serve()
        async with group:
            return await train(group)

    def at_step(number):
        nonlocal is_hit
        if step <= number < step + cancellations:
            is_hit = True
            asyncio.current_task().cancel()

    async def victims_life():
        await Steps(life(victim), at_step)

    async with places("memory") as where:
        before = asyncio.all_tasks()
        numbers = [number for number in range(SITES + (topology == "star")) if number != victim]
        others = [asyncio.create_task(life(number)) for number in numbers]
        own = asyncio.create_task(victims_life())
        await asyncio.wait([own])
        assert own.cancelled() if is_hit else own.result() is None
        assert not where.nodes[victim].runs and not where.nodes[victim].is_in_group
        for task in others:
            task.cancel()
        await asyncio.wait(others)
        assert all(task.cancelled() or not task.exception() for task in others)
        if topology == "peers":  # the run without a name uses the node's own links, which stay
            await asyncio.sleep(60)
        else:
            await asyncio.sleep(1)  # for the last links to be hung up
            assert asyncio.all_tasks() == before
    assert asyncio.all_tasks() == {asyncio.current_task()}
    assert not names_in("temporary")
    return is_hit


@pytest.mark.parametrize(("topology", "victim"), [("peers", 1), ("ring", 0), ("star", 1), ("star", SERVER)])
@pytest.mark.parametrize(
    ("stride", "cancellations"),
    [(7, 2), *((1, count) for count in (1, 2, 1000))],
)
async def test_a_cancellation_at_any_wait_leaves_nothing(topology, victim, stride, cancellations):
    for step in itertools.count(step=stride):
        if not await cancelled_at(topology, victim, step, cancellations):
            break
    assert step > 0


@sockets
@everywhere
async def test_the_node_has_stopped_when_a_scope_of_anyio_is_left(topology):
    async def site(number):
        async with where.group(topology, number) as group:
            nodes[number] = group.node
            async for round in group.rounds(np.zeros(1, np.float32), 2):
                if round.number == 1:
                    await are_midway.wait()
                    await asyncio.Future()
                await round.average()

    nodes = {}
    are_midway = asyncio.Barrier(SITES + 1)
    before = asyncio.all_tasks()
    async with places("own") as where, anyio.create_task_group() as tasks:
        for number in range(SITES):
            tasks.start_soon(site, number)
        if topology == "star":
            tasks.start_soon(where.group(topology, SERVER).serve)
        await are_midway.wait()
        tasks.cancel_scope.cancel()
    assert not any(node.is_running for node in nodes.values())
    assert asyncio.all_tasks() == before


@sockets
@everywhere
@pytest.mark.parametrize("rounds", [2, 10**6], ids=["finished", "midway"])
async def test_an_application_shuts_down_although_its_group_spans_a_cleanup_context(topology, rounds):
    """The limit is below the minute for which aiohttp waits for a handler, or a site for the others."""

    @asynccontextmanager
    async def member(number):
        async def learn(group):
            async for round in group.rounds(np.zeros(1, np.float32), rounds):
                await round.average()
                if round.number == 1:
                    have_trained[number].set()

        async with where.group(topology, number, folder=Path(str(number))) as group:
            learning = asyncio.create_task(learn(group))
            yield
            learning.cancel()
            await asyncio.wait([learning])

    async def start(number):
        async def context(application):
            async with member(number):
                yield

        application = p2pfl.mount(web.Application(), where.nodes[number])
        application.cleanup_ctx.append(context)
        runner = web.AppRunner(application, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", int(where.addresses[number].split(":")[1])).start()
        return runner

    addresses = free_addresses(SITES + 1)
    where = Places(addresses, [*({"node": p2pfl.Node()} for _ in range(SITES)), {"listen": addresses[SERVER]}])
    have_trained = [asyncio.Event() for _ in range(SITES)]
    before = asyncio.all_tasks()
    serving = [asyncio.create_task(where.group(topology, SERVER).serve())] if topology == "star" else []
    runners = [await start(number) for number in range(SITES)]
    for event in have_trained:
        await event.wait()
    await asyncio.sleep(0.5)
    for runner in runners:
        async with asyncio.timeout(45):
            await runner.cleanup()
    for task in serving:
        task.cancel()
        await asyncio.wait([task])
    await asyncio.sleep(0.1)
    assert asyncio.all_tasks() == before
