"""A node dials only some addresses that peers name. Nothing here connects to anything but a port of this host."""

import asyncio
import doctest
import errno
import socket
from unittest.mock import AsyncMock, Mock

import pytest

from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.errors import ConfigError, PeerUnreachable
from p2pfl.link.address import Address, ip_of, parse_address
from p2pfl.link.base import Link
from p2pfl.link.tcp import peer_addresses as hearsay
from p2pfl.link.tcp.endpoints import Endpoints, foreign_ip
from p2pfl.link.tcp.interfaces import own_host
from p2pfl.link.tcp.peer_addresses import check_advertised, guarded_socket, heard_address, is_heard_path, resolve_heard
from p2pfl.link.trust import Open
from p2pfl.link.web.websocket import WebSocketTransport
from tests.link.kit import Inbox
from tests.link.web.test_websocket import end


@pytest.mark.parametrize(
    ("told", "dialled"),
    [
        ("ws://10.1.2.3:80/admin/delete", "ws://10.1.2.3:80/p2pfl/v1"),
        ("ws://hub.example:80/fl/../x/p2pfl/v1", "ws://hub.example:80/p2pfl/v1"),
        ("ws://hub.example:80/hospital/p2pfl/v1", "ws://hub.example:80/hospital/p2pfl/v1"),
        ("wss://hub.example", "wss://hub.example:443/p2pfl/v1"),
        ("hub.example:7700", "ws://hub.example:7700/p2pfl/v1"),
    ],
)
def test_a_peer_chooses_host_and_port_only(told: str, dialled: str) -> None:
    assert str(heard_address(told, tls=False, near=False)) == dialled
    assert str(heard_address(told, tls=True, near=False)) == dialled.replace("ws://", "wss://")


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "localhost", "a.localhost", "[::1]", "[::ffff:127.0.0.1]"])
def test_loopback_belongs_to_peers_on_this_machine(host: str) -> None:
    assert heard_address(f"{host}:7700", tls=False, near=True).port == 7700
    with pytest.raises(PeerUnreachable, match=r"only the peer's own host .*--advertise"):
        heard_address(f"{host}:7700", tls=False, near=False)


@pytest.mark.parametrize("near", [True, False])
@pytest.mark.parametrize(
    "host", ["0.0.0.0", "[::]", "169.254.1.1", "[fe80::1]", "224.0.0.1", "255.255.255.255", "[ff02::1]"]
)
def test_special_addresses_belong_to_nobody(host: str, near: bool) -> None:
    with pytest.raises(PeerUnreachable, match=r"link-local.* not allowed"):
        heard_address(f"{host}:80", tls=False, near=near)


def test_an_address_that_is_none_is_no_mistake_of_the_user() -> None:
    with pytest.raises(PeerUnreachable, match="a malformed address"):
        heard_address("http://hub.example", tls=False, near=True)


