"""The rows of docs/explanation/waiting.md, in a group."""

import asyncio
import math

import numpy as np
import pytest

from p2pfl import ConfigError, Group, HandlerFailed, MemoryNetwork, Node
from p2pfl.consensus.events import LeaderStalled
from p2pfl.peer_protocol.calls.call import CallVector
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.step_members import StepMembers
from p2pfl.peer_protocol.status.counts import MeansCounted
from p2pfl.sums.masked.leader import MaskedSum
from tests.peer_protocol.members import Hosts, consenting, once, until
from tests.peer_protocol.sites import Sites, both_ways, now

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]
LONG = 100_000


def odd_one(seconds, rounds, usual=4):
    return lambda number, round: seconds if number == 3 and round in rounds else usual


# -- slow or hung ------------------------------------------------------------------------------------------------------


@both_ways
async def test_a_member_that_is_always_slower_is_in_every_mean(way):
    sites = Sites(Hosts(4, latency=0.05), 8, odd_one(120, range(8)), way)
    assert await sites.hosts.outcomes(LONG) == [None] * 4
    assert list(sites.members.values()) == [[0, 1, 2, 3]] * 8
    assert not sites.hosts.troubles and not sites.hosts.told(MeansCounted)


@consenting
@pytest.mark.pairings
@both_ways
@pytest.mark.parametrize(
    ("round", "usual", "limit"), [(0, 4, 3600), (0, 400, 4000), (1, 4, 300), (2, 4, 60), (2, 20, 200)]
)
async def test_a_hung_member_is_waited_for_once(way, round, usual, limit):
    began = now()
    sites = Sites(Hosts(4), 9, odd_one(math.inf, [round], usual), way)
    await sites.reach(round + 2)
    await sites.stop()
    assert sites.ended[round] - began == pytest.approx((round + 1) * usual + limit, abs=5)
    assert sites.length(round + 1) == pytest.approx(usual, abs=1)
    assert sites.reasons == ["late"]


@consenting
@both_ways
async def test_a_late_answer_becomes_the_pace(way):
    sites = Sites(Hosts(4), 10, odd_one(140, range(2, 10), usual=10), way)
    await sites.hosts.outcomes(LONG)
    assert sites.missed_by(3) in ([2, 3, 4], [2, 3, 4, 5])  # those that end while it makes its first slow training


@both_ways
async def test_a_rare_long_evaluation_is_missed_only_once(way):
    sites = Sites(Hosts(4, masked=False), 31, odd_one(66, [3, 29]), way)
    await sites.hosts.outcomes(LONG)
    assert sites.missed_by(3) == [3]


@both_ways
async def test_if_most_are_slow_none_is_late(way):
    sites = Sites(Hosts(5, masked=False), 3, lambda number, round: 200 if number > 1 and round == 2 else 1, way)
    await sites.hosts.outcomes(LONG)
    assert sites.members[2] == [0, 1, 2, 3, 4]


@consenting
@pytest.mark.pairings
@both_ways
@pytest.mark.parametrize("victims", [[0], [0, 1, 2, 3]], ids=["leader", "all"])
async def test_paces_outlast_a_restart(way, victims, tmp_path):
    sites = Sites(
        Hosts(4, tmp_path), 9, lambda number, round: (math.inf if round == 3 else 20) if number == 3 else 4, way
    )
    await sites.reach(3)
    await sites.crash(*victims)
    for number in victims:
        sites.start(number)
    await sites.reach(4)
    await sites.stop()
    assert 200 < sites.length(3) < 220


@consenting
async def test_a_new_leader_gives_no_new_hour():
    began = now()
    sites = Sites(Hosts(5), 9, odd_one(math.inf, [0]))
    await asyncio.sleep(3000)
    await sites.crash(sites.hosts.leader)
    await sites.reach(1)
    await sites.stop()
    assert 3600 < sites.ended[0] - began < 3620


