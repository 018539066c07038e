"""Plays a node with another protocol number, as far as a refusal needs it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import aiohttp
import pytest
from aiohttp import hdrs, web
from aiohttp.test_utils import RawTestServer

from p2pfl.link.address import parse_address
from p2pfl.link.encrypted.handshake import PROTOCOL

OLDER = (
    "p2pfl.v3.aesgcmbulk, p2pfl.v3.aesgcm, p2pfl.v3.chachapoly, "
    "p2pfl.v2.aesgcmbulk, p2pfl.v2.aesgcm, p2pfl.v2.chachapoly"
)
"""The subprotocols that 0.10.0 names, both when it dials and when it refuses."""
NEWER = f"p2pfl.v{PROTOCOL + 1}.aesgcm, p2pfl.v{PROTOCOL + 1}.chachapoly"
HELLOS = [(OLDER, "upgrade p2pfl on that host"), (NEWER, "upgrade p2pfl on this host")]
"""Each with the advice that a node of this tree must give."""


@dataclass
class OtherListener:
    address: str = ""
    dials: int = 0


@asynccontextmanager
async def other_listener(hello: str) -> AsyncIterator[OtherListener]:
    """A port that refuses every link, and names these subprotocols."""
    listener = OtherListener()

    async def refuse(request: web.BaseRequest) -> web.Response:
        listener.dials += 1
        return web.Response(status=426, headers={hdrs.SEC_WEBSOCKET_PROTOCOL: hello})

    async with RawTestServer(refuse) as server:
        listener.address = f"127.0.0.1:{server.port}"
        yield listener


async def say_hello(address: str, hello: str) -> aiohttp.WSServerHandshakeError:
    """Dial a node with these subprotocols. Returns its refusal."""
    async with aiohttp.ClientSession() as session:
        with pytest.raises(aiohttp.WSServerHandshakeError) as refusal:
            await session.ws_connect(str(parse_address(address, tls=False)), protocols=hello.split(", "))
    return refusal.value
