"""Links ask for BBR, and a slow one that lacks it warns once.

Not every kernel has BBR, and in some it is the default. So these tests ask for Reno, which is always allowed.
"""

import asyncio
import errno
import itertools
import socket
from collections.abc import Iterable
from unittest.mock import Mock

import pytest

from p2pfl.link.tcp import congestion
from p2pfl.link.tcp.congestion import CongestionControl, ask_for_bbr
from p2pfl.link.web.punching import PunchedSocket
from tests.link.web.test_websocket import ALICE, BOB, linked, transport

HELD_BACK = (155_000, 90_000, 150_000, 0)  # the round trip, unsent bytes, the least round trip, the receiver's stalls
IDLE = (155_000, 0, 150_000, 0)


@pytest.fixture(autouse=True)
def not_warned_yet() -> None:
    congestion._warn.cache_clear()


@pytest.fixture
def between_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(congestion, "_BBR", b"reno")
    monkeypatch.setattr(congestion, "_leaves_host", lambda transport: True)


def connection(refusal: int = 0, samples: Iterable[tuple[int, ...]] = (), remote: object = ("192.0.2.2", 7)) -> Mock:
    """A transport whose kernel refuses BBR with that error, and reports these samples again and again."""
    infos = (congestion._TCP_INFO.pack(*each) for each in itertools.cycle(samples))
    wire = Mock()
    wire.setsockopt.side_effect = OSError(refusal, "refused") if refusal else None
    wire.getsockopt = lambda level, name, size: next(infos, b"") if name == socket.TCP_INFO else b"cubic\0\0"
    extra = {"socket": wire, "sockname": ("192.0.2.1", 5), "peername": remote}
    return Mock(get_extra_info=extra.get, is_closing=lambda: False, wire=wire)


@pytest.mark.sockets
@pytest.mark.usefixtures("between_hosts")
async def test_both_ends_of_a_link_ask() -> None:
    alice, bob = transport(ALICE), transport(BOB)
    async with linked(alice, bob) as (a, b):
        assert alice.congestion_control(a) == bob.congestion_control(b) == CongestionControl("reno")


@pytest.mark.sockets
@pytest.mark.usefixtures("between_hosts")
async def test_a_punched_link_asks() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        reader, writer = await asyncio.open_connection(*server.getsockname())
        punched = PunchedSocket(reader, writer)
        name = writer.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 4)
        punched.cut()
        await writer.wait_closed()
    assert name == b"reno"


@pytest.mark.parametrize(
    ("remote", "asks"), [(("192.0.2.2", 7), True), (("192.0.2.1", 7), False), (("127.0.0.1", 7), False), ("", False)]
)
async def test_links_within_a_host_keep_their_control(remote: object, asks: bool) -> None:
    link = connection(remote=remote)
    ask_for_bbr(link)
    assert link.wire.setsockopt.called == asks


async def test_the_fix_fits_the_refusal() -> None:
    assert "modprobe tcp_bbr" in ask_for_bbr(connection(errno.ENOENT)).fix
    assert "tcp_allowed_congestion_control" in ask_for_bbr(connection(errno.EPERM)).fix
    assert ask_for_bbr(connection(errno.ENOPROTOOPT)) == CongestionControl()


async def test_slow_links_warn_once(caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(3):
        ask_for_bbr(connection(errno.ENOENT, [HELD_BACK, IDLE]))
    await asyncio.sleep(300)
    (warning,) = caplog.messages
    assert "modprobe tcp_bbr" in warning


QUIET = {
    "with BBR": (0, [HELD_BACK]),
    "idle": (errno.ENOENT, [IDLE]),
    "a full line": (errno.ENOENT, [(240_000, 90_000, 150_000, 0)]),
    "a LAN": (errno.ENOENT, [(500, 90_000, 500, 0)]),
    "a slow receiver": (errno.ENOENT, [(155_000, 90_000, 150_000, stalled) for stalled in range(1, 400)]),
    "a slow start in each long round": (errno.ENOENT, [HELD_BACK] * 2 + [IDLE] * 60),
    "an old kernel": (errno.ENOENT, []),
}


@pytest.mark.parametrize("case", QUIET)
async def test_other_links_are_quiet(case: str, caplog: pytest.LogCaptureFixture) -> None:
    ask_for_bbr(connection(*QUIET[case]))
    await asyncio.sleep(300)
    assert not caplog.messages


async def test_a_closed_link_is_no_longer_sampled(caplog: pytest.LogCaptureFixture) -> None:
    link = connection(errno.ENOENT, [HELD_BACK])
    ask_for_bbr(link)
    link.is_closing = lambda: True
    await asyncio.sleep(300)
    assert not caplog.messages
