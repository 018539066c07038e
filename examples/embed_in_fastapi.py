"""Runs a node inside a FastAPI application: a page asks the linked hosts, over the application's own port.

`mount` wraps any ASGI application, so Starlette, Django and Quart work in the same way. In production, start the server
from the command line: `uvicorn --factory embed_in_fastapi:create_app`. It needs no option for the node.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import Any

import aiohttp
import uvicorn
from fastapi import FastAPI

from p2pfl import Message, Node, Peer, Request, mount


class Temperature(Message):
    celsius: float


class Measure(Request[Temperature]):
    """The application's request to each host."""


class Thermometer:
    """The role of a host."""

    def __init__(self, celsius: float) -> None:
        self.celsius = celsius

    @Measure.handler
    async def measure(self, request: Measure, peer: Peer) -> Temperature:
        return Temperature(self.celsius)


def create_app() -> Callable[[Any, Any, Any], Awaitable[None]]:
    """A new application with a new node. A node can be started only once, so tests call this too."""
    node = Node(name="application")
    app = FastAPI()

    @app.get("/temperatures")
    async def temperatures() -> dict[str, float]:
        async with node.ask_all(node.peers, Measure()) as replies:
            found = {peer.name: reply.celsius async for peer, reply in replies}
        return dict(sorted(found.items()))

    return mount(app, node)  # peers dial the application at /p2pfl/v1


async def main() -> None:
    with socket.create_server(("127.0.0.1", 0)) as port:
        where = "{}:{}".format(*port.getsockname())
        server = uvicorn.Server(uvicorn.Config(create_app(), log_level="warning"))
        serving = asyncio.create_task(server.serve(sockets=[port]))
        async with (
            Node(Thermometer(21.5), peers=f"ws://{where}/p2pfl/v1", name="attic") as attic,
            Node(Thermometer(12.0), peers=f"ws://{where}/p2pfl/v1", name="cellar") as cellar,
            aiohttp.ClientSession() as browser,
        ):
            await attic.linked()
            await cellar.linked()
            async with browser.get(f"http://{where}/temperatures") as response:
                print(f"GET /temperatures: {response.status} {await response.text()}")
            server.should_exit = True  # as Ctrl-C does
            await serving
    print("the application and its node have stopped")


if __name__ == "__main__":
    asyncio.run(main())
