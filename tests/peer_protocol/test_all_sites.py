"""With all-sites, a site's founders are its own list, and only its own operator excuses one."""

import asyncio

import numpy as np
import pytest

from p2pfl import Policy, PolicyError, TooFewMembers, run_virtual
from tests.peer_protocol.members import Hosts, until
from tests.sweeps import full

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]
DEMANDER = 3


def start(hosts, numbers, program, **options):
    for number in numbers:
        hosts.start(number, program, policy=Policy(require="all-sites" if number == DEMANDER else None), **options)


def training(sizes, rounds=3):
    async def program(group, number):
        async for round in group.rounds(np.zeros(4), rounds):
            await asyncio.sleep(2)
            round.state = round.state + number + 1
            await round.average()
            sizes[round.number] = len(group.contributors)

    return program


async def test_the_consent_of_a_dead_host_counts_only_after_this_site_has_left_it_out(tmp_path):
    hosts, sizes = Hosts(5, tmp_path, patience=5), {}
    start(hosts, [DEMANDER], training(sizes))
    start(hosts, (0, 1, 2, 4), training(sizes), may_be_left_out=True)
    await until(lambda: sizes)
    await hosts.kill(1)
    await asyncio.sleep(60)
    assert sizes == {0: 5}
    hosts.leave_out(1, at=[DEMANDER])
    assert not any(await hosts.outcomes())
    assert sizes == {0: 5, 1: 4, 2: 4}


async def test_the_first_sum_waits_for_the_whole_list_whatever_the_patience():
    hosts, sizes = Hosts(4, patience=5), {}
    start(hosts, range(1, 4), training(sizes))
    await asyncio.sleep(60)
    start(hosts, [0], training(sizes))
    assert not any(await hosts.outcomes())
    assert set(sizes.values()) == {4}


async def with_a_death(folder, victim, tag):
    def watch(link, packet):
        is_due = sizes and packet.said and packet.said[2].tag == tag and victim in hosts.tasks and not killed
        if is_due and hosts.nodes[victim].id in (link.local, link.remote):
            killed.append(hosts.tasks.pop(victim))
            killed[0].cancel()
            hosts.network.kill(f"host{victim}")

    hosts, sizes, killed = Hosts(4, folder, 0.02, watch), {}, []
    start(hosts, range(4), training(sizes))
    await until(lambda: killed)
    await asyncio.sleep(45)
    start(hosts, [victim], training(sizes))
    assert not any(await hosts.outcomes())
    assert sizes == {0: 4, 1: 4, 2: 4}


@pytest.mark.parametrize("victim", [0, full(1), DEMANDER])
@pytest.mark.parametrize("tag", ["group/keys", "Mask", "Masked", "Seeds"])
def test_a_death_within_a_sum_only_delays_it(tmp_path, victim, tag):
    run_virtual(with_a_death(tmp_path, victim, tag))


async def test_an_unlisted_member_is_in_no_sum():
    hosts, sizes = Hosts(4), {}
    start(hosts, range(5), training(sizes))
    assert not any(await hosts.outcomes())
    assert set(sizes.values()) == {4}


async def test_a_consenting_site_cannot_sit_out():
    async def program(group, number):
        await group.average(1.0, weight=1)
        await group.average(1.0, weight=float(number != 4))

    hosts = Hosts(5)
    start(hosts, range(4), program)
    start(hosts, [4], program, may_be_left_out=True)
    for error in (await hosts.outcomes())[:4]:
        assert isinstance(error, TooFewMembers) and "host4" in str(error)


async def test_a_site_adds_nothing_to_a_run_that_has_sums_without_it():
    hosts, sizes = Hosts(4, patience=5), {}
    start(hosts, range(3), training(sizes, 8))
    await until(lambda: sizes)
    start(hosts, [DEMANDER], training({}, 8))
    assert not any(await hosts.outcomes())
    assert set(sizes.values()) == {3}


async def test_a_site_refuses_a_run_whose_hosts_it_does_not_know():
    hosts = Hosts(3)
    start(hosts, range(3), training({}, 8))
    start(hosts, [DEMANDER], training({}, 8), peers="host0")
    *others, error = await hosts.outcomes()
    assert isinstance(error, PolicyError) and "all-sites" in str(error) and "peers" in str(error)
    assert not any(others)


async def test_a_site_that_adds_the_policy_later_stays_in_every_sum(tmp_path):
    hosts, sizes = Hosts(4, tmp_path), {}
    assert not any(await hosts.run(training(sizes, 2)))
    start(hosts, range(4), training(sizes, 5))
    assert not any(await hosts.outcomes())
    assert sizes == dict.fromkeys(range(5), 4)
