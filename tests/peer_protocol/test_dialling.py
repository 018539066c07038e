"""The hosts that a member dials, over restarts and departures, on virtual time."""

import asyncio
from contextlib import suppress

import pytest

from p2pfl import SumLost
from p2pfl.peer_protocol.member.dialling import ABSENCE_SECONDS
from p2pfl.sums.known_hosts import UNREACHED_SECONDS, HostsUnverified
from tests.peer_protocol.members import Hosts, consenting, until
from tests.peer_protocol.test_guests import counted_dials
from tests.sweeps import full

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]


class Steps:
    """A program that adds for ever, and notes the last total of each member."""

    def __init__(self, pause=1.0):
        self.totals = {}
        self._pause = pause

    async def __call__(self, group, number):
        while True:
            with suppress(SumLost):
                self.totals[number] = await group.sum(1)
            await asyncio.sleep(self._pause)

    async def among(self, *numbers, seconds=300):
        self.totals.clear()
        await until(lambda: all(self.totals.get(number) == len(numbers) for number in numbers), seconds)


@consenting
@pytest.mark.parametrize("run", [full(""), "first"])
async def test_members_restart_when_no_founder_is_left(run, tmp_path):
    hosts = Hosts(3, tmp_path, run=run)
    steps = Steps(pause=4)
    for number in range(3):
        hosts.start(number, steps)
    for founder in range(3):
        hosts.start(founder + 3, steps, peers=f"host{founder}")
        await steps.among(*hosts.tasks)
        await asyncio.sleep(5)
        await hosts.kill(founder)
        await steps.among(*hosts.tasks, seconds=UNREACHED_SECONDS + 30)
        await asyncio.sleep(5)
    for number in (3, 4, 5):
        await hosts.kill(number)
    for number in (3, 4, 5):
        hosts.start(number, steps, peers=f"host{number - 3}")
    await steps.among(3, 4, 5)
    assert hosts.told(HostsUnverified)
    for number in (3, 4, 5):
        await hosts.kill(number)


@pytest.mark.smoke
async def test_a_damaged_file_of_addresses_is_named_and_replaced(tmp_path, caplog):
    async def program(group, number):
        await asyncio.sleep(5)
        return await group.sum(1)

    hosts = Hosts(3, tmp_path)
    assert await hosts.run(program) == [3] * 3
    (tmp_path / "0" / "addresses.json").write_text("[")
    assert await hosts.run(program) == [3] * 3
    assert "addresses.json" in caplog.text
    assert "host1" in (tmp_path / "0" / "addresses.json").read_text()


@consenting
async def test_a_host_that_is_long_gone_is_not_dialled_until_the_group_needs_it(tmp_path):
    hosts = Hosts(4, tmp_path)
    dials = counted_dials(hosts.network)
    steps = Steps(pause=40)
    for number in range(4):
        hosts.start(number, steps)
    await steps.among(0, 1, 2, 3)
    await hosts.kill(3)
    await asyncio.sleep(ABSENCE_SECONDS - 100)
    dials.clear()
    await asyncio.sleep(90)
    assert "host3" in dials
    await asyncio.sleep(200)
    dials.clear()
    await asyncio.sleep(100)
    assert not dials

    await hosts.kill(2)  # it keeps its vote, as one of the last three
    await asyncio.sleep(ABSENCE_SECONDS + 100)
    dials.clear()
    await asyncio.sleep(60)
    assert set(dials) == {"host2"}

    await hosts.kill(1)
    await asyncio.sleep(60)
    assert set(dials) == {"host1", "host2", "host3"}
    for number in (1, 3):
        hosts.start(number, steps)
    await steps.among(0, 1, 3)
    for number in (0, 1, 3):
        await hosts.kill(number)


async def test_a_member_is_wanted_again_although_no_link_has_changed():
    async def program(group, number):
        await group.sum(1)
        await asyncio.sleep(5)
        node = group.node
        other = node.peers[0].id
        node.dialler.suspend({other})
        node.notify_change()
        await asyncio.sleep(1)
        node.dialler.suspend(())
        was_wanted = other in node.dialler.wanted
        node.notify_change()
        await asyncio.sleep(1)
        is_wanted = other in node.dialler.wanted
        await group.sum(1)
        return was_wanted, is_wanted

    assert await Hosts(3).run(program) == [(False, True)] * 3
