"""The run commits each member's index and its size, whatever happens to the hosts and their lists."""

import asyncio
import random
import shutil

import pytest

from p2pfl import Group
from p2pfl.errors import ConfigError, ImpossibleValue
from p2pfl.peer_protocol.member.index_table import MOST_INDEXES, IndexClaim, IndexTable, marks_of
from p2pfl.peer_protocol.member.indexes import ListDiffers, RunGrown
from tests.peer_protocol.members import Hosts, consenting, until
from tests.peer_protocol.sites import Sites


def claim(address, listed, gone="", held=None):
    return IndexClaim("".join(marks_of(address)), marks_of(listed), marks_of(gone), held)


def founded(come="abcd"):
    table = IndexTable()
    for name in come:
        table = table.granting(name, claim(name, "abcd"), come)
    return table


@pytest.mark.parametrize(
    ("come", "linked", "newcomer", "expected"),
    [
        pytest.param("ca", "ca", claim("d", "abcd"), (3, 4), id="founder"),
        pytest.param("ca", "ca", claim("d", "dcba"), (3, 4), id="other-order"),
        pytest.param("ca", "ca", claim("D", "ABCD"), (3, 4), id="other-spelling"),
        pytest.param("abcd", "acd", claim("e", "abcde"), (4, 5), id="added-while-one-is-down"),
        pytest.param("abcd", "abcd", claim("f", "abcdef"), (5, 6), id="two-added"),
        pytest.param("abcd", "abcd", claim("e", "eabcd"), (4, 5), id="added-in-front"),
        pytest.param("abcd", "acd", claim("b", "abcd"), (1, 4), id="same-address"),
        pytest.param("abcd", "acd", claim("b", "a"), (1, 4), id="same-address-without-a-list"),
        pytest.param("abcd", "cd", claim("e", "fecd"), (1, 4), id="same-place"),
        pytest.param("abcd", "acd", claim("e", "acde"), (1, 4), id="dropped-from-the-list"),
        pytest.param("abcd", "acd", claim("e", "abcde", gone="b"), (1, 4), id="gone"),
        pytest.param("abcd", "acd", claim("", "a", gone="b"), (1, 4), id="gone-and-only-dials"),
        pytest.param("abcd", "acd", claim("", "abcd"), (4, 5), id="only-dials"),
        pytest.param("abcd", "acd", claim("e", "ae"), (4, 5), id="short-list"),
        pytest.param("abcd", "abcd", claim("e", "aecd"), (4, 5), id="predecessor-is-linked"),
        pytest.param("abcd", "abcd", claim("b", "abcd"), (None, 4), id="twin"),
        pytest.param("acd", "acd", claim("", "abcd"), (None, 4), id="may-be-listed"),
        pytest.param("abcd", "acd", claim("b", "abcd", held=1), (None, 4), id="has-been-replaced"),
        pytest.param("abcd", "abcd", claim("", "a", held=5), (5, 6), id="others-restored-a-backup"),
    ],
)
def test_the_index_of_a_new_host(come, linked, newcomer, expected):
    table = founded(come).granting("new", newcomer, linked)
    assert (table.index_of("new"), len(table)) == expected


@pytest.mark.parametrize("gone", ["", "b"])
def test_an_unlisted_member_that_is_down_is_replaced_only_at_its_address(gone):
    table = founded().granting("e", claim("e", "a", gone), "acd")
    assert table.granting("new", claim("e", "a", gone), "acd").index_of("new") == table.index_of("e")
    assert table.granting("new", claim("f", "a", gone), "acd").index_of("new") == len(table)


@pytest.mark.parametrize("seed", range(5))
def test_no_claim_moves_a_member_or_takes_the_index_of_a_linked_one(seed):
    rng = random.Random(seed)
    table = IndexTable()
    for _ in range(200):
        linked = rng.sample("ABCDEFGHIJ", rng.randint(1, 8))
        drawn = claim(*(rng.sample("abcdefgh", rng.randint(0, most)) for most in (1, 8, 1)))
        after = table.granting(linked[0], drawn, linked)
        assert all(table.index_of(each) in (None, after.index_of(each)) for each in linked)
        assert len(after) >= len(table) and IndexTable.parse(str(after)) == after
        assert after.granting(linked[0], drawn, linked) == after  # or the leader would commit for ever
        table = after


def test_a_peer_cannot_make_the_table_large():
    for wrong in (("a b:c d:e ", ()), ("", marks_of("a") * 257), ("", (), (), MOST_INDEXES), ("", (), (), -1)):
        with pytest.raises(ImpossibleValue):
            IndexClaim(*wrong)
    full = IndexTable.parse(f"{'a' * 99}:{'b' * 99} " * 999)
    assert len(str(full)) < 28 * MOST_INDEXES and full.granting("new", claim("", ""), ()) == full


