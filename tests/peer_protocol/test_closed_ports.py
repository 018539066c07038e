"""Groups in which half of the hosts or more have no open port, on virtual time."""

import asyncio

import pytest

from p2pfl import Identity, Node
from p2pfl.consensus.closed_ports import NoteUncounted, PortsClosed
from p2pfl.consensus.founding import Founding
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.errors import PeerUnreachable
from p2pfl.node.events import Note
from tests.node.kit import Log
from tests.node.tunnelling import Tunnelled
from tests.peer_protocol.members import Hosts, short_of_hosts

pytestmark = pytest.mark.slow
WALLS = ("dial-only", "firewall", "router")
"""A host behind a firewall can dial itself, and one behind a router cannot."""


class Walled(Tunnelled):
    def __init__(self, hosts, number):
        identity = hosts.identities[number]
        super().__init__(hosts.network, identity)
        self.signer = IdentitySigner(identity)
        self._hosts = hosts
        self._number = number

    def allowed_ids(self):
        return self._hosts.allowed

    async def dial(self, address, expect=None):
        number = int(address.rpartition("host")[2])
        if number in self._hosts.closed and (number != self._number or self._hosts.wall == "router"):
            await asyncio.sleep(10)
            raise PeerUnreachable(f"{address} does not answer")
        return await super().dial(address, expect)


class WalledHosts(Hosts):
    """Four hosts, of which nobody can dial the `closed` ones."""

    def __init__(self, folder, closed, wall):
        super().__init__(4, folder)
        self.closed = closed
        self.wall = wall
        self.allowed = None
        self.identities = {number: Identity.from_seed(bytes([number]) * 32) for number in range(4)}

    def allow(self, numbers=range(4)):
        self.allowed = frozenset(self.identities[number].peer_id for number in numbers)

    def node(self, number):
        name = f"host{number}"
        listen = () if number in self.closed and self.wall == "dial-only" else name
        self.nodes[number] = node = Node(transport=Walled(self, number), listen=listen, name=name)
        Log(node).events = self.events
        return node


async def count(group, number):
    return await group.sum(1)


@pytest.mark.parametrize("wall", WALLS)
@pytest.mark.parametrize("closed", [(0, 2), (1, 2, 3)], ids=["two", "three"])
async def test_all_hosts_ask_for_ids_and_then_begin_and_resume_in_the_same_folders(tmp_path, closed, wall):
    hosts = WalledHosts(tmp_path, closed, wall)
    logs = []
    for number in range(4):
        hosts.start(number, count)
        await asyncio.sleep(1)
        logs.append(Log(hosts.nodes[number]))
    await asyncio.sleep(55)
    for number, log in enumerate(logs):
        (warning,) = log.of(PortsClosed)
        assert f"p2pfl id --folder {tmp_path / str(number)}`" in str(warning) and "4 ids in --allow" in str(warning)
        assert hosts.nodes[number].seat is None
    for number in range(4):
        await hosts.kill(number)

    hosts.allow()
    hosts.events.clear()
    added = []

    async def stay(group, number):
        added.append(await group.sum(1))
        await asyncio.Future()

    for number in range(4):
        hosts.start(number, stay)
    await asyncio.sleep(20)
    assert added == [4] * 4, "the first call does not wait for the addresses of closed members"
    assert hosts.leader not in closed
    assert all(isinstance(each, Note) for each in hosts.troubles), hosts.troubles
    for number in range(4):
        await hosts.kill(number)

    async def go_on(group, number):
        return await group.sum(1), await group.sum(2)

    assert [last for _, last in await hosts.run(go_on)] == [8] * 4


@pytest.mark.parametrize("wall", WALLS)
async def test_one_closed_host_needs_no_ids_and_gets_no_warning_while_too_few_are_up(tmp_path, wall):
    hosts = WalledHosts(tmp_path, (3,), wall)
    for number in (0, 3):
        hosts.start(number, count)
    await asyncio.sleep(100)
    for number in (1, 2):
        hosts.start(number, count)
    assert min(await hosts.outcomes()) >= 3
    assert not hosts.told(PortsClosed)


@short_of_hosts
async def test_a_wait_names_the_missing_ids_and_not_the_address_of_a_linked_host(tmp_path):
    hosts = WalledHosts(tmp_path, (2, 3), "dial-only")
    hosts.allow()
    for number in (0, 3):
        hosts.start(number, count)
    await asyncio.sleep(60)
    (wait,) = (what for what, _ in hosts.nodes[0].waits() if "3 of the 4" in what)
    assert [number for number, each in hosts.identities.items() if each.peer_id[:10] in wait] == [1, 2]
    assert "host3" not in wait
    hosts.start(2, count)
    assert await hosts.outcomes() == [3] * 3


async def test_closed_survivors_link_through_a_relay_to_agree_that_a_host_is_gone(tmp_path, monkeypatch):
    """Host 3 is preferred, as if it had the latest state. So it must hear all others, and nobody else may bid."""
    create = Founding.__init__

    def prefer_host3(founding, listed, *args, priority, **options):
        create(founding, listed, *args, priority=-(listed.node.name == "host3"), **options)

    monkeypatch.setattr(Founding, "__init__", prefer_host3)
    hosts = WalledHosts(tmp_path, (2, 3), "firewall")
    hosts.allow((0, 2, 3))
    for number in (0, 2, 3):
        hosts.start(number, count, gone=["host1"])
    assert await hosts.outcomes() == [3] * 3


async def test_a_stranger_causes_no_advice(tmp_path):
    hosts = WalledHosts(tmp_path, (), "firewall")
    hosts.start(0, count)
    async with Node(transport=hosts.network.transport("stranger"), peers=["host0"]) as stranger:
        await asyncio.sleep(30)
        await stranger.peer(hosts.nodes[0].id).ask(NoteUncounted())
    await hosts.kill(0)
    assert not hosts.told(PortsClosed)
