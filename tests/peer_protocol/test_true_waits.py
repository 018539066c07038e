"""A wait names the hosts that it lacks, and a cure that works."""

import ast
import asyncio
import re
import shutil
import sys

import pytest

from p2pfl import ConfigError, Node
from p2pfl.consensus.host_census import HostCensus
from p2pfl.errors import JournalError
from p2pfl.peer_protocol.member import dialling
from p2pfl.peer_protocol.member.gone_hosts import GoneHosts
from tests.peer_protocol import members
from tests.peer_protocol.members import Hosts, consenting, short_of_hosts, until
from tests.peer_protocol.sites import Sites, now

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]


async def running(count, folder):
    sites = Sites(Hosts(count, folder, masked=False), 999)
    await sites.reach(2)
    return sites


async def goes_on(sites, numbers):
    """Wait for a later round than all so far, with just these members."""
    last = max(sites.members)
    try:
        await until(lambda: max(sites.members) > last + 1 and sites.members[max(sites.members)] == numbers, 100)
    except TimeoutError:
        await sites.hosts.outcomes(0)  # names the waits
        raise
    await asyncio.sleep(1)


async def restart(sites, numbers, **options):
    await sites.stop()
    for number in numbers:
        sites.start(number, **options)
    await goes_on(sites, numbers)


async def replace_host(sites, number, **options):
    shutil.rmtree(sites.hosts.folder / str(number))
    del sites.hosts.identities[number]
    sites.start(number, **options)
    await goes_on(sites, sorted(sites.hosts.tasks))


def waits(sites, number):
    return "; ".join(what for what, _ in sites.hosts.nodes[number].waits())


async def advised_gone(sites):
    """The value that all running hosts advise."""
    await asyncio.sleep(40)
    said = [waits(sites, number) for number in sites.hosts.tasks]
    assert all("gone=[" in each for each in said), said
    (value,) = {re.search(r"gone=(\[.*?\])", each)[1] for each in said}
    return ast.literal_eval(value)


def losses(folder, number):
    return len([*folder.glob(f"{number}/after-loss-*/kept-seat.safetensors")])


def lose_state(place):
    for path in place.glob("kept-held-*"):
        path.unlink()


# -- hosts that are gone -----------------------------------------------------------------------------------------------


@pytest.mark.smoke
async def test_a_second_gone_adds_to_the_first(tmp_path):
    sites = await running(4, tmp_path)
    await restart(sites, [1, 2, 3], gone=["host0"])
    await sites.stop()
    sites.start(2, gone=["host1"])
    assert await advised_gone(sites) == ["host0", "host1"]
    sites.start(3, gone=["host1", "host0"])
    await goes_on(sites, [2, 3])


@short_of_hosts
async def test_known_hosts_may_be_said_again_or_left_out(tmp_path, caplog):
    sites = Sites(Hosts(2, tmp_path, masked=False, peers=["host0", "host1", "lost:1"]), 999)
    await sites.reach(2)
    await restart(sites, [0, 1], gone=["lost:1"])
    caplog.clear()
    await restart(sites, [0, 1], gone=["ws://lost:1"])
    await restart(sites, [0, 1], gone=["lost:1"], peers=["host0", "host1"])
    await restart(sites, [0, 1], peers=["host0", "host1"])
    assert "lost:1" not in caplog.text
    await restart(sites, [0, 1])
    await asyncio.sleep(30)
    assert caplog.text.count("lost:1") == 2
    assert losses(tmp_path, 0) == 1


async def test_an_unknown_host_in_gone_is_refused_at_once(tmp_path):
    sites = await running(2, tmp_path)
    await sites.stop()
    sites.start(0, gone=["host9"])
    (error,) = await sites.hosts.outcomes(1)
    assert isinstance(error, ConfigError) and "gone has host9" in str(error)


