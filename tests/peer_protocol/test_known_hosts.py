"""Which hosts a member counts, and when it falls back to trusting the leader."""

import asyncio

import pytest

from p2pfl import Identity, InvalidTree, Policy, PolicyError
from p2pfl.consensus.host_list import HostList
from p2pfl.link.memory.network import MemoryTransport
from p2pfl.link.trust import AllowList, Open, allowed_ids
from p2pfl.peer_protocol.calls.call import CallVector
from p2pfl.sums.known_hosts import UNREACHED_SECONDS, HostsUnverified, KnownHosts
from p2pfl.sums.protocols.secagg_server import Aggregator
from tests.peer_protocol.members import Hosts, consenting, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]


def now():
    return asyncio.get_running_loop().time()


def adding(steps):
    async def program(group, number):
        await asyncio.sleep(10)
        total = None
        while group.step < steps:
            total = await group.sum(1)
            await asyncio.sleep(5)
        return total

    return program


def start_with_an_unlisted_member(hosts, program, **options):
    count = len(hosts.addresses)
    for number in range(count):
        hosts.start(number, program)
    hosts.start(count, program, **{"peers": "host0", **options})


async def reach(hosts, step, seconds=300):
    await until(lambda: 0 in hosts.groups and hosts.groups[0].step >= step, seconds)


@pytest.fixture
def thresholds(monkeypatch):
    found = []
    close = Aggregator.close_reveals

    def noting(aggregator):
        found.append(aggregator.roster.plan.threshold)
        close(aggregator)

    monkeypatch.setattr(Aggregator, "close_reveals", noting)
    return found


async def test_a_member_that_joins_by_one_address_counts_and_warns_once():
    hosts = Hosts(3)
    start_with_an_unlisted_member(hosts, adding(3))
    assert await hosts.outcomes() == [4] * 4
    assert hosts.troubles == [HostsUnverified(known=2, members=4)]


async def test_an_unlisted_member_with_the_whole_list_raises_the_threshold_and_needs_no_trust(thresholds):
    hosts = Hosts(3)
    start_with_an_unlisted_member(hosts, adding(1), peers=hosts.addresses)
    assert await hosts.outcomes() == [4] * 4
    assert thresholds == [4] and not hosts.troubles


@consenting
async def test_a_policy_that_requires_a_secure_sum_never_falls_back():
    hosts = Hosts(3)
    start_with_an_unlisted_member(hosts, adding(1), policy=Policy(require="secure-sum"))
    *totals, error = await hosts.outcomes()
    assert totals == [3] * 3
    assert isinstance(error, PolicyError) and "peers" in str(error) and "allow" in str(error)


async def test_an_allow_list_takes_the_place_of_the_addresses(monkeypatch, thresholds):
    hosts = Hosts(3)
    allowed = lambda _: frozenset(node.id for node in hosts.nodes.values())  # noqa: E731
    monkeypatch.setattr(MemoryTransport, "allowed_ids", allowed, raising=False)
    start_with_an_unlisted_member(hosts, adding(1))
    assert await hosts.outcomes() == [4] * 4
    assert thresholds == [3] and not hosts.troubles


@pytest.mark.smoke
def test_the_allowed_ids_are_those_that_every_list_has():
    one, two, three = (Identity.generate().peer_id for _ in range(3))
    assert allowed_ids(Open()) is None
    assert allowed_ids(Open() & AllowList([one, two]) & AllowList([two, three])) == {two}


@consenting
async def test_a_host_that_restarts_without_a_folder_is_known_again_at_once():
    hosts = Hosts(3)
    for number in range(3):
        hosts.start(number, adding(4))
    await reach(hosts, 1)
    hosts.network.kill(hosts.nodes[2].id)
    await hosts.kill(2)
    hosts.start(2, adding(4))
    assert await hosts.outcomes(60) == [3] * 3
    assert not hosts.told(HostsUnverified)


@consenting
async def test_a_restart_is_waited_out(tmp_path):
    hosts = Hosts(3, tmp_path)
    start_with_an_unlisted_member(hosts, adding(3), peers=hosts.addresses)
    await reach(hosts, 1)
    await hosts.kill(2)
    await asyncio.sleep(UNREACHED_SECONDS - 60)
    assert hosts.groups[0].step == 1
    assert all("host2, for up to ten minutes" in str(hosts.nodes[number].waits()) for number in (0, 1))
    hosts.start(2, adding(3))
    assert await hosts.outcomes() == [4] * 4
    assert not hosts.told(HostsUnverified)


