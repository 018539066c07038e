"""Large tensors pass a WebSocket proxy that limits messages to 1 MiB."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from p2pfl.crypto.aead import aes_available
from p2pfl.link.address import parse_address
from p2pfl.node.node import Node
from p2pfl.node.settings import NodeSettings
from p2pfl.sums.sliced.messages import MOST_PIECE_WORDS
from tests.node.test_relay import Scales, host, marked

pytestmark = [pytest.mark.sockets, pytest.mark.skipif(not aes_available(), reason="bulks need AES instructions")]
MIB = 1 << 20
WEIGH = marked(16 * MIB)  # a link sends full bulks after about 8 MB
WebSocket = web.WebSocketResponse | aiohttp.ClientWebSocketResponse


@asynccontextmanager
async def proxy_to(node: Node, limit: int, sizes: list[int]) -> AsyncIterator[str]:
    """Gives the address of a proxy that ends a link at a message of `limit` bytes. It notes the sizes of the others."""

    async def pass_on(source: WebSocket, target: WebSocket) -> None:
        with suppress(ConnectionError):  # the target has left
            async for message in source:
                if message.type is not aiohttp.WSMsgType.BINARY:
                    break
                sizes.append(len(message.data))
                await target.send_bytes(message.data)
        await target.close()

    async def serve(request: web.BaseRequest) -> web.StreamResponse:
        url = f"http://127.0.0.1:{parse_address(node.addresses[0]).port}{request.path_qs}"
        offer = request.headers["Sec-WebSocket-Protocol"].replace(",", " ").split()
        async with aiohttp.ClientSession() as session:
            inner = await session.ws_connect(url, protocols=offer, max_msg_size=limit)
            outer = web.WebSocketResponse(protocols=[inner.protocol], max_msg_size=limit)
            await outer.prepare(request)
            async with asyncio.TaskGroup() as group:
                group.create_task(pass_on(outer, inner))
                group.create_task(pass_on(inner, outer))
        return outer

    async with RawTestServer(serve, host="127.0.0.1") as server:
        yield f"127.0.0.1:{server.port}"


async def sizes_through_proxy(limit: int, *, is_relayed: bool) -> list[int]:
    """Send a large tensor in each direction, and give the sizes of all messages."""
    sizes: list[int] = []
    async with AsyncExitStack() as stack:
        hub = await stack.enter_async_context(host(Scales(), listen="0", seat=0))
        address = await stack.enter_async_context(proxy_to(hub, limit, sizes))
        settings = NodeSettings(hole_punching=False)
        sites = [host(Scales(), peers=[address], seat=seat, settings=settings) for seat in range(1, 2 + is_relayed)]
        for site in sites:
            await stack.enter_async_context(site)
        ends = sites if is_relayed else [hub, *sites]
        async with asyncio.timeout(20):
            for near, far in (ends, ends[::-1]):
                (peer,) = await near.meet([far.seat])
                assert (await peer.ask(WEIGH)).bytes == WEIGH.data.nbytes
                assert bool(peer.connection().link.relay) == is_relayed
    assert sum(sizes) > (4 if is_relayed else 2) * WEIGH.data.nbytes
    return sizes


@pytest.mark.parametrize("is_relayed", [False, True])
async def test_a_large_tensor_passes_a_proxy_with_the_usual_limit(is_relayed: bool) -> None:
    sizes = await sizes_through_proxy(MIB, is_relayed=is_relayed)
    assert is_relayed or max(sizes) > 4 * MOST_PIECE_WORDS  # a piece of a masked sum needs only one message
