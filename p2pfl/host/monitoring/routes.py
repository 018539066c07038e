"""Serves the live page and its data, and decides who may read them. `status.py` lists the paths."""

import asyncio
import secrets
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus

import msgspec
from aiohttp import HttpVersion11, hdrs, web

from p2pfl.errors import UserError
from p2pfl.host.monitoring.page import page_html, page_policy
from p2pfl.host.monitoring.status import NodeStatus
from p2pfl.journal.sent import SentItem
from p2pfl.link.address import Address
from p2pfl.link.tcp.local_users import is_own_user, tells_users
from p2pfl.link.web.pages import PageRoute, is_loopback, peer_host, refusal
from p2pfl.link.web.request_checks import proxy_header, why_foreign

__all__ = ["PAGE_HEADERS", "is_from_own_user", "live_routes"]

_EVERY_SECONDS = 1.0
_WRITE_SECONDS = 30.0  # a reader that takes nothing for so long is dropped
# A port counts streams among its connections without a link. These limits leave room for peers.
_MAX_STREAMS, _MAX_STREAMS_OF_A_HOST = 16, 4
_STORED = ("/live/runs", "/live/sent")
_OTHER_USER = "only the user who runs p2pfl may read this; for others, start the node with --live-token FILE"
_UNKNOWN_USER = (
    "this system does not tell which user connects; open stored runs with p2pfl view, or start the node with "
    "--live-token FILE"
)
PAGE_HEADERS = {
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "X-Accel-Buffering": "no",  # nginx would hold events back
}


def live_routes(
    status: Callable[[], NodeStatus] | None,
    runs: Callable[[list[str]], object] | None,
    sent: Callable[[str, int], list[SentItem]] | None = None,
    token: str = "",
    *,
    local: bool = True,
    ended: asyncio.Event | None = None,
) -> dict[str, PageRoute]:
    """The routes for `Pages`.

    - `status`: the status now; None if there are only stored runs.
    - `runs(names)`, `sent(run, skip)`: called on another thread. They raise LookupError for an unknown run.
      A group has neither.
    - `token`: admits readers from anywhere. `local`: whether this process's user is admitted without it, on
      this host. Where the system does not tell who connects, all its users get the status, and none the stored runs.
    - `ended`: once it is set, each stream sends a last event.
    """
    routes: dict[str, PageRoute] = {"/live": _page}
    if runs is not None:
        routes["/live/runs"] = partial(_runs, runs)
    if status is not None:
        streams = _Streams(status, ended or asyncio.Event())
        routes |= {"/live/status": streams.once, "/live/events": streams.follow}
    if sent is not None:
        routes["/live/sent"] = partial(_sent, sent)
    return {path: partial(_guarded, route, token, local=local) for path, route in routes.items()}


async def _guarded(route: PageRoute, token: str, request: web.BaseRequest, *, local: bool) -> web.StreamResponse:
    here = local and _is_local(request)
    why = await _why_not_for_user(request) if here else ""
    if why or not here:
        if not token:
            return refusal(HTTPStatus.FORBIDDEN, reason=why) if here else refusal(HTTPStatus.NOT_FOUND)
        if not _has_token(request, token):
            reason = "the token is missing or wrong; add ?token= and the content of the node's --live-token file"
            return refusal(HTTPStatus.UNAUTHORIZED, {hdrs.WWW_AUTHENTICATE: "Bearer"}, reason)
    if request.method != hdrs.METH_GET:
        return refusal(HTTPStatus.METHOD_NOT_ALLOWED, {hdrs.ALLOW: hdrs.METH_GET})
    return await route(request)


async def is_from_own_user(request: web.BaseRequest, token: str) -> bool:
    """Whether a request has the token, is local and, where the system tells, comes from this process's user."""
    return _has_token(request, token) and _is_local(request) and not await _why_not_for_user(request)


def _has_token(request: web.BaseRequest, token: str) -> bool:
    given = request.query.get("token") or request.headers.get(hdrs.AUTHORIZATION, "").removeprefix("Bearer ")
    return secrets.compare_digest(given.encode(errors="replace"), token.encode())


