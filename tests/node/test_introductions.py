"""Addresses dialled after an introduction, and the hand-over from a slow relay. See also tests/networks."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from p2pfl.errors import PeerUnreachable
from p2pfl.link.address import Address
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.link.tcp.endpoints import Endpoints
from p2pfl.link.tunnel import TunnelSocket
from p2pfl.node import introductions
from p2pfl.node.forwarding import wrapped
from p2pfl.node.introductions import Introductions, MeetPeer, OneRelayOnly, only_relay
from p2pfl.node.own_addresses import OwnAddresses, TryAddresses
from p2pfl.node.settings import NodeSettings
from tests.node.kit import Gated, Load, Log
from tests.node.tunnelling import BACKUP, apart, carrier, hub

ENDS = Endpoints(Address("10.0.0.2", 7700), Address("192.0.2.9", 5))
FORBIDDEN = ["127.0.0.1:1", "[::ffff:127.0.0.1]:1", "169.254.0.1:1", "0.0.0.0:1", "224.0.0.1:1", "a.invalid:1", "1", ""]


async def test_only_allowed_addresses_of_relayed_peers_are_dialled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(introductions, "endpoints_of", lambda _: ENDS)
    network, punch = MemoryNetwork(), AsyncMock(side_effect=PeerUnreachable("a mock"))
    relay = hub(network)
    async with apart(network, relay) as (x, y):
        x.add(Introductions(x, SimpleNamespace(punch=punch)))
        ask = relay.peer(x.id).ask
        for source in (y.id, relay.id):  # not linked, and not relayed
            assert (await ask(MeetPeer(source, "192.0.2.1:1"))).refusal
        await x.meet([2])
        for address in FORBIDDEN:
            assert "not allowed" in (await ask(MeetPeer(y.id, address))).refusal
        assert not (await ask(MeetPeer(y.id, "192.0.2.1:1"))).refusal
        await asyncio.sleep(1)
    punch.assert_awaited_once_with(ENDS.local, Address("192.0.2.1", 1), y.id, initiator=False)


@pytest.mark.parametrize("dialled", FORBIDDEN)
def test_no_peer_puts_such_an_address_into_this_nodes_record(dialled: str) -> None:
    ends = Endpoints(ENDS.local, ENDS.remote, dialled)
    assert ends.leading_to(Address("0.0.0.0", 7700)) == ["ws://10.0.0.2:7700/p2pfl/v1"]


@pytest.mark.slow
@pytest.mark.parametrize("size", [900_000, 5_000_000])
async def test_a_slow_transfer_survives_the_hand_over(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    receive = TunnelSocket.receive

    async def slowly(self: TunnelSocket) -> memoryview:
        message = await receive(self)
        await asyncio.sleep(len(message) / 50_000)
        return message

    monkeypatch.setattr(TunnelSocket, "receive", slowly)
    network, taker = MemoryNetwork(), Gated()
    taker.gate.set()
    relay = hub(network)
    async with apart(network, relay, y=(taker,)) as (x, y):
        (peer,) = await x.meet([2])
        x.spawn(peer.tell(Load(1, wrapped(bytes(size)))))
        await asyncio.sleep(1)
        listener = await x.transport.listen(x.id, x.accept)
        y.accept(await y.transport.dial(x.id))
        await asyncio.sleep(200)
        assert taker.ended == [1]
        assert carrier(x, y) is None
        assert not relay.relay.routes
        await listener.close()


async def test_a_node_says_once_that_all_its_links_depend_on_one_node() -> None:
    network = MemoryNetwork()
    relay = hub(network)
    async with apart(network, relay, settings=NodeSettings(hole_punching=False)) as (x, _):
        log = Log(x)
        assert not only_relay(x), "one link alone, as that of a client, is no news"
        (peer,) = await x.meet([2])
        Introductions(x, SimpleNamespace()).linked(peer)
        await asyncio.sleep(60)
        assert log.of(OneRelayOnly) == [OneRelayOnly(relay.id)]
        async with hub(network, BACKUP, seat=3):
            await x.dialler.race([BACKUP.peer_id], BACKUP.peer_id)
            assert not only_relay(x)


async def test_a_peer_gets_one_call_back_for_each_link_and_only_at_its_own_host() -> None:
    network = MemoryNetwork()
    relay = hub(network)
    relay.add(OwnAddresses(relay, relay.dialler))
    relay.transport.dial_back, relay.transport.dial = AsyncMock(), AsyncMock()
    async with apart(network, relay) as (x, _):
        for port in (7701, 7702):
            await x.peer(relay.id).ask(TryAddresses([f"192.0.2.1:{port}"]))
        await asyncio.sleep(1)
        relay.transport.dial_back.assert_awaited_once_with(relay.peer(x.id).connection().link, 7701)
        relay.transport.dial.assert_not_called()
