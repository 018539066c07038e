"""Connections that are slow and get on."""

import pytest

from p2pfl import Message, Node, Peer, Request
from p2pfl.node.settings import NodeSettings
from p2pfl.wire.session import SessionLimits
from tests.chaos.proxy import proxy

pytestmark = [pytest.mark.slow, pytest.mark.sockets]


class Size(Message):
    bytes: int


class Weigh(Request[Size]):
    text: str


class Scales:
    @Weigh.handler
    async def weigh(self, ask: Weigh, peer: Peer) -> Size:
        return Size(len(ask.text))


async def test_what_comes_slower_than_one_message_in_the_time_of_a_silence_is_none() -> None:
    """200 kB at 200 kB/s, in two messages, while half a second without a byte is a silence."""
    settings = NodeSettings(SessionLimits(silence_seconds=0.5))
    async with Node(Scales(), listen="127.0.0.1:0", settings=settings) as node:
        host, _, port = node.addresses[0].removeprefix("ws://").partition("/")[0].rpartition(":")
        async with proxy((host, int(port))) as way, Node(peers=[way.address], settings=settings) as other:
            [peer] = await other.linked()
            way.up.rate, way.up.slice = 200_000, 4_000
            assert (await peer.ask(Weigh("x" * 200_000))).bytes == 200_000