async def _why_not_for_user(request: web.BaseRequest) -> str:
    """The reason why a request from this host needs the token. Other users cannot read the run folders either."""
    if request.path == "/live":  # the page has no data, and shows the reason
        return ""
    if not tells_users():
        return _UNKNOWN_USER if request.path in _STORED else ""
    source, target = request.get_extra_info("peername"), request.get_extra_info("sockname")
    return "" if source and target and await asyncio.to_thread(is_own_user, source[:2], target[:2]) else _OTHER_USER


def _is_local(request: web.BaseRequest) -> bool:
    """Whether a request comes from this host, and not from another site in its browser. Links to the page work."""
    headers = request.headers
    if why_foreign(headers, peer_host(request)) and not _at_own_address(request):
        return False
    if request.version < HttpVersion11 or "upgrade" in headers.get(hdrs.CONNECTION, "").lower():
        return False  # signs of a proxy that adds no header of its own
    if hdrs.ORIGIN in headers and headers[hdrs.ORIGIN].partition("://")[2] != headers[hdrs.HOST]:
        return False
    is_page = request.path in ("/", "/live") and request.method == hdrs.METH_GET
    return is_page or headers.get("Sec-Fetch-Site", "none") in ("none", "same-origin")


def _at_own_address(request: web.BaseRequest) -> bool:
    """Whether a request comes from, and names, the IP address at which it arrives. A node may listen only there."""
    own = request.get_extra_info("sockname")
    if not isinstance(own, tuple) or proxy_header(request.headers):
        return False
    return bool(peer_host(request) == own[0]) and request.headers.get(hdrs.HOST) == Address(*own[:2]).label


async def _page(request: web.BaseRequest) -> web.Response:
    headers = {**PAGE_HEADERS, "Content-Security-Policy": page_policy()}
    return web.Response(text=page_html(), content_type="text/html", headers=headers)


async def _runs(runs: Callable[[list[str]], object], request: web.BaseRequest) -> web.Response:
    return await _from_disk(partial(runs, request.query.getall("run", [])))


async def _sent(sent: Callable[[str, int], list[SentItem]], request: web.BaseRequest) -> web.Response:
    skip = request.query.get("skip", "0")
    if not skip.isdecimal() or len(skip) > 12:
        return refusal(HTTPStatus.BAD_REQUEST, reason="skip must be a number of items")
    return await _from_disk(partial(sent, request.query.get("run", ""), int(skip)))


async def _from_disk(read: Callable[[], object]) -> web.Response:
    try:
        return _json(await asyncio.to_thread(read))
    except (LookupError, UserError) as error:
        return refusal(HTTPStatus.NOT_FOUND, PAGE_HEADERS, str(error))


def _json(value: object) -> web.Response:
    return web.Response(body=msgspec.json.encode(value), content_type="application/json", headers=PAGE_HEADERS)


@dataclass(slots=True)
class _Streams:
    """Sends the status to its readers."""

    status: Callable[[], NodeStatus]
    ended: asyncio.Event
    readers: Counter[str] = field(default_factory=Counter)

    async def once(self, request: web.BaseRequest) -> web.Response:
        return _json(self.status())

    async def follow(self, request: web.BaseRequest) -> web.StreamResponse:
        host = peer_host(request)
        crowded = not is_loopback(host) and self.readers[host] >= _MAX_STREAMS_OF_A_HOST
        if crowded or self.readers.total() >= _MAX_STREAMS:
            return refusal(HTTPStatus.SERVICE_UNAVAILABLE, reason="too many live pages are open; close one")
        response = web.StreamResponse(headers={**PAGE_HEADERS, hdrs.CONTENT_TYPE: "text/event-stream"})
        response.force_close()
        self.readers[host] += 1
        try:
            await response.prepare(request)
            await self._send(response)
        except ConnectionError, TimeoutError:
            if request.transport is not None:
                request.transport.abort()
        finally:
            self.readers -= Counter([host])
        return response

    async def _send(self, response: web.StreamResponse) -> None:
        while True:
            last = self.ended.is_set()
            async with asyncio.timeout(_WRITE_SECONDS):
                await response.write(b"data: %b\n\n" % msgspec.json.encode(self.status()))
            if last:
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(_EVERY_SECONDS):
                    await self.ended.wait()
