"""Serves pages on the port of a node for plain GET requests: health and metrics for the operator.

This module decides only who may read them. Other modules provide the content.
"""

import os
import ssl
import sys
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus

from aiohttp import hdrs, web

from p2pfl.errors import ListenFailed
from p2pfl.link.address import Address, is_loopback
from p2pfl.link.tcp.admission import Doorkeeper
from p2pfl.link.tcp.listener import Door
from p2pfl.link.web.request_checks import why_foreign

__all__ = ["Page", "PagePort", "PageRoute", "Pages", "is_loopback", "open_port", "peer_host", "refusal", "system_words"]

KEEPALIVE_SECONDS = 10.0  # time that a connection stays open for another GET

PageRoute = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


@dataclass(frozen=True, slots=True)
class Page:
    """The answer to one GET request. It must not be cached."""

    body: bytes
    content_type: str
    status: HTTPStatus = HTTPStatus.OK


@dataclass(frozen=True, slots=True)
class Pages:
    """The functions that create pages, by path. They run on the event loop at each request.

    Unless `public` is set, only this host gets the pages; others get a 404. A request through a proxy does not count
    as one from this host. Neither does one that a foreign web site sends through a local browser under the site's
    own host name.
    """

    makers: Mapping[str, Callable[[], Page]] = field(default_factory=dict)
    public: bool = False
    routes: Mapping[str, PageRoute] = field(default_factory=dict)
    """Further paths. Each decides by itself who may read it, whatever `public` says."""

    async def serve(self, request: web.BaseRequest) -> web.StreamResponse:
        """The answer of a route, or else that of `answer`."""
        route = self.routes.get(request.path)
        return self.answer(request) if route is None else await route(request)

    def answer(self, request: web.BaseRequest) -> web.Response:
        """The page, or an HTTP error."""
        maker = self.makers.get(request.path)
        if maker is None or not (self.public or not why_foreign(request.headers, peer_host(request))):
            return refusal(HTTPStatus.NOT_FOUND)
        if request.method not in (hdrs.METH_GET, hdrs.METH_HEAD):
            return refusal(HTTPStatus.METHOD_NOT_ALLOWED)
        page = maker()
        headers = {hdrs.CONTENT_TYPE: page.content_type, hdrs.CACHE_CONTROL: "no-store"}
        return web.Response(body=page.body, status=page.status, headers=headers)


class PagePort:
    """An open port that serves only pages."""

    def __init__(self, opened: Door, server: web.Server) -> None:
        host, port = opened.sockets[0].getsockname()[:2]
        self.address = f"http://{Address(host, port).label}"
        self._opened = opened
        self._server = server

    @classmethod
    async def open(cls, where: Address, pages: Pages) -> PagePort:
        """Open the port. Raises ListenFailed."""
        server = web.Server(pages.serve, keepalive_timeout=KEEPALIVE_SECONDS, access_log=None)
        return cls(await open_port(server, where, f"http://{where.label}"), server)

    def close(self) -> None:
        """Close the port, and all connections that are kept open for another request."""
        self._opened.close()
        for connection in self._server.connections:
            connection.force_close()


async def open_port(
    server: web.Server, where: Address, url: str, tls: ssl.SSLContext | None = None, keeper: Doorkeeper | None = None
) -> Door:
    """Let an aiohttp server listen on a port. Raises ListenFailed with the `url`."""
    try:
        return await Door.open(server, where.host, where.port, tls, keeper)
    except OSError as error:
        raise ListenFailed(f"cannot listen at {url}: {system_words(error)}; choose another port or host") from error


def system_words(error: OSError) -> str:
    """The system's message for an error. asyncio's own message repeats the address and hides the reason."""
    if sys.platform == "win32" and error.strerror:  # its numbers for sockets are unknown to `os.strerror`
        return error.strerror.rstrip(".")
    return os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)


def refusal(status: HTTPStatus, headers: Mapping[str, str] | None = None, reason: str = "") -> web.Response:
    """An HTTP answer without a page, with a status and an optional reason. It closes the connection."""
    response = web.Response(status=status, headers=headers, text=f"{reason}\n" if reason else None)
    response.force_close()
    return response


def peer_host(request: web.BaseRequest) -> str:
    """The address at the other end of the socket. `request.remote` may come from a proxy or an application."""
    name = None if request.transport is None else request.transport.get_extra_info("peername")
    return str(name[0]) if isinstance(name, tuple) else ""