async def test_hosts_that_are_lost_again_at_the_same_addresses(tmp_path, caplog):
    sites = await running(3, tmp_path)
    gone = ["host0", "host1"]
    await restart(sites, [2], gone=gone)
    for number in (0, 1):
        await replace_host(sites, number, gone=gone)
    await restart(sites, [0, 1, 2], gone=gone)
    assert losses(tmp_path, 2) == 1 and "gone has host0 and host1" in caplog.text
    await sites.crash(0, 1)
    gone = await advised_gone(sites)
    await restart(sites, [2], gone=gone)
    await replace_host(sites, 0, gone=gone)


async def test_hosts_that_have_come_back_survive_the_next_loss(tmp_path):
    sites = await running(4, tmp_path)
    await restart(sites, [2, 3], gone=["host0", "host1"])
    for number in (0, 1):
        await replace_host(sites, number)
    await sites.crash(0, 2)
    await restart(sites, [1, 3], gone=await advised_gone(sites))
    await restart(sites, [1], gone=["host3"])


async def test_a_new_host_at_a_lost_address_counts_itself_even_if_it_lists_only_a_survivor(tmp_path, caplog):
    listed = [f"memory:host{number}" for number in range(4)]
    sites = Sites(Hosts(4, tmp_path, masked=False, peers=listed), 999)
    await sites.reach(2)
    await restart(sites, [2, 3], gone=listed[:2])
    await replace_host(sites, 0, peers=listed[2:3])
    assert "gone has memory:host0, where a site has joined" in caplog.text
    await restart(sites, [0], gone=listed[2:])


async def test_a_later_host_learns_who_is_gone(tmp_path):
    sites = await running(4, tmp_path)
    await restart(sites, [2, 3], gone=["host0", "host1"])
    await replace_host(sites, 1)
    assert sites.hosts.groups[1].index == 1
    await restart(sites, [1, 2, 3], gone=["host0"])
    assert losses(tmp_path, 1) == 0
    await restart(sites, [1, 2], gone=["host3"])
    await replace_host(sites, 3, gone=["host0"], peers=["host1", "host2", "host3"])


async def test_a_later_host_learns_who_has_come_back(tmp_path):
    sites = await running(4, tmp_path)
    await restart(sites, [2, 3], gone=["host0", "host1"])
    await replace_host(sites, 0)
    await sites.crash(0)
    await replace_host(sites, 1)
    await sites.stop()
    for number in range(3):
        sites.start(number, gone=["host3"])
    await asyncio.sleep(20)
    assert "gone=['host3']" in waits(sites, 1)
    assert "gone=['host1', 'host3']" in waits(sites, 0)  # it has missed that return
    await restart(sites, [0, 1, 2], gone=["host1", "host3"])


async def test_new_hosts_found_no_run_with_an_unknown_host_in_gone():
    errors = await Sites(Hosts(3, gone=["host9"]), 1).hosts.outcomes(10)
    assert all(isinstance(error, ConfigError) for error in errors)


@consenting
async def test_masked_sums_do_not_wait_for_a_lost_host_and_count_its_replacement(tmp_path, monkeypatch):
    monkeypatch.setattr(dialling, "ABSENCE_SECONDS", 10)
    sites = Sites(Hosts(4, tmp_path, peers=["host0", "host1", "host2"]), 999)
    await sites.reach(2)
    await sites.stop()
    shutil.rmtree(tmp_path / "3")
    await restart(sites, [1, 2, 3], gone=["host0"])
    await restart(sites, [1, 2, 3])
    await asyncio.sleep(40)  # nobody dials host0 any more
    await replace_host(sites, 0)
    counts = set()
    real = HostCensus.known

    async def known(census):
        hosts = await real(census)
        counts.add(hosts.among([sites.hosts.nodes[number].id for number in range(3)]))
        return hosts

    monkeypatch.setattr(HostCensus, "known", known)
    await goes_on(sites, [0, 1, 2, 3])
    assert counts == {3}


def test_the_leader_takes_no_host_out_of_a_masked_sum():
    gone = GoneHosts({"a:1"})
    gone.hear(["ws://b:1"])
    assert (gone.absent, gone.uncounted) == ({"a:1", "b:1"}, {"a:1"})


