"""What is waited for is told periodically, in words that say what to do."""

import asyncio

import pytest

from p2pfl.errors import LinkClosed, UserError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import Waiting
from p2pfl.node.settings import NodeSettings
from tests.node.kit import QUIET, Gated, Log, Ping, linked, make, steps


@pytest.mark.slow
async def test_a_wait_that_is_cancelled_as_a_change_comes_does_not_keep_it_from_the_others() -> None:
    async with make(MemoryNetwork(), "a") as node:
        first, second = (asyncio.create_task(node.change()) for _ in range(2))
        await asyncio.sleep(0)
        node.notify_change()
        first.cancel()
        async with asyncio.timeout(1):
            await second
        assert first.cancelled()


async def test_what_changes_between_looking_and_waiting_is_not_missed() -> None:
    async with make(MemoryNetwork(), "a") as node:
        looked = node.changes
        node.notify_change()
        await node.change(looked)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(100):
                await node.change(node.changes)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(100):
                await node.change()


async def test_a_declared_wait_is_told_again_and_again() -> None:
    async with make(MemoryNetwork(), "a") as node:
        log = Log(node)
        with node.waiting("rain") as reword:
            await asyncio.sleep(11)
            reword("snow")
            await asyncio.sleep(5)
        assert [(event.what, round(event.seconds)) for event in log.of(Waiting)] == [
            ("rain", 5),
            ("rain", 10),
            ("snow", 15),
        ]
        await asyncio.sleep(100)
        assert len(log.of(Waiting)) == 3
        assert node.waits() == []


async def test_a_short_wait_is_not_worth_a_word() -> None:
    async with make(MemoryNetwork(), "a") as node:
        log = Log(node)
        for _ in range(20):
            with node.waiting("a moment"):
                await asyncio.sleep(3)
        assert not log.of(Waiting)


async def test_asks_are_told_by_request_with_some_of_the_names() -> None:
    far = Gated()
    async with linked(far=(far,)) as (a, _):
        log, start = Log(a), asyncio.get_running_loop().time()
        asking = asyncio.create_task(a.peer("b").ask(Ping(1)))
        await steps()
        assert a.waits() == [("answers to Ping from b", start)]
        async with a.ask_all(a.peers, Ping(2)):
            await asyncio.sleep(6)
        assert [event.what for event in log.of(Waiting)] == ["answers to Ping from b, b"]
        far.gate.set()
        await asking
        await asyncio.sleep(20)
        assert len(log.of(Waiting)) == 1


async def test_many_names_are_cut() -> None:
    network = MemoryNetwork()
    async with make(network, "hub") as hub, asyncio.TaskGroup() as group:
        stop = asyncio.Event()

        async def serve(name: str) -> None:
            async with make(network, name, Gated(), peers=["hub"]):
                await stop.wait()

        for i in range(8):
            group.create_task(serve(f"n{i}"))
        await asyncio.sleep(1)
        async with hub.ask_all(hub.peers, Ping(1)):
            assert [what for what, _ in hub.waits()] == ["answers to Ping from n0, n1, n2, n3, n4 and 3 more"]
        stop.set()


async def test_nothing_is_told_and_no_timer_runs_when_reports_are_endless() -> None:
    async with make(MemoryNetwork(), "a", settings=QUIET) as node:
        log = Log(node)
        with node.waiting("rain"):
            await asyncio.sleep(1e6)
            assert [what for what, _ in node.waits()] == ["rain"]
        assert not log.of(Waiting)


async def test_a_stopped_node_is_silent() -> None:
    node = make(MemoryNetwork(), "a", settings=NodeSettings(report_seconds=1))
    log = Log(node)
    async with node:
        pass
    with node.waiting("nothing any more"):
        await asyncio.sleep(10)
    assert not log.of(Waiting)


async def test_all_that_waits_for_a_node_ends_with_it() -> None:
    far = Gated()
    async with linked(far=(far,)) as (a, _):
        peer = a.peer("b")

        async def change_often() -> None:
            while True:
                await a.change()

        async def ask_all() -> object:
            async with a.ask_all([peer], Ping(1), rejoin_seconds=1e6) as replies:
                assert [reply async for reply in replies] == []
            return replies.failed[peer]

        async def listen() -> object:
            return [event async for event in a.events()]

        raising = [a.linked(2), a.meet([3]), change_often(), peer.ask(Ping(2)), *(peer.ask(Ping(3)) for _ in range(70))]
        ending = [a.run(), peer.gone(), ask_all(), listen()]
        failing, done = ([asyncio.create_task(work) for work in each] for each in (raising, ending))
        await steps()
        await a.stop()
        async with asyncio.timeout(1):
            await asyncio.wait([*failing, *done])
        assert {type(task.exception()) for task in failing} == {LinkClosed}
        assert isinstance(done[2].result(), LinkClosed)
        far.gate.set()


async def test_a_node_that_has_stopped_keeps_nobody_waiting() -> None:
    async with make(MemoryNetwork(), "a") as node:
        pass
    for wait in (node.linked(), node.meet([1]), node.change()):
        with pytest.raises(LinkClosed, match="create another node"):
            await wait
    with node.events() as events:
        assert [event async for event in events] == []
    await node.run()


async def test_a_node_that_was_not_entered_links_to_nobody() -> None:
    node = make(MemoryNetwork(), "a")
    for wait in (node.linked(), node.meet([1])):
        with pytest.raises(UserError, match="async with node"):
            await wait
