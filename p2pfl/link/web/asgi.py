"""Accepts links in an ASGI application, for example with FastAPI, Starlette, Django or Quart.

The application's server parses the requests and transports the messages, so this module works with any server and
framework. The specification: https://asgi.readthedocs.io/en/latest/specs/www.html
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, MutableMapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Protocol

from p2pfl.errors import HandshakeFailed, LinkError, LinkTruncated, RemoteProtocolError
from p2pfl.link.base import CloseCode, Link, error_of_close
from p2pfl.link.web.binary import CLOSE_SECONDS, MAX_MESSAGE
from p2pfl.link.web.request_checks import HttpRefusal, Visitor, proxy_header
from p2pfl.wire.frame import OversizeError

__all__ = ["AsgiDoor", "AsgiSocket", "Receive", "Scope", "Send", "Visit"]

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]

_GONE = (OSError, RuntimeError)  # errors that servers raise when a message is sent on a closed connection


class _Host(Protocol):
    """The transport that accepts the links."""

    async def receive(self, visitor: Visitor, accept: Callable[[Link], None]) -> HttpRefusal | None:
        """Upgrade and authenticate, then wait until the link has ended.

        Gives the HTTP answer if there is no upgrade.
        """


class AsgiDoor:
    """An ASGI application that accepts links at the path where it is mounted. It answers other requests with 426."""

    def __init__(self, host: _Host, established: dict[Any, Any], accept: Callable[[Link], None]) -> None:
        self._host = host
        self._established = established
        self._accept = accept

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one connection."""
        if scope["type"] == "http":
            await _answer(send, "http.response", HttpRefusal(HTTPStatus.UPGRADE_REQUIRED, {"upgrade": "websocket"}))
            return
        if scope["type"] != "websocket":
            raise RuntimeError(
                f"node.asgi serves connections, not {scope['type']!r}; mount it in an application, "
                "or wrap one with p2pfl.mount(app, node)"
            )
        await receive()  # websocket.connect
        visit = Visit(scope, receive, send, self._established)
        try:
            refusal = await self._host.receive(visit, self._accept)
        except asyncio.CancelledError:  # some servers stop this way, and drop the connection when this call returns
            if visit.socket is not None:
                await visit.socket.close(CloseCode.RESTART)
            raise
        if refusal is None:
            return
        with suppress(*_GONE):  # the client may have disconnected
            if "websocket.http.response" in (scope.get("extensions") or {}):
                await _answer(send, "websocket.http.response", refusal)
            else:
                await send({"type": "websocket.close"})  # the server turns this into a 403


async def _answer(send: Send, kind: str, refusal: HttpRefusal) -> None:
    body = f"{refusal.reason or refusal.status.phrase}\n".encode()
    headers = {**refusal.headers, "content-type": "text/plain; charset=utf-8", "content-length": str(len(body))}
    encoded = [(name.lower().encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]
    await send({"type": f"{kind}.start", "status": int(refusal.status), "headers": encoded})
    await send({"type": f"{kind}.body", "body": body})


class Visit:
    """A link request that came through an ASGI server."""

    descriptor = -1

    def __init__(self, scope: Scope, receive: Receive, send: Send, established: dict[Any, Any]) -> None:
        self.headers: Mapping[str, str] = {
            name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]
        }
        self.offered: Sequence[str] = list(scope.get("subprotocols") or ())
        client = scope.get("client")
        self.peer = self.name = str(client[0] or "") if client else ""
        self.socket: AsgiSocket | None = None  # after the upgrade
        self._receive = receive
        self._send = send
        self._established = established

    async def upgrade(self, subprotocol: str) -> AsgiSocket:
        """See Visitor."""
        try:
            await self._send({"type": "websocket.accept", "subprotocol": subprotocol})
        except _GONE as error:
            raise HandshakeFailed(f"the dialling end disconnected during the upgrade: {error}") from error
        # behind a proxy, the server may have taken this from a header
        source = "" if proxy_header(self.headers) else self.peer
        self.socket = AsgiSocket(self._receive, self._send, self._established, source)
        return self.socket


class AsgiSocket:
    """A WebSocket of an ASGI server, after the upgrade; see MessageSocket."""

    arriving = 0  # the server delivers only whole messages

    def __init__(self, receive: Receive, send: Send, established: dict[Any, Any], source: str = "") -> None:
        """A closed socket removes itself from `established`.

        `source`: the host it came from, or empty if that is uncertain.
        """
        self.source = source
        self._receive = receive
        self._send = send
        self._established = established
        self._code: int | None = None  # the close code
        self._over = False

    async def send(self, message: bytes | bytearray) -> None:
        """Send one message; see MessageSocket."""
        if self._over:
            raise self._ended()
        try:
            await self._send({"type": "websocket.send", "bytes": bytes(message)})
        except _GONE as error:
            raise LinkTruncated(f"the connection ended without a goodbye: {error}") from error

    async def receive(self) -> bytes:
        """Receive the next message; see MessageSocket."""
        if self._over:
            raise self._ended()
        event = await self._receive()
        if event["type"] != "websocket.receive":
            self._over, self._code = True, event.get("code")
            raise self._ended()
        data = event.get("bytes")
        if data is None:
            raise RemoteProtocolError("a text message arrived; only binary messages are allowed")
        if len(data) > MAX_MESSAGE:
            raise OversizeError(f"a WebSocket message has {len(data)} bytes; at most {MAX_MESSAGE} are allowed")
        return bytes(data)

    def _ended(self) -> LinkError:
        """The reason why the socket is closed.

        A server's restart code is no goodbye, because a peer can send it, too.
        """
        if self._code == CloseCode.RESTART:
            return LinkTruncated("the web server of the link is stopping")
        return error_of_close(self._code)

    async def close(self, code: CloseCode) -> None:
        """Close the socket; see MessageSocket."""
        self._established.pop(self, None)
        if self._over:
            return
        self._over = True
        with suppress(TimeoutError, *_GONE):  # the other end may have disconnected, or may not read
            async with asyncio.timeout(CLOSE_SECONDS):
                await self._send({"type": "websocket.close", "code": int(code)})

    def cut(self) -> None:
        """Send nothing more. The server drops the connection when the application returns."""
        self._over = True
