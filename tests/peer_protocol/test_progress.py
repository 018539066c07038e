"""A group in which one member hangs, freezes, or is just slow."""

import asyncio
from contextlib import suppress
from itertools import pairwise

import pytest

from p2pfl import Node
from p2pfl.consensus.events import LeaderElected, LeaderStalled
from p2pfl.node.waits.pace import PeerPaceChanged
from p2pfl.peer_protocol.calls.call import CallVector
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.misses import MeanMissed
from tests.peer_protocol.members import Hosts, consenting
from tests.peer_protocol.sites import Sites
from tests.sweeps import full

pytestmark = pytest.mark.slow
HOURS = 6 * 3600.0


class Counting:
    """Each member adds 1 in each step, after `seconds(group, number)` of work."""

    def __init__(self, steps, seconds=lambda group, number: 1.0):
        self.steps = steps
        self.seconds = seconds
        self.sums = {}  # by step, with the time at which the first member got it

    async def __call__(self, group, number):
        while group.step < self.steps:
            await asyncio.sleep(self.seconds(group, number))
            total = await group.sum(1)
            self.sums.setdefault(group.step, (total, asyncio.get_running_loop().time()))
        return group.step

    @property
    def totals(self):
        return [total for total, _ in self.sums.values()]

    @property
    def gaps(self):
        return [later - earlier for (_, earlier), (_, later) in pairwise(self.sums.values())]


def terms(hosts):
    return len({event.term for event in hosts.told(LeaderElected)})


def is_odd(group, leads):
    return group.node.id == group.members[0 if leads else -1]


@consenting
@pytest.mark.parametrize("leads", [True, False])
async def test_a_member_whose_program_hangs_is_left_out_and_gets_the_latest_result(leads):
    program = Counting(20, lambda group, _: 70.5 if group.step == 3 and is_odd(group, leads) else 1.0)
    hosts = Hosts(4)
    assert await hosts.run(program) == [20] * 4
    assert program.totals[:5] == [4, 4, 4, 3, 3]
    assert program.totals[-3:] == [4] * 3
    assert 60 < program.gaps[2] < 62
    assert sum(program.gaps[3:]) < 20
    assert [event.pace for event in hosts.told(PeerPaceChanged)] == ["slow", "not awaited", "in time"]
    assert hosts.troubles == [MeanMissed("step 4", "late")]


@consenting
@pytest.mark.parametrize("leads", [True, False])
async def test_a_member_that_hangs_within_a_sum_is_left_out(leads, monkeypatch):
    encoding = CallVector.encoding
    hosts = Hosts(5)

    async def hanging(vector, ranges):
        group = next(each for each in hosts.groups.values() if each.node is vector.node)
        if group.step == 3 and is_odd(group, leads):
            await asyncio.sleep(HOURS)
        return await encoding(vector, ranges)

    monkeypatch.setattr(CallVector, "encoding", hanging)
    program = Counting(6)
    assert await hosts.run(program) == [6] * 5
    assert program.totals == [5, 5, 5, 4, 5, 5]
    assert 60 < program.gaps[2] < 63
    assert terms(hosts) == 1


async def test_a_leader_that_cannot_commit_is_replaced(monkeypatch):
    propose = Commits.propose

    async def hanging(commits, node, state, *arguments):
        if state.step == 4 and node.seat == 0:
            await asyncio.sleep(HOURS)
        await propose(commits, node, state, *arguments)

    monkeypatch.setattr(Commits, "propose", hanging)
    program = Counting(6)
    hosts = Hosts(4)
    assert await hosts.run(program) == [6] * 4
    assert program.totals == [4] * 6
    assert 60 < program.gaps[2] < 67
    assert len(hosts.told(LeaderStalled)) == 1
    assert terms(hosts) == 2


@pytest.mark.parametrize(
    ("count", "seconds"),
    [
        (4, lambda group, _: 400.0 if group.step == 3 else 1.0),
        (4, lambda _, number: 80.0 if number == 3 else 1.0),
        (3, lambda group, number: 400.0 if (group.step, number) == (3, 2) else 1.0),
    ],
    ids=["all call rarely", "one is always slower", "one is late and needed"],
)
async def test_a_healthy_group_leaves_nobody_out_and_keeps_its_leader(count, seconds):
    program = Counting(5, seconds)
    hosts = Hosts(count)
    await hosts.run(program)
    assert program.totals == [count] * 5
    assert "not awaited" not in [event.pace for event in hosts.told(PeerPaceChanged)]
    assert terms(hosts) == 1
    assert not hosts.troubles


@consenting
async def test_a_member_that_has_become_much_slower_contributes_again():
    program = Counting(32, lambda group, number: 100.0 if number == 3 and group.step >= 2 else 5.0)
    await Hosts(4).run(program, 3000)
    assert 3 in program.totals
    assert program.totals[-3:] == [4] * 3


@consenting
@pytest.mark.parametrize("leads", [full(True), False])
async def test_a_member_that_freezes_again_and_again_leaves_the_others_four_fifths_of_their_steps(leads, monkeypatch):
    monkeypatch.setattr(Node, "pauses", True)  # as in a group's own node, so that no link ends by itself
    program = Counting(10_000)
    hosts = Hosts(5, latency=0.005)
    for number in range(5):
        hosts.start(number, program)
    while len(program.sums) < 10:  # noqa: ASYNC110 - virtual time
        await asyncio.sleep(0.1)
    odd, *others = sorted(hosts.groups.values(), key=lambda group: not is_odd(group, leads))
    for _ in range(5):
        for other in others:
            hosts.network.partition(odd.node.id, other.node.id)
        await asyncio.sleep(20)
        for other in others:
            hosts.network.heal(odd.node.id, other.node.id)
        await asyncio.sleep(4)
    for number in range(5):
        await hosts.kill(number)
    assert (max(program.sums) - 10) * program.gaps[5] / 120 >= 0.8
    assert 5 in program.totals[20:]


async def test_joining_a_loop_does_not_start_the_deadline_of_the_first_round():
    async def program(group, number):
        async for each in group.rounds({"w": 0.0}, 1):
            await asyncio.sleep(70 + number)
            each.state["w"] += 1 + number
            await each.average()
        return each.state["w"]

    assert await Hosts(5, latency=0.05).run(program) == [pytest.approx(3)] * 5


@consenting
async def test_a_member_gains_no_time_by_crashing_again_and_again(tmp_path):
    sites = Sites(Hosts(4, tmp_path), 9, lambda number, round: HOURS if (number, round) == (3, 2) else 4)
    await sites.reach(2)
    for _ in range(4):
        await asyncio.sleep(25)
        await sites.crash(3)
        sites.start(3)
    await sites.stop()
    assert sites.length(2) == pytest.approx(64, abs=2)


@consenting
@pytest.mark.smoke
async def test_calls_with_a_short_deadline_still_outlast_a_hung_member():
    async def program(group, number):
        while group.step < 3:
            await asyncio.sleep(200 if (number, group.step) == (3, 2) else 1)
            with suppress(TimeoutError):
                async with asyncio.timeout(25):
                    total = await group.sum(1)
        return total

    assert await Hosts(4).run(program) == [3] * 4
