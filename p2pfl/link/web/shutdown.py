"""Says goodbye on a link when its aiohttp server shuts down, unless the node has done so.

An aiohttp server waits a minute for its request handlers, and then cancels them. The handler of a link ends only with
the link. aiohttp does not inform handlers, but it calls `shutdown` on each connection, so this module adds a connection
of its own.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

from aiohttp import web

from p2pfl.link.base import Link

__all__ = ["goodbye_at_shutdown"]


@contextmanager
def goodbye_at_shutdown(request: web.BaseRequest, link: Link) -> Iterator[None]:
    """While the block lasts, close the link when the server shuts down, after the application's `on_shutdown`."""
    server = request.protocol._manager
    if server is None:  # the connection has ended
        yield
        return
    notice = cast("web.RequestHandler", _Notice(link))
    server._connections[notice] = cast("Any", None)
    try:
        yield
    finally:
        server.connection_lost(notice)


class _Notice:
    """Implements the methods of a connection that the server calls."""

    transport = None
    _task_handler = None

    def __init__(self, link: Link) -> None:
        self._link = link

    def close(self) -> None:
        """Do nothing. Called before `on_shutdown`, where the node may stop properly."""

    def force_close(self) -> None:
        """Do nothing. Called only for connections with a transport."""

    async def shutdown(self, timeout: float | None = None) -> None:  # noqa: ASYNC109 - as aiohttp calls it
        """Close the link. Called after `on_shutdown`."""
        await self._link.close()
