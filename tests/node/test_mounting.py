"""Nodes in applications of other people: started, linked, used and stopped, on the application's own port."""

import asyncio
import logging
import re
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest
import uvicorn
import uvloop
from aiohttp import web
from fastapi import FastAPI
from fastapi.testclient import TestClient
from starlette.routing import WebSocketRoute

from p2pfl import ConfigError, Message, Node, Peer, PeerLost, Request, UserError, mount
from tests.end_to_end.process import free_port

PATH = "/p2pfl/v1"
Server = Callable[[Any], Any]


class Pong(Message):
    n: int


class Ping(Request[Pong]):
    n: int


class Echo:
    @Ping.handler
    async def ping(self, ask: Ping, peer: Peer) -> Pong:
        return Pong(ask.n)


@pytest.fixture(autouse=True)
def nothing_failed_unseen(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    yield
    assert not [record for record in caplog.get_records("call") if record.levelno >= logging.ERROR]


def fastapi_lifespan() -> tuple[FastAPI, Node]:
    node = Node(Echo(), name="app")

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        async with node:
            yield

    app = FastAPI(lifespan=lifespan)
    app.router.routes.append(WebSocketRoute(PATH, node.asgi))
    return app, node


def fastapi_folder() -> tuple[FastAPI, Node]:
    app, node = fastapi_lifespan()
    app.router.routes.pop()
    app.mount("/p2pfl", node.asgi)
    return app, node


def fastapi_mounted() -> tuple[Any, Node]:
    node = Node(Echo(), name="app")

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        assert node.peers == []
        await node.tell_all(node.peers, Pong(0))
        yield
        await node.run()  # returns at once, since the node has stopped

    return mount(FastAPI(lifespan=lifespan), node), node


def django_mounted() -> tuple[Any, Node]:
    from django.conf import settings
    from django.core.asgi import get_asgi_application

    if not settings.configured:
        settings.configure(ROOT_URLCONF=(), ALLOWED_HOSTS=["*"], LOGGING_CONFIG=None)
    node = Node(Echo(), name="app")
    return mount(get_asgi_application(), node), node


def aiohttp_mounted() -> tuple[web.Application, Node]:
    node = Node(Echo(), name="app")
    return mount(web.Application(), node), node


def aiohttp_cleanup_context() -> tuple[web.Application, Node]:
    """The node stops only after aiohttp has ended all connections."""
    node = Node(Echo(), name="app")
    app = web.Application()

    async def live(app: web.Application) -> AsyncIterator[None]:
        async with node:
            yield

    app.router.add_get(PATH, node.websocket)
    app.cleanup_ctx.append(live)
    return app, node


APPLICATIONS = [
    fastapi_lifespan,
    fastapi_folder,
    fastapi_mounted,
    django_mounted,
    aiohttp_mounted,
    aiohttp_cleanup_context,
]


@asynccontextmanager
async def served(app: Any, port: int = 0) -> AsyncIterator[tuple[str, Callable[[], Awaitable[None]]]]:
    """The host and port of an application, and what stops its server as a signal would."""
    if isinstance(app, web.Application):
        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", port).start()
        yield "{}:{}".format(*runner.addresses[0]), runner.cleanup
        await runner.cleanup()
        return
    with socket.create_server(("127.0.0.1", port)) as listening:
        server = uvicorn.Server(uvicorn.Config(app, log_config=None))
        serving = asyncio.create_task(server.serve(sockets=[listening]))

        async def stop() -> None:
            server.should_exit = True
            await serving

        try:
            yield f"127.0.0.1:{listening.getsockname()[1]}", stop
        finally:
            await stop()


@pytest.mark.slow
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("make", APPLICATIONS)
@pytest.mark.sockets
def test_an_application_with_a_node(make: Callable[[], tuple[Any, Node]], run: Callable[[Any], None]) -> None:
    """Its server needs no more than the node's goodbye to stop: it would wait for a minute otherwise."""

    async def main() -> None:
        app, node = make()
        async with (
            asyncio.timeout(30),
            served(app) as (where, stop),
            Node(peers=f"ws://{where}{PATH}") as guest,
            aiohttp.ClientSession() as session,
        ):
            [peer] = await guest.linked()
            assert await peer.ask(Ping(3)) == Pong(3)
            assert [each.id for each in node.peers] == [guest.id]
            async with session.get(f"http://{where}/") as response:
                assert response.status == 404  # the application's own answer
            with guest.events() as events:
                await stop()
                lost = await anext(event async for event in events if isinstance(event, PeerLost))
            assert re.search("said goodbye|the web server of the link is stopping", lost.reason)
            assert peer.lost_at is None  # it said goodbye, so nobody waits for it
            with pytest.raises(UserError, match="can be entered only once"):
                await node.start()

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("make", [web.Application, FastAPI])
@pytest.mark.sockets
async def test_two_nodes_on_one_port_and_peers_that_learn_of_them(make: Callable[[], Any]) -> None:
    port = free_port()
    a, b = (f"ws://127.0.0.1:{port}/{name}{PATH}" for name in "ab")
    first, second = Node(Echo(), seat=0, advertise=a), Node(Echo(), seat=1, advertise=b, peers=a)
    app = mount(mount(make(), first, f"/a{PATH}"), second, f"/b{PATH}")
    async with asyncio.timeout(30), served(app, port), Node(seat=2, peers=a) as guest:
        peers = await guest.meet([0, 1])
        assert [peer.id for peer in peers] == [first.id, second.id]
        assert (first.addresses, second.addresses) == ((a,), (b,))
        assert [await peer.ask(Ping(4)) for peer in peers] == [Pong(4), Pong(4)]


def test_a_node_is_used_up_with_its_application() -> None:
    app, _ = fastapi_mounted()
    with TestClient(app):
        pass
    with pytest.raises(UserError, match="create both in one function, and let each test call it"), TestClient(app):
        pass
    with TestClient(fastapi_mounted()[0]):
        pass


@pytest.mark.parametrize("app", [web.Application(), FastAPI()])
def test_a_path_begins_with_a_slash(app: Any) -> None:
    with pytest.raises(ConfigError, match="path is 'p2pfl'; it must begin with a slash"):
        mount(app, Node(), "p2pfl")
