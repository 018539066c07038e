"""Mounts a node on a web application: it uses the application's port, and starts and stops with it."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, MutableMapping
from contextlib import asynccontextmanager
from typing import Any, overload

from aiohttp import web

from p2pfl.errors import ConfigError
from p2pfl.link.address import PATH
from p2pfl.link.web.asgi import Receive, Scope, Send
from p2pfl.node.node import Node

__all__ = ["AsgiApp", "mount"]

log = logging.getLogger(__name__)

AsgiApp = Callable[[Any, Any, Any], Awaitable[None]]


@overload
def mount(app: web.Application, node: Node, path: str = PATH) -> web.Application: ...


@overload
def mount(app: AsgiApp, node: Node, path: str = PATH) -> AsgiApp: ...


def mount(app: web.Application | AsgiApp, node: Node, path: str = PATH) -> web.Application | AsgiApp:
    """Add a node to a web application: peers dial the application's port at `path`.

    `app` is an application of aiohttp, which is returned, or any ASGI application (FastAPI, Starlette, Django, Quart).
    For ASGI, serve the new application that is returned.

    The node is entered before the application starts, and runs its roles, so do not call `node.run()`. It says goodbye
    and stops when the application shuts down. For this, an ASGI server must support the lifespan protocol, as uvicorn
    and hypercorn do. Raises ConfigError for a path without a leading slash.
    """
    if not path.startswith("/"):
        raise ConfigError(f"path is {path!r}; it must begin with a slash, as {PATH} does")
    if not isinstance(app, web.Application):
        return _Mounted(app, node, path)

    async def live(app: web.Application) -> AsyncIterator[None]:
        async with _running(node):
            yield

    async def started(app: web.Application) -> None:
        node.is_port_pending = False

    # while the links are still up: aiohttp closes them before its cleanup contexts end
    async def stop(app: web.Application) -> None:
        await _stop_unless_member(node)

    app.router.add_get(path, node.websocket)
    app.cleanup_ctx.append(live)
    app.on_startup.append(started)  # after all cleanup contexts have begun
    app.on_shutdown.append(stop)
    return app


@asynccontextmanager
async def _running(node: Node) -> AsyncIterator[None]:
    """Enter the node and run its roles."""
    node.is_port_pending = True
    async with node:
        task = asyncio.create_task(node.run(), name=f"run {node.name}")
        task.add_done_callback(_tell_failure)
        try:
            yield
        finally:
            await node.stop()
            await asyncio.wait((task,))


async def _stop_unless_member(node: Node) -> None:
    """A group that the application has entered needs the node to leave in order, so that stops afterwards."""
    if not node.runs:
        await node.stop()


def _tell_failure(run: asyncio.Task[None]) -> None:
    """Report a role that failed. Nothing awaits it, and the application continues."""
    if not run.cancelled() and (error := run.exception()) is not None:
        context = {"message": "a role of a mounted node failed; the application continues", "exception": error}
        run.get_loop().call_exception_handler(context)


class _Mounted:
    """An ASGI application and a node on one port."""

    def __init__(self, app: AsgiApp, node: Node, path: str) -> None:
        self._app = app
        self._node = node
        self._path = path
        self._door = node.asgi

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one connection, or the application's lifespan."""
        if scope["type"] == "lifespan":
            await self._live(scope, receive, send)
        elif scope["path"].removeprefix(scope.get("root_path", "")) == self._path:
            await self._door(scope, receive, send)
        else:
            await self._app(scope, receive, send)

    async def _live(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the node during the application's lifespan. Some applications have none, such as Django's."""
        begin = await receive()  # lifespan.startup
        begun = spoken = False

        async def receive_inside() -> MutableMapping[str, Any]:
            nonlocal begun
            if not begun:
                begun = True
                return begin
            event = await receive()
            await _stop_unless_member(self._node)  # first: its handlers may need what the application closes next
            return event

        async def send_inside(event: MutableMapping[str, Any]) -> None:
            nonlocal spoken
            spoken = True
            self._node.is_port_pending = False
            if event["type"].startswith("lifespan.shutdown."):
                await self._node.stop()
            await send(event)

        try:
            async with _running(self._node):
                try:
                    await self._app(scope, receive_inside, send_inside)
                except Exception as error:
                    if spoken:
                        raise
                    log.info("the application has no lifespan of its own: %s", error)
                if not spoken:
                    await send_inside({"type": "lifespan.startup.complete"})
                    await receive()
                    await self._node.stop()
                    await send({"type": "lifespan.shutdown.complete"})
        except Exception as error:
            if not spoken:
                await send({"type": "lifespan.startup.failed", "message": str(error)})
            raise
