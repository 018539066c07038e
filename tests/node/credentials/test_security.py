"""`Node(network_key=, folder=, allow=)`, on sockets."""

import asyncio

import pytest
from aiohttp import ClientSession

from p2pfl import ConfigError, Identity, MemoryNetwork, NetworkKey, Node, PeerJoined, PeerRefused
from p2pfl.link.encrypted.handshake import offered_subprotocols
from tests.node.kit import Log, until

pytestmark = pytest.mark.sockets


def new_key(path):
    NetworkKey.generate().save(path)
    return path


async def is_admitted(host, **options):
    with host.events() as events:
        async with asyncio.timeout(20), Node(peers=host.addresses, **options):
            async for event in events:
                if isinstance(event, PeerJoined | PeerRefused):
                    return isinstance(event, PeerJoined)
    raise AssertionError("the host has stopped")


@pytest.mark.slow
async def test_a_caller_that_hangs_up_during_the_handshake_is_not_reported_as_refused(tmp_path, caplog):
    caplog.set_level("DEBUG", "p2pfl.events")
    async with Node(listen="127.0.0.1:0", network_key=new_key(tmp_path / "key")) as host, ClientSession() as session:
        log = Log(host)
        await (await session.ws_connect(host.addresses[0], protocols=offered_subprotocols())).close()
        async with asyncio.timeout(20):
            await until(lambda: log.of(PeerRefused) or "hung up" in caplog.text)
        assert not log.of(PeerRefused)


@pytest.mark.slow
async def test_only_nodes_with_the_key_link(tmp_path):
    key = new_key(tmp_path / "network.key")
    async with Node(listen="127.0.0.1:0", network_key=key) as host:
        assert not host.transport.only_here
        assert await is_admitted(host, network_key=str(key))
        assert not await is_admitted(host, network_key=new_key(tmp_path / "other.key"))
        assert not await is_admitted(host)


async def test_a_folder_keeps_the_identity_for_one_running_node(tmp_path):
    async with Node(folder=tmp_path / "state") as first:
        second = Node(folder=str(tmp_path / "state"))
        assert second.id == first.id
        with pytest.raises(ConfigError, match="in use by a running node"):
            await second.start()
    async with second:
        assert [path.name for path in (tmp_path / "state").iterdir()] == ["identity.key"]


@pytest.mark.slow
@pytest.mark.parametrize("has_key", [False, True])
async def test_only_allowed_nodes_link(has_key, tmp_path):
    options = {"network_key": new_key(tmp_path / "network.key")} if has_key else {}
    friend = Identity.load_or_create(tmp_path / "friend" / "identity.key").peer_id
    async with Node(listen="127.0.0.1:0", allow=friend, **options) as host:
        assert await is_admitted(host, folder=tmp_path / "friend", **options)
        assert not await is_admitted(host, **options)


@pytest.mark.parametrize("argument", ["network_key", "allow", "tls_ca"])
def test_a_given_transport_is_not_set_up_again(argument):
    with pytest.raises(ConfigError, match=argument):
        Node(transport=MemoryNetwork().transport(), **{argument: "file"})


def test_a_given_transport_over_sockets_has_its_identity_already(tmp_path):
    with pytest.raises(ConfigError, match="folder"):
        Node(transport=Node().transport, folder=tmp_path)
