"""The lines about hosts to which a node has no link."""

import asyncio
import math

import pytest

from p2pfl import MemoryNetwork, Node, PeerJoined, PeerLost, PeerUnreached, Waiting
from p2pfl.link.ways import way
from p2pfl.node.outages import Outages
from tests.node.kit import QUIET

YEAR = 365 * 86_400


def refused(address):
    return PeerUnreached(address, "refused", 1.0, fault="refused")


@pytest.fixture
def node():
    return Node(transport=MemoryNetwork().transport("here"), listen="here", settings=QUIET)


@pytest.fixture
def outages(node):
    return Outages(node, lambda address: address != "stored")


async def test_a_wait_names_the_listed_hosts_that_are_down_and_never_this_one(node, outages):
    for address in ("memory:here", "alias", "lab-b", "lab-c", "stored"):
        assert not outages.tells(refused(address))
    node.dialler.own.add("alias")
    async with node:
        assert outages.line(Waiting("lab-b and lab-c", 5)) == "waiting for lab-b and lab-c (connection refused; 5 s)"
        line = outages.line(Waiting("a leader", 5))
        assert line == "waiting for a leader (5 s); no link to lab-b and lab-c (connection refused)"
        await asyncio.sleep(60)
        assert not any(outages.tells(refused(address)) for address in ("memory:here", "lab-b"))


async def test_a_host_that_no_wait_has_named_gets_one_line(outages):
    told = []
    for _ in range(5):
        told.append(outages.tells(refused("lab-b")))
        await asyncio.sleep(10)
    assert told == [False, False, True, False, False]


async def test_a_cause_is_told_once_whatever_its_numbers(outages):
    reasons = ["wrong key at port 1", "wrong key at port 2", "unknown name", "wrong key at port 3"]
    assert [outages.tells(PeerUnreached("lab-b", reason, 1.0)) for reason in reasons] == [True, False, True, False]


async def test_a_dead_peer_gives_few_lines_in_a_year(node, outages):
    node.dialler.answered["lab-b"] = "id"
    outages.tells(PeerLost("id", "silent"))
    lines = 0
    for _ in range(1000):
        lines += outages.tells(refused("lab-b"))
        await asyncio.sleep(YEAR / 1000)
    assert 5 <= lines <= 16
    outages.tells(PeerJoined("id"))
    assert outages.line(Waiting("a leader", 5)) == "waiting for a leader (5 s)"


async def test_a_wait_names_a_linked_peer_that_answers_no_pings():
    network = MemoryNetwork()
    node = Node(transport=network.transport("here"), listen="here")
    outages = Outages(node, node.dialler.wants)
    async with node, Node(transport=network.transport("id"), peers="here", name="north") as other:
        other.announce_pauses()
        await asyncio.sleep(60)
        assert outages.silent() == []
        network.partition("here", "id")
        await asyncio.sleep(10)
        assert outages.line(Waiting("the result", 10)).endswith("nothing is heard from north")
        network.heal("here", "id")


async def test_one_hosts_cause_is_not_put_on_another(outages):
    outages.tells(refused("lab-b"))
    outages.tells(PeerLost("lab-c", "silent"))
    line = outages.line(Waiting("lab-b and lab-c", 5))
    assert line == "waiting for lab-b and lab-c (5 s); no link to lab-b (connection refused)"


async def test_a_way_that_has_lost_the_race_is_no_news():
    network = MemoryNetwork()
    node = Node(transport=network.transport("here"), listen="here")
    outages = Outages(node, node.dialler.wants)
    async with node, Node(transport=network.transport("id"), peers="here"):
        await node.linked()
        assert not outages.tells(PeerUnreached(way("relay", "id"), "no tunnel", math.inf))
        assert outages.tells(PeerUnreached(way("relay", "other"), "no tunnel", math.inf))
