"""An idle group costs almost nothing on virtual time, and reacts to faults like one whose links keep pinging."""

import asyncio

import pytest

from p2pfl import Node, run_virtual
from p2pfl.consensus.events import LeaderStalled
from p2pfl.node.events import PeerLost
from p2pfl.peer_protocol.calls.commits import Commits
from tests.peer_protocol.members import Hosts
from tests.sweeps import full

pytestmark = pytest.mark.slow
HOUR = 3600


def now():
    return asyncio.get_running_loop().time()


async def start(hosts, lengths, *, others_wait=False):
    """Make a sum after each of these trainings. Then all train without end, or all but one make a further call."""
    summed = asyncio.Barrier(5)

    async def program(group, number):
        for seconds in lengths:
            await asyncio.sleep(seconds)
            await group.sum(1)
        await summed.wait()
        if others_wait and number != follower(hosts):
            await group.sum(1)
        await asyncio.sleep(100 * HOUR)

    for number in range(4):
        hosts.start(number, program)
    await summed.wait()


def follower(hosts):
    return (hosts.leader + 1) % 4


async def stop(hosts):
    for number in list(hosts.tasks):
        await hosts.kill(number)


@pytest.mark.parametrize(("case", "most"), [("all train", 500), ("three wait", 3000), ("one is dead", 3000)])
async def test_an_idle_hour_needs_few_callbacks(case, most, tmp_path, monkeypatch):
    hosts = Hosts(4, tmp_path, latency=0.01)
    await start(hosts, [0, HOUR], others_wait=case == "three wait")
    if case == "one is dead":
        await hosts.kill(follower(hosts))
    await asyncio.sleep(60)
    callbacks = []
    run = asyncio.Handle._run
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.Handle, "_run", lambda handle: callbacks.append(run(handle)))
        await asyncio.sleep(HOUR)
    steps = {hosts.groups[number].step for number in hosts.tasks}
    await stop(hosts)
    assert steps == {2}
    assert len(callbacks) < most


async def seconds_until(hosts, kind):
    """The time until a host next reports an event of this kind."""
    began = now()
    seen = len(hosts.events)
    async with asyncio.timeout(HOUR):
        while not (times := [time for time, event in hosts.events[seen:] if isinstance(event, kind)]):  # noqa: ASYNC110
            await asyncio.sleep(1)
    return times[0] - began


@pytest.mark.parametrize("leads", [True, full(False)])
def test_a_frozen_member_is_given_up_as_soon_as_with_pings(leads, monkeypatch):
    monkeypatch.setattr(Node, "pauses", True)  # so that no link ends by itself

    async def seconds(*, rests):
        hosts = Hosts(4, latency=0.01)
        hosts.network.has_steady_delays = rests
        await start(hosts, [20] * 5, others_wait=not leads)
        await asyncio.sleep(100.3)
        frozen = hosts.addresses[hosts.leader if leads else follower(hosts)]
        hosts.network.partition(frozen, set(hosts.addresses) - {frozen})
        found = await seconds_until(hosts, PeerLost)
        await stop(hosts)
        return found

    # The last ping was up to 1.25 s before the fault.
    assert run_virtual(seconds(rests=True)) == pytest.approx(run_virtual(seconds(rests=False)), abs=1.25)


def test_a_stalled_leader_resigns_as_soon_as_with_pings(monkeypatch):
    propose = Commits.propose

    async def hanging(commits, node, state, *arguments):
        if state.step == 4:
            await asyncio.sleep(100 * HOUR)
        await propose(commits, node, state, *arguments)

    async def seconds(*, rests):
        hosts = Hosts(4, latency=0.01)
        hosts.network.has_steady_delays = rests
        starting = asyncio.create_task(start(hosts, [30] * 4))
        found = await seconds_until(hosts, LeaderStalled)
        starting.cancel()
        await stop(hosts)
        return found

    monkeypatch.setattr(Commits, "propose", hanging)
    assert run_virtual(seconds(rests=True)) == pytest.approx(run_virtual(seconds(rests=False)))