@both_ways
async def test_a_leader_whose_other_work_hangs_is_replaced(way, monkeypatch):
    sites = Sites(Hosts(4), 6, way=way)
    await sites.reach(3)
    leader = sites.hosts.leader
    once(monkeypatch, Commits, "propose", lambda go_on: asyncio.Future())
    await sites.reach(4)
    assert sites.hosts.leader != leader
    assert await sites.hosts.outcomes() == [None] * 4
    assert sites.length(3) == pytest.approx(4 + 60, abs=5)
    assert len(sites.hosts.told(LeaderStalled)) == 1
    assert list(sites.members.values()) == [[0, 1, 2, 3]] * 6


# -- dead, frozen or behind --------------------------------------------------------------------------------------------


@consenting
@both_ways
async def test_a_dead_member_has_its_grace_period(way):
    sites = Sites(Hosts(4), 5, way=way)
    await sites.reach(3)
    await sites.crash(3)
    await sites.hosts.outcomes()
    assert sites.length(3) == pytest.approx(1 + 5 + 4 / 4, abs=0.5)
    assert sites.length(4) == pytest.approx(4, abs=0.5)


@consenting
@both_ways
async def test_a_frozen_member_has_one_and_a_half_rounds_more(way, monkeypatch):
    monkeypatch.setattr(Node, "pauses", True)  # as in a group's own node, so that no link ends by itself
    sites = Sites(Hosts(4), 9, lambda number, round: 10, way)
    await sites.reach(4)
    sites.hosts.network.partition("host3", ["host0", "host1", "host2"])
    await sites.reach(5)
    await sites.stop()
    asking = 2  # the others ask it themselves
    assert 1 + 15 < sites.length(4) < 10 + 15 + 5 + 10 / 4 + 1 + asking


@both_ways
async def test_too_few_wait_until_a_member_returns(way, tmp_path):
    sites = Sites(Hosts(3, tmp_path), 3, way=way)
    await sites.reach(2)
    await sites.crash(2)
    await asyncio.sleep(400)
    sites.start(2)
    assert await sites.hosts.outcomes() == [None] * 3
    assert sites.members[2] == [0, 1, 2]


@consenting
@both_ways
async def test_nothing_is_committed_until_a_majority_is_linked(way, tmp_path):
    sites = Sites(Hosts(6, tmp_path), 3, way=way)
    await sites.reach(2)
    await sites.crash(3, 4, 5)  # the other three would be enough for a masked sum
    await asyncio.sleep(400)
    assert list(sites.members) == [0, 1]
    sites.start(3)
    await sites.reach(3)
    await sites.stop()
    assert sites.members[2] == [0, 1, 2, 3]


@consenting
@pytest.mark.pairings
@pytest.mark.parametrize("training", [4, 0.1])
@both_ways
async def test_a_member_that_returns_costs_the_others_one_download(way, training, tmp_path):
    size, download = 2000, 20
    ended, counted = {}, []

    def delay(sender, receiver, nbytes):
        is_slow = is_back and not counted and receiver == hosts.nodes[3].id and 8 * size <= nbytes < 9 * size
        return download if is_slow else 0.05

    def note(group, number):
        ended.setdefault(group.step, now())
        if is_back and number == 3 and group.counted:
            counted.append(group.step)

    async def script(group, number):
        if way == "bare":
            model = await group.start_from(np.zeros(size))
            while True:
                await asyncio.sleep(training)
                model = await group.average(model + number, weight=1)
                note(group, number)
        async for each in group.rounds({"w": np.zeros(size)}, 1000):
            await asyncio.sleep(training)
            each.state["w"] += 1 + number
            await each.average()
            note(group, number)

    is_back = False
    hosts = Hosts(4, tmp_path)
    hosts.network = MemoryNetwork(delay=delay)
    for number in range(4):
        hosts.start(number, script)
    await until(lambda: 1 in ended)
    await hosts.kill(3)
    await until(lambda: 4 in ended)
    is_back = True
    hosts.start(3, script)
    await until(lambda: counted)
    for number in range(4):
        await hosts.kill(number)
    assert not hosts.told(HandlerFailed)
    usual = ended[4] - ended[3]
    assert ended[6] - ended[4] < 2 * usual + 2, "they go on during its first download"
    asking = 0.5  # once, while the download fills its link
    assert ended[counted[0]] - ended[4] - (counted[0] - 4) * usual < download + training + 3 + asking


# -- patience ----------------------------------------------------------------------------------------------------------


