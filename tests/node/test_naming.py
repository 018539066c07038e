"""The names by which people read of peers."""

import asyncio

import pytest

from p2pfl import MemoryNetwork, Node, PeerLost
from p2pfl.consensus.events import LeaderElected
from p2pfl.node.credentials.records import Member
from p2pfl.node.events import UpdateMissing
from p2pfl.node.naming import called, with_name, without_ids
from p2pfl.node.waiting import missing_seats

ID = "abcdefghijklmnop"


def host(network, peer_id, **options):
    """A node that takes its network for a real one."""
    transport = network.transport(peer_id)
    transport.in_process = False
    return Node(transport=transport, **options)


@pytest.mark.parametrize(("name", "expected"), [("Kiel", "Kiel"), ("", "listed")])
async def test_a_peer_has_its_own_name_or_its_listed_address_also_when_dead(name, expected):
    network = MemoryNetwork()
    other = host(network, ID, listen=["announced", "listed"], name=name, seat=2)
    async with other, host(network, "here", peers="listed") as node:
        node.dialler.want_address("announced", heard=True)
        await asyncio.sleep(1)
        await other.stop()
        await asyncio.sleep(1)
        peer = node.peer(ID)
        assert (peer.name, peer.stable_name) == (expected, name or ID[:10])
        assert with_name(PeerLost(ID, "silent"), node.members) == f"{expected} ({ID[:10]}) is gone: silent"
        assert missing_seats(node, [2, 3], 1).startswith(f"links to 1 more of {expected} and seat 3;")
        for event in (PeerLost(ID, peer.label), LeaderElected(1, 2), UpdateMissing(1, "seat 2", "late", "late")):
            line = without_ids(event, node.members)
            assert expected in line and "seat" not in line and ID[:10] not in line
        assert without_ids(PeerLost(ID, f"type --gone {ID[:10]}"), node.members).endswith(f"--gone {ID[:10]}")


@pytest.mark.parametrize(
    ("announced", "expected"),
    [
        ("ws://north:7700/p2pfl/v1", "north:7700"),
        ("ws://127.0.0.1:7700/p2pfl/v1", "seat 2"),
        ("[bold]north", "(bold)north"),
    ],
)
def test_an_unlisted_peer_has_the_address_of_its_record(announced, expected):
    node = host(MemoryNetwork(), "here")
    node.members.learn([Member(ID, "", (announced,), 2)])
    assert called(ID, node.members) == expected


async def test_nodes_in_one_process_keep_their_seats():
    network = MemoryNetwork()
    other = Node(transport=network.transport(ID), listen="listed", seat=2)
    async with other, Node(transport=network.transport("here"), peers="listed") as node:
        await asyncio.sleep(1)
        assert (node.peer(ID).name, called(ID, node.members)) == (ID[:10], "seat 2")
