"""Links through the proxy of HTTPS_PROXY, and messages about reverse proxies. All of them run on this host."""

import asyncio
import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from p2pfl.cli.doctor.finding import Problem, trouble_of_dial
from p2pfl.errors import ConfigError, HandshakeFailed, LinkRefused, PeerUnreachable
from p2pfl.link.address import parse_address
from p2pfl.link.base import LinkLimits
from p2pfl.link.trust import Open
from p2pfl.link.web.proxy import ProxyFailed, proxy_for
from p2pfl.link.web.tls import TlsSettings
from tests.link.web.test_tls import pem  # noqa: F401 - a fixture
from tests.link.web.test_websocket import BOB, end, listening, transport

pytestmark = pytest.mark.sockets
ANYBODY = Open(insecure_open=True)


@pytest.fixture(autouse=True)
def all_names_lead_here(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *rest, **more: resolve("127.0.0.1", *rest, **more))
    for name in ("https_proxy", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
    writer.close()


@asynccontextmanager
async def proxy(port: int = 0, answer: bytes = b"") -> AsyncIterator[tuple[str, list[bytes]]]:
    """Gives `answer`, or passes all to `port`: after CONNECT unchanged, or else without the Upgrade header."""
    heads: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heads.append(head := await (reader.readuntil(b"\r\n\r\n") if port else reader.read(65536)))
        if not port:
            writer.write(answer)
            writer.close()
            return
        back, onward = await asyncio.open_connection("127.0.0.1", port)
        if head.startswith(b"CONNECT"):
            writer.write(b"HTTP/1.0 200 OK\r\n\r\n")
        else:
            onward.write(re.sub(rb"\r\nUpgrade: \w+", b"", head))
        group.create_task(copy(back, writer))
        await copy(reader, onward)

    async with (
        asyncio.TaskGroup() as group,
        await asyncio.start_server(lambda *ends: group.create_task(serve(*ends)), "127.0.0.1", 0) as server,
    ):
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", heads


async def test_a_link_goes_through_the_proxy_with_its_login(monkeypatch: pytest.MonkeyPatch) -> None:
    async with listening(transport(BOB, ANYBODY)) as door, proxy(door.port) as (address, heads):
        monkeypatch.setenv("HTTPS_PROXY", f"http://me:p%40ss@{address}")
        link = await transport(trust=ANYBODY).dial(f"hub.invalid:{door.port}")
        await end(await door.links.get(), link)
    assert (link.remote, link.endpoints) == (BOB.peer_id, None)
    assert heads[0].startswith(b"CONNECT hub.invalid:%d HTTP/1.1\r\n" % door.port)
    assert b"Proxy-Authorization: Basic bWU6cEBzcw==\r\n" in heads[0]


async def test_certificates_are_checked_through_the_proxy(monkeypatch: pytest.MonkeyPatch, pem: TlsSettings) -> None:  # noqa: F811
    monkeypatch.setattr("p2pfl.link.web.proxy._is_this_machine", lambda _: False)  # the certificate is for localhost
    async with listening(transport(BOB, tls=pem)) as door, proxy(door.port) as (address, heads):
        monkeypatch.setenv("HTTPS_PROXY", address)
        with pytest.raises(HandshakeFailed, match=r"TLS failed.*mismatch"):
            await transport(tls=pem).dial(f"hub.invalid:{door.port}")
        await end(await transport(tls=pem).dial(f"localhost:{door.port}"), await door.links.get())
    assert len(heads) == 2


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (b"HTTP/1.1 407 No\r\n\r\n", "needs a valid login"),
        (b"HTTP/1.0 401 No\r\n\r\n", "needs a valid login"),
        (b"HTTP/1.1 403 No\r\n\r\n", "only port 443"),
        (b"HTTP/1.1 503 No\r\n\r\n", "cannot reach it"),
        (b"SSH-2.0\r\n\r\n", "does not speak HTTP"),
        (b"", "no complete answer"),
    ],
)
async def test_a_proxy_that_fails_is_named(monkeypatch: pytest.MonkeyPatch, answer: bytes, words: str) -> None:
    async with proxy(answer=answer) as (address, _):
        monkeypatch.setenv("HTTPS_PROXY", f"me:secret@{address}")
        with pytest.raises(ProxyFailed, match=f"the proxy {address} .*{words}.*NO_PROXY") as failed:
            await transport().dial(address.replace("127.0.0.1", "hub.invalid"))
    assert "secret" not in str(failed.value)


async def test_names_from_peers_are_checked_before_the_proxy_is_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    async with proxy() as (address, heads):
        monkeypatch.setenv("HTTPS_PROXY", address)
        with pytest.raises(PeerUnreachable, match="its name resolves to 127"):
            await transport().dial_heard(address.replace("127.0.0.1", "hub.invalid"), BOB.peer_id, near=False)
    assert not heads


def test_no_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "proxy.invalid:3128")
    monkeypatch.setenv("NO_PROXY", ".A.example, b.example:1,10.0.0.0/8,[fd00::1]")
    direct = ["a.example:1", "x.a.example:1", "b.example:1", "10.1.2.3:1", "[fd00::1]:1", "localhost:1"]
    direct += [f"{host}:1" for host in ("127.1", "[::1]", "LOCALHOST.", "a.localhost", "0.0.0.0", socket.gethostname())]
    proxied = ["xa.example:1", "b.example:2", "192.0.2.1:1"]
    assert [each for each in direct + proxied if proxy_for(parse_address(each))] == proxied
    monkeypatch.setenv("no_proxy", "*")
    assert not proxy_for(parse_address(proxied[0]))


@pytest.mark.parametrize("value", ["socks5://x:1", "http://", "http://x:port", "http://["])
def test_an_invalid_variable(monkeypatch: pytest.MonkeyPatch, value: str) -> None:
    monkeypatch.setenv("HTTPS_PROXY", value)
    with pytest.raises(ConfigError, match="HTTPS_PROXY is not"):
        proxy_for(parse_address("hub.invalid:1"))


async def test_both_ends_name_a_dropped_upgrade_header() -> None:
    far, refusals = transport(BOB), []
    far.refused = lambda _, error: refusals.append(str(error))
    async with listening(far) as door, proxy(door.port) as (address, _):
        with pytest.raises(ProxyFailed, match="drops the Upgrade header") as failed:
            await transport().dial(address)
    assert "pass on the headers Upgrade" in refusals[0]
    assert trouble_of_dial(failed.value, None) is Problem.PROXY


@pytest.mark.slow
@pytest.mark.parametrize("alert", [bytes.fromhex("15030300020246"), b""], ids=["protocol_version", "no alert"])
async def test_old_tls_in_front(alert: bytes) -> None:
    async with proxy(answer=alert) as (address, _):
        with pytest.raises(ProxyFailed, match=r"only TLS 1\.2.*enable TLS 1\.3"):
            await transport().dial(f"wss://{address}")


@pytest.mark.slow
async def test_sixty_nodes_behind_one_address_are_not_slowed_down() -> None:
    limits = LinkLimits(loopback_exempt=False, handshakes_per_second=1e-6)
    async with listening(transport(BOB, limits=limits)) as door:
        for _ in range(60):
            await end(await transport().dial(door.address), await door.links.get())
        for _ in range(limits.handshakes_burst):
            with pytest.raises(HandshakeFailed):
                await transport(network_name="strangers").dial(door.address)
        with pytest.raises(LinkRefused, match="Too Many"):
            await transport(network_name="strangers").dial(door.address)
