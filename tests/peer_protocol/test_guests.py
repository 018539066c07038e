"""Groups as guests on a node of the user's own, on virtual time."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from p2pfl import ConfigError, Group, LinkError, MemoryNetwork, Message, Node, PeerLost, Request, UserError
from tests.node.kit import Log
from tests.peer_protocol.members import Hosts, all_of, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]

NAMES = list("abc")


class GuestPong(Message):
    pass


class GuestPing(Request[GuestPong]):
    pass


class Application:
    @GuestPing.handler
    async def ping(self, request, peer):
        return GuestPong()


@asynccontextmanager
async def running(names, network=None, **options):
    network = network or MemoryNetwork()
    async with AsyncExitStack() as stack:
        nodes = {name: Node(Application(), transport=network.transport(), listen=name, **options) for name in names}
        for node in nodes.values():
            await stack.enter_async_context(node)
        yield nodes


async def add(node, value, peers=NAMES, steps=1, after=0, **options):
    await asyncio.sleep(after)
    async with Group(node, peers=peers, **options) as group:
        totals = []
        for _ in range(steps):
            totals.append(await group.sum(value))
            await asyncio.sleep(1)
        return totals


def counted_dials(network):
    """The names without a listener that are dialled, once for each attempt."""
    dials = []

    async def wake(name):
        dials.append(name)

    network.wake = wake
    return dials


@pytest.mark.parametrize("run", ["", "first"])
@pytest.mark.parametrize("is_timed_out", [True, False])
async def test_a_group_leaves_no_role_seat_or_dialling_behind(run, is_timed_out):
    network = MemoryNetwork()
    dials = counted_dials(network)
    async with running("a" if is_timed_out else NAMES, network, peers="own") as nodes:
        node = nodes["a"]
        roles = node.roles
        with suppress(TimeoutError):
            await all_of(*(add(each, 1, [*NAMES, "d"], run=run) for each in nodes.values()), seconds=100)
        assert "d" in dials
        dials.clear()
        await asyncio.sleep(300)
        assert set(dials) == {"own"}
        assert (node.roles, node.seat, node.dialler.wanted) == (roles, None, {"own"})
        assert not node.runs


async def test_groups_share_nodes_whatever_their_order_and_leave_the_application_alone():
    async with running(NAMES, peers=NAMES) as nodes:
        await nodes["a"].linked(2)
        orders = {"a": (0, 2, 4), "b": (4, 0, 2), "c": (2, 4, 0)}
        runs = {"": 1, "x": 10, "y": 100}
        works = [
            add(nodes[name], value, steps=5, after=after, run=run)
            for name, order in orders.items()
            for (run, value), after in zip(runs.items(), order, strict=True)
        ]
        links = [peer.active for peer in nodes["a"].peers]
        assert await all_of(*works, seconds=300) == [[3] * 5, [30] * 5, [300] * 5] * 3
        assert [await peer.ask(GuestPing()) for peer in nodes["a"].peers] == [GuestPong()] * 2
        assert [peer.active for peer in nodes["a"].peers] == links


async def test_one_node_is_in_two_groups_of_other_hosts(tmp_path):
    async with running("abcde") as nodes:
        left = [add(nodes[name], 1, list("abc"), 3, run="left", folder=tmp_path / name) for name in "abc"]
        right = [add(nodes[name], 10, list("cde"), 3, run="right", folder=tmp_path / f"{name}2") for name in "cde"]
        assert await all_of(*left, *right) == [[3] * 3] * 3 + [[30] * 3] * 3
        assert nodes["a"].members.get(nodes["e"].id) is None


@pytest.mark.parametrize("run", ["", "first"])
async def test_two_groups_on_a_node_need_two_names(run):
    async with running("a") as nodes, Group(nodes["a"], peers="a", masked=False, run=run) as first:
        with pytest.raises(ConfigError, match="run="):
            await add(nodes["a"], 1, "a", masked=False, run=run)
        assert await add(nodes["a"], 2, "a", masked=False, run="other") == [2]
        assert await first.sum(1) == 1


@pytest.mark.smoke
async def test_a_host_that_has_not_entered_the_run_loses_no_link_and_is_named():
    async with running(NAMES) as nodes:
        logs = [Log(node) for node in nodes.values()]
        other = Group(nodes["b"], peers="b", masked=False, run="other")
        async with other, Group(nodes["a"], peers=NAMES, run="first", wait=False) as group:
            await asyncio.sleep(100)
            assert group.node.dialler.elsewhere == {"b"}
            assert any(what.endswith("run or gone: b") for what, _ in group.node.waits())
            assert not any(node.peers for node in (group.node, *nodes.values()))
        assert not [event for log in logs for _, event in log.events if isinstance(event, PeerLost)]


@pytest.mark.smoke
async def test_a_guest_stops_with_its_host():
    async with running(NAMES) as nodes, Group(nodes["a"], peers=NAMES, run="first", wait=False) as group:
        await nodes["a"].stop()
        assert not group.node.is_running
        with pytest.raises(LinkError):
            await group.sum(1)


@pytest.mark.smoke
@pytest.mark.parametrize("run", ["", "first"])
async def test_without_waiting_the_first_call_waits(run):
    async with running(NAMES) as nodes, Group(nodes["a"], peers=NAMES, run=run, wait=False) as group:
        assert (group.members, group.leader, group.step, group.latest, group.counted) == ((), None, 0, None, False)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(20):
                await group.ready()

        async def train(group):
            rounds = group.rounds(0.0, 2)
            async for round in rounds:
                round.state += 1
                await round.average()
            return rounds.state

        async def other(name):
            async with Group(nodes[name], peers=NAMES, run=run) as group:
                return await train(group)

        assert await all_of(train(group), other("b"), other("c"), seconds=200) == [2.0] * 3


@pytest.mark.smoke
async def test_a_failed_admission_is_logged_and_raised_by_the_next_call(caplog):
    async with running("a") as nodes, Group(nodes["a"], peers=["a", "b"], wait=False) as group:
        await until(lambda: "cannot join the group" in caplog.text)
        with pytest.raises(ConfigError, match="peers has two hosts"):
            await group.sum(1)


@pytest.mark.smoke
async def test_leaving_ends_a_call_that_waits_for_the_admission():
    async with running("a") as nodes:
        async with Group(nodes["a"], peers=NAMES, wait=False) as group:
            call = asyncio.create_task(group.sum(1))
            await asyncio.sleep(10)
        with pytest.raises(UserError, match="left during this call"):
            await call


@pytest.mark.parametrize("run", ["", "first"])
async def test_a_dead_host_does_not_fill_the_log_of_a_node_that_nobody_observes(run, tmp_path, caplog):
    async with running("a") as nodes, Group(nodes["a"], peers=NAMES, run=run, folder=tmp_path, wait=False):
        await asyncio.sleep(1000)
    assert 0 < len(caplog.messages) < 15, caplog.messages


async def test_a_loop_that_has_failed_in_its_task_is_reported_and_goes_on_after_a_restart(tmp_path, caplog):
    async def service(group, number):
        numbers = []

        async def learn():
            async for round in group.rounds(0.0, 100):
                if len(numbers) == 3:
                    raise RuntimeError("out of memory")
                await round.average()
                numbers.append(round.number)

        await asyncio.wait([asyncio.create_task(learn())])
        return numbers

    hosts = Hosts(3, tmp_path)
    assert await hosts.run(service) == [[0, 1, 2]] * 3
    assert [type(each.exc_info[1]) for each in caplog.records if each.exc_info] == [RuntimeError] * 3
    assert await hosts.run(service) == [[3, 4, 5]] * 3


@pytest.mark.parametrize("is_awaited", [True, False])
async def test_a_loop_that_was_cancelled_goes_on_after_a_restart_of_all(is_awaited, tmp_path):
    """The first host to return is alone for a while, and the last one to stop has been."""

    async def service(group, number):
        numbers = []

        async def learn():
            async for round in group.rounds(0.0, 10**9):
                await asyncio.sleep(1)
                await round.average()
                numbers.append(round.number)

        learning = asyncio.create_task(learn())
        await until(lambda: len(numbers) >= 3)
        await asyncio.sleep(100 * (number == 2))
        assert not learning.done()
        learning.cancel()
        if is_awaited:
            await asyncio.wait([learning])
        return numbers[0]

    hosts = Hosts(3, tmp_path)
    assert await hosts.run(service) == [0] * 3
    hosts.start(0, service)
    await asyncio.sleep(20)
    for number in (1, 2):
        hosts.start(number, service)
    assert await hosts.outcomes() == [3] * 3


async def test_a_loop_that_a_timeout_has_ended_is_finished(tmp_path):
    async def program(group, number):
        count = 0
        with suppress(TimeoutError):
            async with asyncio.timeout(10.5):
                async for round in group.rounds(0.0, 10**9):
                    await asyncio.sleep(1)
                    await round.average()
                    count += 1
        return count

    hosts = Hosts(3, tmp_path)
    assert all(await hosts.run(program))
    assert await hosts.run(program) == [0] * 3
