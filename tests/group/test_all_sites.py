"""One site's all-sites binds a group: each sum has all listed hosts, or there is none."""

import asyncio

import numpy as np
import pytest

from p2pfl import InvalidTree, Policy, PolicyError, TooFewMembers, run_virtual
from tests.group.members import Hosts, until
from tests.sweeps import full

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]
DEMANDER = 3


def start(hosts, numbers, program, **options):
    for number in numbers:
        hosts.start(number, program, policy=Policy(require="all-sites" if number == DEMANDER else None), **options)


def waits_of(hosts, number):
    return " ".join(words for words, _ in hosts.nodes[number].waits())


def training(sizes, rounds=3):
    async def program(group, number):
        async for round in group.rounds(np.zeros(4), rounds):
            await asyncio.sleep(2)
            round.state = round.state + number + 1
            await round.average()
            sizes[round.number] = len(group.contributors)

    return program


@pytest.mark.costly
@pytest.mark.parametrize(("victim", "is_gone"), [(DEMANDER, False), (0, False), (1, True)])
async def test_a_dead_host_pauses_the_run_through_restarts_until_it_returns_or_is_gone(tmp_path, victim, is_gone):
    hosts, sizes = Hosts(5, tmp_path, patience=5), {}
    others = [number for number in range(5) if number != victim]
    start(hosts, range(5), training(sizes))
    await until(lambda: sizes)
    assert not hosts.troubles
    await hosts.kill(victim)
    for seconds, options in ((700 if victim == DEMANDER else 60, {}), (60, {"gone": [f"host{victim}"] * is_gone})):
        await asyncio.sleep(seconds)
        assert sizes == {0: 5}
        for number in others:
            assert f"gone=['host{victim}']" in waits_of(hosts, number)
        for number in others:
            await hosts.kill(number)
        start(hosts, others, training(sizes), **options)
    start(hosts, [] if is_gone else [victim], training(sizes))
    assert not any(await hosts.outcomes())
    assert sizes == {0: 5, 1: 5 - is_gone, 2: 5 - is_gone}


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


@pytest.mark.costly(but=["group/keys-0"])
@pytest.mark.parametrize("victim", [0, full(1), DEMANDER])
@pytest.mark.parametrize("tag", ["group/keys", "Mask", "Masked", "Seeds"])
def test_a_death_within_a_sum_only_delays_it(tmp_path, victim, tag):
    run_virtual(with_a_death(tmp_path, victim, tag))


def test_a_host_without_a_folder_is_bound_again():
    run_virtual(with_a_death(None, 1, "Mask"))


async def test_an_unlisted_member_is_in_no_sum():
    hosts, sizes = Hosts(4), {}
    start(hosts, range(5), training(sizes))
    assert not any(await hosts.outcomes())
    assert set(sizes.values()) == {4}


@pytest.mark.parametrize("leaves", [False, True])
async def test_nobody_sits_out(leaves):
    async def program(group, number):
        await group.average(1.0)
        if number != 4 or not leaves:
            await group.average(1.0, weight=float(number != 4))

    hosts = Hosts(5)
    start(hosts, range(5), program)
    for error in (await hosts.outcomes())[:4]:
        assert isinstance(error, TooFewMembers) and "all-sites" in str(error) and "gone=" in str(error)


async def test_an_outlier_stops_and_the_others_wait_for_it():
    async def program(group, number):
        async for round in group.rounds(np.zeros(4), 5, outliers="skip"):
            round.state = round.state + (1e9 if (number, round.number) == (4, 3) else 1)
            await round.average()
            assert len(group.contributors) == 5

    hosts = Hosts(5)
    start(hosts, range(5), program)
    await asyncio.sleep(100)
    assert isinstance(hosts.tasks.pop(4).exception(), InvalidTree)
    assert "gone=['host4']" in waits_of(hosts, 1)
    for number in range(4):
        await hosts.kill(number)


@pytest.mark.parametrize(("options", "cure"), [({}, "run="), ({"peers": "host0"}, "peers")])
async def test_a_site_refuses_a_run_that_has_sums_without_it_or_whose_hosts_it_does_not_know(options, cure):
    hosts, sizes = Hosts(4), {}
    start(hosts, range(3), training(sizes, 8))
    await until(lambda: sizes)
    start(hosts, [DEMANDER], training({}, 8), **options)
    *others, error = await hosts.outcomes()
    assert isinstance(error, PolicyError) and "all-sites" in str(error) and cure in str(error)
    assert not any(others) and set(sizes.values()) == {3}


async def test_a_site_that_adds_the_policy_later_stays_in_every_sum(tmp_path):
    hosts, sizes = Hosts(4, tmp_path), {}
    assert not any(await hosts.run(training(sizes, 2)))
    start(hosts, range(4), training(sizes, 5))
    assert not any(await hosts.outcomes())
    assert sizes == dict.fromkeys(range(5), 4)
