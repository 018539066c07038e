"""A member that has missed rounds believes only the voters to which a chain of signed changes leads."""

import asyncio
from dataclasses import replace

import pytest

from p2pfl.consensus import chain_transfer
from p2pfl.consensus.chain_transfer import ShowVoters, VotersShown, fetch_chain, page_of
from p2pfl.consensus.messages import Follow
from p2pfl.consensus.voter import Voter
from p2pfl.consensus.voter_chain import VoterChain, VoterChange, chained_name
from p2pfl.journal.journal import Journal
from tests.consensus.certificates import RUN, committed, named, peer, verify
from tests.consensus.cluster import Cluster
from tests.consensus.test_consensus import Bench
from tests.consensus.test_driver_io import staged
from tests.peer_protocol.members import Hosts

pytestmark = pytest.mark.usefixtures("one_thread")


def change(round, before, after, by=None, **fields):
    return VoterChange(named(*before), committed(round, by=by or before, voters=named(*after), **fields))


CHAIN = VoterChain((change(0, [0], [0, 1, 2]), change(4, [0, 1, 2], [0, 1, 2, 3]), change(6, [0, 1, 2, 3], [1, 2, 3])))
LATE = committed(9, by=(2, 3), voters=named(1, 2, 3))


def learns(certificate, chain, voter=None):
    bench = Bench(4, size=5, voter=voter, is_open=True)
    bench.chain = chain
    return bench.ask(3, Follow(1, certificate)).rounds == certificate.round + 1


def test_a_latecomer_follows_the_chain_from_the_founder():
    assert learns(LATE, CHAIN)


@pytest.mark.parametrize(
    ("certificate", "chain"),
    [
        (committed(9, by=(3,), voters=named(3)), CHAIN),
        (committed(9, by=(0, 3, 7), voters=named(0, 3, 7)), CHAIN),
        (LATE, VoterChain()),
        (LATE, VoterChain(CHAIN.changes[1:])),
        (LATE, VoterChain((change(0, [0], [1, 2, 3], by=[3]),))),
        (LATE, VoterChain((change(0, [0], [1, 2, 3], run="another"),))),
        (LATE, VoterChain((VoterChange({"seat0000003": 0}, committed(0, by=(3,), voters=named(1, 2, 3))),))),
    ],
    ids=["one signer", "voted out", "no chain", "no founder", "unsigned", "another run", "another founder"],
)
def test_a_round_without_a_signed_way_to_its_voters_is_ignored(certificate, chain):
    assert not learns(certificate, chain)


def test_a_member_knows_of_an_unproven_round_until_it_learns_one():
    bench = Bench(4, size=5, is_open=True)
    bench.ask(3, Follow(1, LATE))
    assert bench.machine.unproven_rounds == LATE.round + 1
    bench.chain = CHAIN
    bench.ask(3, Follow(1, LATE))
    assert not bench.machine.unproven_rounds


class Shower:
    """A member that shows this chain."""

    def __init__(self, chain):
        self.chain = chain

    @ShowVoters.handler
    async def show(self, request: ShowVoters, peer) -> VotersShown:
        return page_of(self.chain, request)


@pytest.mark.parametrize(("founder", "is_learnt"), [(0, True), (8, False)])
async def test_the_chain_must_begin_with_the_absent_founder_and_may_come_from_another_member(founder, is_learnt):
    async with staged(4, [3, 5], is_open=True) as stage:
        stage.node.members.reserve({0: peer(founder)})
        stage.nodes[3].add(Shower(VoterChain()))
        stage.nodes[5].add(Shower(CHAIN))
        await stage.ask(3, Follow(1, LATE))
        assert (stage.driver.committed == LATE) == is_learnt


def test_a_member_goes_on_from_the_voters_that_it_knows_and_not_from_earlier_ones():
    voter = Voter(RUN).learn(CHAIN.changes[1].certificate)
    assert learns(LATE, VoterChain(CHAIN.changes[2:]), voter)
    assert not learns(committed(9, by=(0,), voters=named(0)), VoterChain(), voter)
    stale = VoterChain((change(2, [0, 1, 2, 3], [0]),))
    assert not learns(committed(9, by=(0,), voters=named(0)), stale, voter)


def test_only_a_run_that_a_release_has_begun_may_lack_its_chain():
    unrecorded = VoterChain.saved(None, rounds=8)
    assert learns(LATE, unrecorded)
    assert not learns(replace(LATE, signatures={}), unrecorded)
    new = committed(9, by=(2, 3), voters=named(1, 2, 3), run=f"{chained_name()}-1700000000")
    assert VoterChain().extended(new, unrecorded, named(0), 0, verify) is None


def test_a_run_without_a_chain_admits_members_after_its_founder_has_gone():
    cluster = Cluster(6, is_open=True)
    founder, *early, late, later = cluster.hosts
    cluster.part(4, 5)
    cluster.run_until(lambda: len(founder.machine.voters) == 4 and all(host.vote.rounds > 3 for host in early))
    for host in (founder, *early):
        cluster.crash(host)
    for host in early:
        host.chain = VoterChain.saved(None, host.vote.rounds)
        cluster.start(host)
    for cut_off, host in (((5,), late), ((), later)):
        cluster.part(*cut_off)
        cluster.run_until(lambda host=host: host.machine is not None and host.seat in host.machine.voters)


def test_a_peer_that_comes_and_goes_does_not_make_the_chain_longer():
    cluster = Cluster(5, is_open=True)
    cluster.run_until(cluster.all_vote)
    leader, laptop = cluster.hosts[0], cluster.hosts[4]
    lengths = []
    for _ in range(4):
        cluster.crash(laptop)
        cluster.run_until(lambda: len(leader.machine.voters) == 4)
        cluster.start(laptop)
        cluster.run_until(cluster.all_vote)
        lengths.append(len(leader.chain.changes))
    assert len(set(lengths)) == 1 and laptop.chain == leader.chain


async def test_a_long_chain_comes_in_pages(monkeypatch):
    async def ask(request):
        pages.append(page_of(CHAIN, request))
        return pages[-1]

    pages = []
    monkeypatch.setattr(chain_transfer, "_PAGE_BYTES", 1)
    assert await fetch_chain(ask, 0) == CHAIN and len(pages) == 3


@pytest.mark.slow
async def test_a_group_writes_its_chain_only_at_changes_and_shows_it_when_the_founder_is_gone(tmp_path, monkeypatch):
    async def program(group, number):
        while True:
            await group.sum(1)
            await asyncio.sleep(1)

    async def keep(journal, name, state, **options):
        written.append(name)
        await real(journal, name, state, **options)

    async def newcomer(group, number):
        return await group.sum(1), group.node.members.reserved[0]

    real = Journal.keep
    written = []
    monkeypatch.setattr(Journal, "keep", keep)
    hosts = Hosts(4, tmp_path, may_be_left_out=True)
    for number in range(4):
        hosts.start(number, program)
    await asyncio.sleep(8)
    founder = hosts.leader
    await hosts.kill(founder)
    await asyncio.sleep(8)
    written.clear()
    await asyncio.sleep(3)
    assert "vote" in written and "voter-chain" not in written
    for number in list(hosts.tasks):
        await hosts.kill(number)
    for number in {0, 1, 2, 3} - {founder}:
        hosts.start(number, program)
    async with asyncio.timeout(60):
        total, first = await hosts.start(4, newcomer)
    assert total >= 3 and first == hosts.nodes[founder].id
    for number in list(hosts.tasks):
        await hosts.kill(number)
