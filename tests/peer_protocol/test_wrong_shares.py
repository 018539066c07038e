"""A member that deals or reveals wrong shares is named, and costs at most one sum while the rest are enough."""

import asyncio
import re
from dataclasses import replace

import pytest

from p2pfl import SumLost
from p2pfl.consensus.held_sums import FinishableSum
from p2pfl.peer_protocol.calls.call import CallVector
from p2pfl.sums.masked.leader import WrongShares
from p2pfl.sums.masked.member import MaskingMember
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.sliced import slicing
from tests.peer_protocol.members import Hosts, consenting
from tests.sums.wrong_shares import change_share, deal_wrongly, reveal_wrongly

pytestmark = pytest.mark.slow


class Faulty(Hosts):
    """All add 10 ** number, three times. The hosts are counted from the first leader on."""

    def __init__(self, count, *liars):
        super().__init__(count)
        self.liars = liars
        self.first = None

    def number(self, place):
        if self.first is None:
            self.first = self.leader
        return (self.first + place) % len(self.addresses)

    def is_liar(self, peer_id):
        return any(self.nodes[self.number(place)].id == peer_id for place in self.liars)

    def names(self):
        return sorted(f"host{self.number(place)}" for place in self.liars)

    def total(self, *without):
        return sum(10 ** self.number(place) for place in range(len(self.addresses)) if place not in without)

    async def sums(self):
        """The outcomes of all hosts: totals, and for a lost sum the names in its error."""

        async def program(group, number):
            outcomes = []
            await asyncio.sleep(5)
            for _ in range(3):
                try:
                    outcomes.append(await group.sum(10**number))
                except SumLost as error:
                    outcomes.append(sorted(re.findall(r"host\d", str(error))))
                await asyncio.sleep(1)
            return outcomes

        first, *others = await self.run(program)
        assert all(each == first for each in others)
        return first

    def warned(self):
        return [event.peer for event in self.told(WrongShares)]


@pytest.fixture(params=["small", "sliced"])
def any_size(request, monkeypatch):
    if request.param == "sliced":
        monkeypatch.setattr(slicing, "SLICED_FROM", 1)


@pytest.mark.pairings
@pytest.mark.parametrize(("count", "liar"), [(4, 0), (4, 1), (5, 2)])
async def test_the_sum_is_finished_and_one_warning_names_the_sender(monkeypatch, any_size, count, liar):
    hosts = Faulty(count, liar)
    reveal_wrongly(monkeypatch, hosts.is_liar)
    assert await hosts.sums() == [hosts.total()] * 3
    assert hosts.warned() == hosts.names()


@pytest.mark.smoke
async def test_malformed_shares_are_warned_of_too(monkeypatch):
    hosts = Faulty(4, 1)
    reveal = Client.reveal
    monkeypatch.setattr(
        Client, "reveal", lambda client: replace(reveal(client), own={}) if hosts.is_liar(client.me) else reveal(client)
    )
    assert await hosts.sums() == [hosts.total()] * 3
    assert hosts.warned() == hosts.names()


async def test_the_leader_waits_for_the_share_that_replaces_a_wrong_one(monkeypatch):
    async def slow(member, request, peer):
        if peer.node is hosts.nodes[hosts.number(2)]:
            await asyncio.sleep(10)
        return await reveal(member, request, peer)

    hosts = Faulty(4, 1)
    reveal = MaskingMember.reveal
    monkeypatch.setattr(MaskingMember, "reveal", slow)
    reveal_wrongly(monkeypatch, hosts.is_liar)
    assert await hosts.sums() == [hosts.total()] * 3


@pytest.mark.parametrize("liar", [0, 1])
async def test_of_three_members_each_error_names_the_sender(monkeypatch, liar):
    hosts = Faulty(3, liar)
    reveal_wrongly(monkeypatch, hosts.is_liar)
    assert await hosts.sums() == [hosts.names()] * 3


@consenting
@pytest.mark.pairings
@pytest.mark.parametrize(
    ("fault", "count", "liars"), [(reveal_wrongly, 5, (0, 2)), (deal_wrongly, 4, (0,)), (deal_wrongly, 4, (1,))]
)
async def test_after_a_lost_sum_the_next_ones_do_without_the_senders(monkeypatch, any_size, fault, count, liars):
    hosts = Faulty(count, *liars)
    fault(monkeypatch, hosts.is_liar)
    assert await hosts.sums() == [hosts.names(), hosts.total(*liars), hosts.total(*liars)]


@consenting
async def test_a_wrong_share_of_a_lost_members_mask_key_is_found(monkeypatch):
    """Five of seven shares are needed, and six come."""

    async def fatal(vector, ranges):
        if vector.node is hosts.nodes[hosts.number(2)]:
            hosts.tasks.pop(hosts.number(2)).cancel()
            await asyncio.Event().wait()
        return await encoding(vector, ranges)

    def changed(client):
        lost = hosts.nodes[hosts.number(2)].id
        if hosts.is_liar(client.me) and lost in client._held:
            change_share(client, lost)
        return reveal(client)

    hosts = Faulty(7, 1)
    encoding, reveal = CallVector.encoding, Client.reveal
    monkeypatch.setattr(CallVector, "encoding", fatal)
    monkeypatch.setattr(Client, "reveal", changed)
    assert await hosts.sums() == [hosts.total(2)] * 3
    assert hosts.warned() == hosts.names()


@consenting
@pytest.mark.pairings
@pytest.mark.parametrize(("count", "liars"), [(4, (0,)), (5, (1,)), (5, (0, 1))])
async def test_the_next_leader_finds_wrong_shares_in_the_sum_that_it_takes_over(monkeypatch, any_size, count, liars):
    async def fatal(session, members):
        monkeypatch.setattr(FinishableSum, "_ask_to_reveal", ask_to_reveal)
        await ask_to_reveal(session, members)
        hosts.liars = ()
        hosts.tasks.pop(hosts.number(0)).cancel()
        await asyncio.Event().wait()

    hosts = Faulty(count, *liars)
    ask_to_reveal = FinishableSum._ask_to_reveal
    monkeypatch.setattr(FinishableSum, "_ask_to_reveal", fatal)
    reveal_wrongly(monkeypatch, hosts.is_liar)
    outcomes = await hosts.sums()
    hosts.liars = liars
    if len(liars) == 1:
        assert outcomes == [hosts.total(), hosts.total(0), hosts.total(0)]
        assert hosts.warned() == hosts.names()
    else:
        assert outcomes == [hosts.names(), hosts.total(*liars), hosts.total(*liars)]