def listing(*numbers):
    return [f"host{number}" for number in numbers]


class Run(Hosts):
    """Hosts that read their index and the size, and then stay."""

    async def enter(self, *numbers, **options):
        found = {}

        async def stay(group, number):
            found[number] = group.index, group.size
            await asyncio.Future()

        tasks = {number: self.start(number, stay, **options) for number in numbers}
        await until(lambda: all(number in found or task.done() for number, task in tasks.items()))
        await asyncio.sleep(5)
        return [found.get(number) or task.exception() for number, task in tasks.items()]

    async def stop(self, *numbers):
        for number in numbers or list(self.tasks):
            await self.kill(number)


@pytest.fixture
async def run(tmp_path):
    hosts = Run(4, tmp_path)
    assert await hosts.enter(3, 1, 2) + await hosts.enter(0) == [(3, 4), (1, 4), (2, 4), (0, 4)]
    assert not hosts.told(ListDiffers)
    yield hosts
    await hosts.stop()


async def test_a_shorter_list_changes_no_index_and_the_start_says_so(run):
    await run.stop(0, 3)
    assert await run.enter(3, peers=listing(1, 2, 3)) == [(3, 4)]
    assert run.told(ListDiffers) == [ListDiffers((2, 3), (3, 4))]


async def test_a_restart_of_all_with_a_longer_list_gives_all_the_new_size(run):
    await run.stop()
    run.addresses = listing(0, 1, 2, 3, 4)
    assert await run.enter(0, 1, 2, 3) + await run.enter(4) == [(index, 5) for index in range(5)]
    assert not run.told(RunGrown | ListDiffers)


async def test_a_later_host_gets_a_new_index_and_peers_are_known_by_theirs(run):
    assert await run.enter(4, peers=listing(1)) == [(4, 5)]
    assert run.told(RunGrown) == [RunGrown(4, 5)] * 4
    assert {peer.name: peer.index for peer in run.nodes[2].peers} == {f"host{n}": n for n in (0, 1, 3, 4)}
    assert any(peer.seat != peer.index for peer in run.nodes[2].peers)


@pytest.mark.slow
async def test_a_replaced_host_is_refused_its_index_and_the_cure_works(run):
    await run.stop(1)
    assert await run.enter(4, peers=listing(0, 4, 2, 3)) == [(1, 4)]
    for _ in range(2):
        [error] = await run.enter(1)
        assert isinstance(error, ConfigError) and "replaced" in str(error)
    shutil.rmtree(run.folder / "1")
    assert await run.enter(1, peers=listing(0, 4, 2, 3, 1)) == [(4, 5)]


@pytest.mark.slow
async def test_indexes_outlast_the_loss_of_a_majority(run):
    await run.enter(4, 5, peers=listing(0, 1, 2, 3, 4, 5))
    await run.stop()
    options = {"peers": listing(5, 4, 3, 2, 1, 0), "gone": listing(0, 1, 2)}
    assert await run.enter(3, 4, 5, **options) == [(3, 6), (4, 6), (5, 6)]
    assert await run.enter(6, **options) == [(0, 6)]


@pytest.mark.slow
async def test_an_index_that_was_read_before_the_admission_must_hold(run):
    async with run.node(4) as node, Group(node, peers=listing(4, 0, 1, 2, 3), wait=False) as group:
        node.advertise("host4")
        assert group.index == 0
        with pytest.raises(ConfigError, match=r"group\.ready"):
            await group.ready()


@pytest.mark.slow
async def test_hosts_that_each_list_themselves_first_get_different_indexes():
    async def place(group, number):
        await group.sum(1)
        return group.index

    hosts = Hosts(3)
    for number in range(3):
        hosts.start(number, place, peers=hosts.addresses[number:] + hosts.addresses[:number])
    assert sorted(await hosts.outcomes()) == [0, 1, 2] and len(hosts.told(ListDiffers)) == 2


@pytest.mark.slow
async def test_a_member_that_reaches_only_the_leader_still_waits_for_its_index(run):
    leader = run.leader
    await run.enter(4)
    await run.stop(4)
    for number in {0, 1, 2, 3} - {leader}:
        run.network.partition([run.nodes[4].id], [run.nodes[number].id])
    shutil.rmtree(run.folder / "4")
    assert await run.enter(4, peers=listing(4, 0, 1, 2, 3)) == [(4, 5)]


@consenting
@pytest.mark.slow
async def test_patience_ends_when_another_host_has_the_index(tmp_path):
    sites = Sites(Hosts(4, tmp_path, patience=5000), 6)
    await sites.reach(2)
    await sites.crash(1)
    await asyncio.sleep(100)
    sites.hosts.start(4, lambda group, _: sites.script(group, group.index), peers=listing(0, 4, 2, 3))
    assert await sites.hosts.outcomes(200) == [None] * 4 and not sites.missed_by(1)