def test_a_name_is_checked_where_it_leads_to() -> None:
    for where in ("127.0.0.1", "169.254.1.1", "127.1"):
        found = (socket.AF_INET, socket.SOCK_STREAM, 6, "", (where, 80))
        with pytest.raises(OSError, match=f"its name resolves to {where}"):
            guarded_socket(near=False)(found)
    guarded_socket(near=True)((socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", 80))).close()


@pytest.fixture
def _two_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """This host has two network addresses, and a node listens at port 7700 of both."""
    monkeypatch.setattr(hearsay, "is_own_address", lambda host: str(ip_of(host)) in ("203.0.113.5", "2001:db8::5"))
    monkeypatch.setattr(hearsay, "node_listens_at", lambda host, port: port == 7700)


@pytest.mark.usefixtures("_two_addresses")
@pytest.mark.parametrize("host", ["203.0.113.5", "2001:db8::5", "::ffff:203.0.113.5", "::ffff:cb00:7105"])
async def test_a_peer_elsewhere_names_this_machine_only_with_the_port_of_a_node(
    host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Address(host, 5432)
    with pytest.raises(PeerUnreachable, match="an address of this host"):
        heard_address(service.label, tls=False, near=False)
    assert foreign_ip(service.label) is None
    resolved = (socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, 5432))
    with pytest.raises(OSError, match="an address of this host"):
        guarded_socket(near=False)(resolved)
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", AsyncMock(return_value=[resolved]))
    with pytest.raises(OSError, match="an address of this host"):
        await resolve_heard(Address("db.example", 5432), near=False)
    assert heard_address(service.label, tls=False, near=True) == service
    for allowed in (Address(host, 7700), Address("203.0.113.6", 5432)):
        assert heard_address(allowed.label, tls=False, near=False) == allowed


@pytest.mark.usefixtures("_two_addresses")
def test_a_node_still_learns_its_own_network_address() -> None:
    ends = Endpoints(Address("203.0.113.5", 40000), Address("203.0.113.6", 7700))
    assert ends.leading_to(Address("0.0.0.0", 7701)) == ["ws://203.0.113.5:7701/p2pfl/v1"]


def test_an_address_that_cannot_be_checked_is_not_dialled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hearsay, "is_own_address", Mock(side_effect=OSError(errno.EMFILE, "too many files")))
    with pytest.raises(PeerUnreachable, match="too many files"):
        heard_address("203.0.113.6:7700", tls=False, near=False)


@pytest.mark.sockets
async def test_nodes_of_one_machine_meet_at_its_network_address_and_other_services_get_no_connection() -> None:
    if not (host := own_host()):
        pytest.skip("this host is in no network")
    links: asyncio.Queue[Link] = asyncio.Queue()
    key = NetworkKey.generate()
    one, other = (
        WebSocketTransport(Identity.generate(), trust=Open(insecure_open=True), network_key=key) for _ in "ab"
    )
    doors = [await each.listen(f"{host}:0", links.put_nowait) for each in (one, other)]
    dialled = await other.dial_heard(doors[0].addresses[0], one.peer_id, near=False)
    accepted = await links.get()
    with socket.create_server((host, 0)) as service:
        service.setblocking(False)
        port = service.getsockname()[1]
        with pytest.raises(PeerUnreachable, match="an address of this host"):
            await other.dial_heard(f"{host}:{port}", one.peer_id, near=False)
        with pytest.raises(PeerUnreachable, match="an address of this host"):
            await one.dial_back(accepted, port)
        with pytest.raises(BlockingIOError):
            service.accept()
    back = asyncio.create_task(one.dial_back(accepted, parse_address(doors[1].addresses[0]).port))
    (answered := await links.get()).start(Inbox())
    await back
    await end(dialled, accepted, answered)
    for door in doors:
        await door.close()
    with pytest.raises(PeerUnreachable, match="an address of this host"):
        other.heard(doors[0].addresses[0], near=False)


def test_paths() -> None:
    assert is_heard_path("/p2pfl/v1")
    assert not is_heard_path("/p2pfl/v1/")
    assert not is_heard_path("/a?b/p2pfl/v1")


@pytest.mark.sockets
@pytest.mark.parametrize(
    ("address", "why"),
    [
        ("wss://hub.example/fl", r"^advertise is wss://hub\.example/fl; .* serve this node at /fl/p2pfl/v1$"),
        ("hub.example:0", r"^advertise is hub\.example:0; add the port at which others reach this node$"),
        ("hub.example", "the port is missing"),
    ],
)
def test_addresses_that_cannot_be_advertised(address: str, why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        check_advertised(address)
    check_advertised("wss://hub.example/fl/p2pfl/v1")


async def test_a_port_of_ours_answers_at_our_own_path_too() -> None:
    """So a node that a user lets listen elsewhere is found by those that learn only host and port."""
    links: list[Link] = []
    hub, other = (WebSocketTransport(Identity.generate(), trust=Open()) for _ in range(2))
    listener = await hub.listen("ws://127.0.0.1:0/fl", links.append)
    (address,) = listener.addresses
    assert address.endswith("/fl")
    link = await other.dial_heard(address, hub.peer_id, near=True)
    assert link.remote == hub.peer_id
    with pytest.raises(PeerUnreachable, match="is not dialled"):
        await other.dial_heard(address, hub.peer_id, near=False)
    await link.close()
    await listener.close()


def test_examples() -> None:
    assert doctest.testmod(hearsay).failed == 0
