"""Nobody is left out in silence: the warning of a miss, the closing line, and the status of a run that ends early."""

import asyncio
import math
from types import SimpleNamespace

import pytest

from p2pfl import Policy
from p2pfl.course.status.stored_group import group_status
from p2pfl.errors import RoundsAbandoned
from p2pfl.host.monitoring import saving
from p2pfl.host.monitoring.status_file import GROUP_STATUS
from p2pfl.peer_protocol.calls.misses import MeanMissed
from p2pfl.peer_protocol.status.counts import MeansCounted
from p2pfl.peer_protocol.status.notices import LoopLeftAlone
from tests.peer_protocol.members import Hosts, consenting, short_of_hosts
from tests.peer_protocol.sites import Sites, both_ways, now
from tests.sweeps import full

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]


def truth(sites, numbers=range(4)):
    return {f"host{number}": len(sites.members) - len(sites.missed_by(number)) for number in numbers}


def sentence(status):
    return "".join(phrase.text for phrase in status.sentence)


@consenting
async def test_a_member_is_told_while_it_still_trains():
    sites = Sites(Hosts(4), 9, lambda number, round: math.inf if (number, round) == (3, 2) else 4)
    await sites.reach(3)
    await sites.stop()
    assert sites.hosts.told(MeanMissed) == [MeanMissed("the mean of round 3", "late")]
    assert "patience=" in str(sites.hosts.told(MeanMissed)[0])


@consenting
@pytest.mark.parametrize("victim", [0, full(3)], ids=["leader", "follower"])
async def test_a_member_that_was_cut_off_is_told_so(victim):
    sites = Sites(Hosts(4), 12)
    await sites.reach(2)
    sites.hosts.network.split(lambda peer_id: peer_id == sites.hosts.nodes[victim].id)
    await sites.reach(4)
    sites.hosts.network.split(None)
    await sites.hosts.outcomes()
    assert sites.reasons == ["cut off"]


@consenting
@both_ways
async def test_the_closing_line_and_the_status_tell_the_truth_after_kills(way, tmp_path):
    sites = Sites(Hosts(4, tmp_path), 7, way=way)
    await sites.reach(2)
    await sites.crash(0)
    await sites.reach(4)
    await sites.crash(1, 2, 3)
    sites.hosts.events.clear()
    assert await sites.hosts.run(sites.script) == [None] * 4
    assert sites.missed_by(0) == [2, 3] and sites.reasons == ["not running"]
    assert [(each.total, each.counts) for each in sites.hosts.told(MeansCounted)] == [(7, truth(sites))] * 4
    status = group_status(tmp_path / "1")
    assert (status.group.means, status.group.counted) == (7, truth(sites))
    assert any("host0 in 5 of 7" in row.meaning for row in status.troubles)


async def test_the_counts_outlast_the_loss_of_a_majority(tmp_path):
    sites = Sites(Hosts(4, tmp_path, masked=False), 4)
    await sites.reach(2)
    await sites.crash(0, 1, 2, 3)
    for number in (2, 3):
        sites.start(number, gone=["host0", "host1"])
    await sites.hosts.outcomes()
    counts = sites.hosts.told(MeansCounted)[-1].counts  # the lost hosts are known only by their addresses
    assert {name.removeprefix("memory:"): count for name, count in counts.items()} == truth(sites)


@short_of_hosts
async def test_a_listed_host_that_never_comes_is_named():
    sites = Sites(Hosts(4), 2)
    await sites.hosts.kill(3)
    await sites.hosts.outcomes()
    assert [each.counts for each in sites.hosts.told(MeansCounted)] == [truth(sites)] * 3


@short_of_hosts
@consenting
@pytest.mark.parametrize("listed", [1, 4])
async def test_a_host_without_data_waits_for_sites_that_have_not_come(listed):
    async def script(group, number):
        async for each in group.rounds({"w": 0.0}, 2):
            each.state["w"] += 1
            await each.average(weight=number)
        return each.state["w"]

    hosts = Hosts(listed)
    for number in range(4):
        hosts.start(number, script)
        await asyncio.sleep(120)
    assert await hosts.outcomes() == [2] * 4


@pytest.mark.smoke
async def test_policies_that_leave_too_few_end_the_rounds_with_that_reason():
    sites = Sites(Hosts(4, policy=Policy(require="secure-sum")), 4)
    sites.breaks = {3: 2}
    *stayers, leaver = await sites.hosts.outcomes()
    assert leaver is None and sites.hosts.troubles == [LoopLeftAlone()]
    assert all(isinstance(each, RoundsAbandoned) and "policies" in str(each) for each in stayers)


@pytest.mark.smoke
@pytest.mark.parametrize("breakers", [full(2), 3])
async def test_a_run_that_some_have_left_is_unfinished_and_goes_on(breakers, tmp_path):
    sites = Sites(Hosts(4, tmp_path), 4)
    sites.breaks = dict.fromkeys(range(breakers), 2)
    await sites.hosts.outcomes()
    status = group_status(tmp_path / "3")
    assert status.state == "stopped" and "Unfinished" in sentence(status) and "2 of 4 rounds" in sentence(status)
    assert "unfinished" in group_status(tmp_path / "0").detail
    (tmp_path / "3" / GROUP_STATUS).unlink()
    assert group_status(tmp_path / "3").state == "stopped"
    for number in range(4):
        sites.start(number)
        await asyncio.sleep(15)
    assert await sites.hosts.outcomes() == [None] * 4
    assert sites.members[3] == [0, 1, 2, 3]


async def test_a_run_that_all_have_left_has_finished_and_says_when(tmp_path):
    sites = Sites(Hosts(3, tmp_path), 4)
    sites.breaks = dict.fromkeys(range(3), 2)
    await sites.hosts.outcomes()
    for number in range(3):
        status = group_status(tmp_path / str(number))
        assert status.state == "finished" and "2 of 4 rounds" in sentence(status) and "early" in status.detail


@pytest.mark.parametrize("fault", ["dead", "left"])
async def test_the_status_names_a_member_for_which_the_others_have_patience(fault, tmp_path, monkeypatch):
    monkeypatch.setattr(saving, "time", SimpleNamespace(monotonic=now))
    sites = Sites(Hosts(4, tmp_path, patience=3000), 4)
    sites.breaks = {3: 2}
    await sites.reach(2)
    if fault == "dead":
        await sites.crash(3)
    await asyncio.sleep(100)
    statuses = [group_status(tmp_path / str(number)) for number in range(3)]
    await sites.stop()
    assert [(status.group.waits_for, status.ends) for status in statuses] == [(["host3"], None)] * 3