async def test_lost_voters_that_are_not_listed(tmp_path):
    sites = Sites(Hosts(4, tmp_path, masked=False, peers=["host0", "host1"]), 999)
    await sites.reach(3)
    await sites.crash(2, 3)
    await restart(sites, [0, 1], gone=await advised_gone(sites))


@pytest.mark.pairings
@pytest.mark.parametrize("cure", ["start", "gone"])
@pytest.mark.parametrize("up", [[0, 1, 2, 5], [0, 1, 2, 3]])
async def test_four_of_six_hosts_name_the_voters_that_they_lack(up, cure, tmp_path):
    sites = await running(6, tmp_path)
    for number in range(4):
        await sites.crash(number)
        await goes_on(sites, list(range(number + 1, 6)))
    await sites.stop()
    for number in up:
        sites.start(number)
    down = sorted({*range(6)} - {*up})
    gone = await advised_gone(sites)
    assert gone == [f"host{number}" for number in down]
    assert all(re.search(rf"start 1 of \S*{gone[0]} and \S*{gone[1]}, since", waits(sites, number)) for number in up)
    if cure == "gone":
        await restart(sites, up, gone=gone)
    else:
        sites.start(4)
        await goes_on(sites, sorted([*up, 4]))


# -- a lost state ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("count", "gone"), [(1, []), (2, ["host1"])])
async def test_the_only_member_does_not_wait_for_its_lost_state(count, gone, tmp_path):
    sites = await running(count, tmp_path)
    await sites.stop()
    shutil.copytree(tmp_path / "0", tmp_path / "backup")
    lose_state(tmp_path / "0")
    sites.start(0, gone=gone)
    (error,) = await sites.hosts.outcomes(10)
    assert isinstance(error, JournalError) and re.search("kept-held.*backup", str(error))
    await restart(sites, [0], gone=gone, folder=tmp_path / "backup")


async def test_members_that_have_all_lost_the_state_are_not_told_to_start_another(tmp_path):
    sites = await running(2, tmp_path)
    await sites.stop()
    shutil.copytree(tmp_path / "0", tmp_path / "backup")
    for number in range(2):
        lose_state(tmp_path / str(number))
        sites.start(number)
        await asyncio.sleep(20)
        assert bool(re.search(r"start \S*host1", waits(sites, 0))) == (number == 0)
    assert "backup" in waits(sites, 0)
    await sites.hosts.kill(0)
    sites.start(0, folder=tmp_path / "backup")
    await goes_on(sites, [0, 1])


async def test_a_survivor_no_longer_needs_the_state_from_before_the_loss(tmp_path):
    sites = await running(2, tmp_path)
    await restart(sites, [0], gone=["host1"])
    lose_state(tmp_path / "0")
    await restart(sites, [0])


# -- a member that only dials ------------------------------------------------------------------------------------------


@pytest.fixture
def host3_only_dials(monkeypatch):
    def node(*, listen, **others):
        return Node(listen=() if listen == "host3" else listen, **others)

    monkeypatch.setattr(members, "Node", node)


@pytest.mark.usefixtures("host3_only_dials")
@pytest.mark.parametrize("listed", [3, 4])
async def test_a_member_that_only_dials_is_neither_awaited_nor_warned_of(listed, caplog, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    began = now()
    sites = Sites(Hosts(4, peers=[f"host{number}" for number in range(listed)]), 200)
    await until(lambda: 3 in sites.hosts.groups, seconds=7)
    await sites.reach(1)
    assert sites.members[0] == [0, 1, 2, 3] and sites.ended[0] - began < 15
    await sites.reach(10)
    assert not sites.hosts.troubles and "host3" not in caplog.text


async def test_a_member_with_another_address_does_not_stand_for_a_late_host():
    sites = Sites(Hosts(5, peers=[f"host{number}" for number in range(4)]), 1)
    await sites.hosts.kill(3)
    await asyncio.sleep(25)
    sites.start(3)
    await sites.hosts.outcomes()
    assert sites.members[0] == [0, 1, 2, 3, 4]