@pytest.mark.pairings
@both_ways
@pytest.mark.parametrize("fault", ["slow", "dead", "dead leader", "left"])
@pytest.mark.parametrize("patience", [300, math.inf])
async def test_with_patience_a_member_misses_nothing(way, fault, patience, tmp_path):
    hosts = Hosts(4, tmp_path)
    victim = 0 if fault == "dead leader" else 3
    sites = Sites(hosts, 4, odd_one(250, [2] if fault == "slow" else []), way)
    await hosts.kill(victim)
    sites.start(victim, patience=patience)  # it alone asks for that
    sites.breaks = {3: 2} if fault == "left" else {}
    await sites.reach(2)
    if fault.startswith("dead"):
        await sites.crash(victim)
    if fault != "slow":
        await asyncio.sleep(250)
        sites.start(victim)
    assert await hosts.outcomes() == [None] * 4
    assert list(sites.members.values()) == [[0, 1, 2, 3]] * 4


@consenting
@pytest.mark.pairings
@both_ways
@pytest.mark.parametrize(("fault", "patience", "length"), [("dead", 100, 101), ("hung", 100, 104), ("hung", 1, 64)])
async def test_patience_ends_and_never_shortens_a_limit(way, fault, patience, length):
    sites = Sites(Hosts(4, patience=patience), 9, odd_one(math.inf, [2]), way)
    await sites.reach(2)
    if fault == "dead":
        await sites.crash(3)
    await sites.reach(4)
    await sites.stop()
    assert [sites.length(2), sites.length(3)] == pytest.approx([length, 4], abs=1)


@pytest.mark.parametrize("masked", [True, False])
async def test_with_patience_a_sum_begins_again_for_a_member_that_dies_within_it(masked, tmp_path, monkeypatch):
    async def die(go_on):
        await sites.crash(3)
        return await go_on()

    sites = Sites(Hosts(4, tmp_path, patience=300, masked=masked), 2)
    await sites.reach(1)
    once(monkeypatch, *((MaskedSum, "_mask") if masked else (StepMembers, "ask")), die)
    await asyncio.sleep(100)
    sites.start(3)
    await sites.hosts.outcomes()
    assert sites.members[1] == [0, 1, 2, 3]


async def test_with_patience_the_first_round_waits_for_all_listed_hosts():
    sites = Sites(Hosts(4, patience=300), 1)
    await sites.hosts.kill(3)
    await asyncio.sleep(200)
    sites.start(3)
    await sites.hosts.outcomes()
    assert sites.members[0] == [0, 1, 2, 3]


@consenting
async def test_a_host_that_returns_without_a_folder_ends_the_wait_for_its_former_self():
    sites = Sites(Hosts(4, patience=math.inf), 3)
    await sites.reach(1)
    await sites.crash(3)
    await asyncio.sleep(100)
    sites.start(3)
    assert await sites.hosts.outcomes() == [None] * 4
    assert sites.missed_by(3) == []


@pytest.mark.smoke
@pytest.mark.parametrize("patience", [-1, math.nan, "1h", None, True])
def test_a_bad_patience_names_its_field(patience):
    with pytest.raises(ConfigError, match=r"^patience"):
        Group(peers="host0", patience=patience)


async def test_within_a_sum_a_member_has_as_long_as_for_its_training(monkeypatch):
    async def stall(go_on):
        await asyncio.sleep(200)
        return await go_on()

    sites = Sites(Hosts(4), 4, lambda number, round: 600)
    await sites.reach(3)
    once(monkeypatch, CallVector, "encoding", stall)
    await sites.hosts.outcomes(LONG)
    assert sites.members[3] == [0, 1, 2, 3]


async def test_with_patience_the_first_round_waits_for_a_listed_host_that_only_dials():
    sites = Sites(Hosts(4, patience=math.inf, peers=["host0", "host1", "host2", "nowhere"]), 1)
    await sites.hosts.kill(3)
    await asyncio.sleep(200)
    sites.start(3)
    assert await sites.hosts.outcomes() == [None] * 4
    assert sites.members[0] == [0, 1, 2, 3]
    assert not sites.hosts.told(MeansCounted)