@consenting
async def test_a_lost_host_is_given_up_after_ten_minutes_and_not_awaited_again_after_a_restart(tmp_path):
    hosts = Hosts(3, tmp_path)
    start_with_an_unlisted_member(hosts, adding(5), peers=hosts.addresses)
    await reach(hosts, 1)
    await hosts.kill(2)
    lost = now()
    await reach(hosts, 2, UNREACHED_SECONDS + 20)
    assert now() - lost >= UNREACHED_SECONDS
    assert hosts.told(HostsUnverified) == [HostsUnverified(known=2, members=3)] * 2
    await hosts.kill(1)
    hosts.start(1, adding(5))
    assert await hosts.outcomes(120) == [3] * 3


@consenting
async def test_a_host_that_has_left_is_not_waited_for():
    async def program(group, number):
        await asyncio.sleep(10)
        if number == 2:
            return 2
        return await group.average(1.5 * number, weight=1)

    hosts = Hosts(3)
    start_with_an_unlisted_member(hosts, program, peers=hosts.addresses)
    assert await hosts.outcomes(60) == [pytest.approx(2)] * 4
    assert len(hosts.told(HostsUnverified)) == 2


async def test_a_newcomer_with_an_outdated_list_waits_alone():
    hosts = Hosts(3)
    for number in range(3):
        hosts.start(number, adding(20))
    await reach(hosts, 1)
    hosts.start(3, adding(20), peers=["host0", "host8", "host9"])
    assert await hosts.outcomes(200) == [3] * 4


async def test_the_word_of_a_peer_does_not_lower_the_number_of_hosts(monkeypatch, thresholds):
    create = HostList.__init__

    def misled(listed, *arguments):
        create(listed, *arguments)
        listed.found_at("host4")

    monkeypatch.setattr(HostList, "__init__", misled)
    hosts = Hosts(5)
    for number in range(4):
        hosts.start(number, adding(1))
    assert await hosts.outcomes() == [4] * 4
    assert thresholds == [4]


async def test_sets_of_unlisted_members_give_only_two_blurs(monkeypatch):
    measure = CallVector.measurement
    counts = []

    async def often(vector, members):
        found = [await measure(vector, [*members, *twins]) for twins in ("", "a", "b", "ab", "bc", "abc")]
        counts.append(len({each.factors.tobytes() for each in found}))
        return await measure(vector, members)

    monkeypatch.setattr(CallVector, "measurement", often)
    assert await Hosts(3).run(adding(1)) == [3] * 3
    assert counts == [2] * 3


@consenting
@pytest.mark.parametrize("reason", ["stays out", "has no weight", "hangs", "has no seat"])
async def test_a_listed_host_that_answers_never_counts_as_lost(reason):
    async def program(group, number):
        await asyncio.sleep(10)
        if number != 2 or reason == "has no weight":
            await group.average(1.0, weight=float(number != 2))
        elif reason == "stays out":
            with pytest.raises(InvalidTree):
                await group.average(float("nan"), weight=1)
        await asyncio.Future()

    async def without_a_seat():
        async with hosts.node(2):
            await asyncio.Future()

    hosts = Hosts(3)
    start_with_an_unlisted_member(hosts, program, peers=hosts.addresses)
    if reason == "has no seat":
        await hosts.kill(2)
        hosts.tasks[2] = asyncio.create_task(without_a_seat())
    await asyncio.sleep(UNREACHED_SECONDS + 150)
    waits, step = str(hosts.nodes[0].waits()), hosts.groups[0].step
    for number in range(4):
        await hosts.kill(number)
    assert "host2" in waits and step == 0 and not hosts.told(HostsUnverified)


@pytest.mark.smoke
def test_further_nodes_do_not_make_the_graph_of_a_few_hosts_sparse():
    hosts = KnownHosts(frozenset("abcde"), 5)
    assert hosts.accepts([*"abcde", *map(str, range(95))])
    assert not hosts.accepts([*"abcde", *map(str, range(96))])
