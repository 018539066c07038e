"""The door for ASGI applications, with a server of its own that keeps to the specification, and no sockets."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from p2pfl.crypto.identity import Identity
from p2pfl.errors import LinkClosed, LinkError, LinkTruncated, RemoteProtocolError
from p2pfl.link.base import CloseCode, Link, LinkLimits, error_of_close
from p2pfl.link.encrypted.handshake import Handshake, SecuritySettings, offered_subprotocols, shake
from p2pfl.link.encrypted.same_user import UserKey
from p2pfl.link.encrypted.sealed import SealedLink
from p2pfl.link.trust import Open
from p2pfl.link.web.asgi import AsgiSocket, Visit
from p2pfl.link.web.binary import MAX_MESSAGE
from p2pfl.link.web.websocket import WebSocketTransport
from p2pfl.wire.frame import OversizeError
from p2pfl.wire.packet import Packet
from tests.link.kit import Inbox

ALICE, BOB = (Identity.from_seed(bytes([n]) * 32) for n in (1, 2))
HERE = {"host": "127.0.0.1:8000"}
EXTENSION: dict[str, Any] = {"websocket.http.response": {}}


class Connection:
    """One connection to a server that runs the door of a node; also the socket of who has dialled."""

    arriving = 0

    def __init__(self, far: WebSocketTransport, kind: str = "websocket", **scope: Any) -> None:
        self.links: asyncio.Queue[Link] = asyncio.Queue()
        self.answers: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        self._events: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        self._door = far.asgi(self.links.put_nowait)
        self._scope = {
            "type": kind,
            "path": "/p2pfl/v1",
            "client": ["127.0.0.1", 50000],
            "subprotocols": offered_subprotocols(),
            "headers": [(name.encode(), value.encode()) for name, value in scope.pop("headers", HERE).items()],
            **scope,
        }
        self.serving: asyncio.Task[None] | None = None
        self.tell("websocket.connect")

    async def serve(self) -> None:
        async def answer(event: Any) -> None:
            self.answers.put_nowait(event)

        await self._door(self._scope, self._events.get, answer)

    def tell(self, kind: str, **values: object) -> None:
        self._events.put_nowait({"type": kind, **values})

    async def send(self, message: bytes | bytearray) -> None:
        self.tell("websocket.receive", bytes=bytes(message))

    async def receive(self) -> bytes:
        answer = await self.answers.get()
        if answer["type"] == "websocket.close":
            self.tell("websocket.disconnect", code=answer["code"])
            raise error_of_close(answer["code"])
        message: bytes = answer["bytes"]
        return message

    async def close(self, code: CloseCode) -> None:
        self.tell("websocket.disconnect", code=int(code))

    def cut(self) -> None:
        pass


@asynccontextmanager
async def linked(far: WebSocketTransport) -> AsyncIterator[tuple[Connection, Link, Link]]:
    connection = Connection(far)
    async with asyncio.TaskGroup() as group:
        connection.serving = group.create_task(connection.serve())
        accepted = await connection.answers.get()
        assert accepted["type"] == "websocket.accept"
        assert not accepted["subprotocol"].endswith("bulk")
        security, limits = SecuritySettings(identity=ALICE, trust=Open(), user_key=UserKey()), LinkLimits()
        offered = offered_subprotocols()
        handshake = Handshake(security, initiator=True, offered=offered, chosen=accepted["subprotocol"])
        near = SealedLink(connection, await shake(connection, handshake, limits, handshake.begin()), limits)
        other = await connection.links.get()
        yield connection, near, other
        near.abort(LinkTruncated("the test is over"))


def transport(**options: Any) -> WebSocketTransport:
    return WebSocketTransport(BOB, trust=Open(), **options)


async def test_packets_pass_both_ways_and_the_goodbye_too() -> None:
    async with linked(transport()) as (_, near, far):
        assert (near.remote, far.remote) == (BOB.peer_id, ALICE.peer_id)
        inbox, other = Inbox(), Inbox()
        near.start(inbox)
        far.start(other)
        near.send(Packet(b"hello", (memoryview(bytes(3_000_000)),)))
        far.send(Packet(b"welcome"))
        assert [packet.head for packet in await other.received(1)] == [b"hello"]
        assert [packet.head for packet in await inbox.received(1)] == [b"welcome"]
        await far.close()
        assert isinstance(await inbox.closed(), LinkClosed)
        assert isinstance(await other.closed(), LinkClosed)


async def test_a_server_that_cancels_its_applications_says_so_to_the_dialler() -> None:
    async with linked(transport()) as (connection, _, _):
        assert connection.serving is not None
        connection.serving.cancel()
        while (answer := await connection.answers.get())["type"] != "websocket.close":
            pass
        assert answer["code"] == CloseCode.RESTART


async def test_a_server_that_stops() -> None:
    """The node there cannot tell whether its server or the other end has said this code: it is no goodbye."""
    async with linked(transport()) as (connection, _, far):
        inbox = Inbox()
        far.start(inbox)
        connection.tell("websocket.disconnect", code=1012)
        error = await inbox.closed()
        assert isinstance(error, LinkTruncated)
        assert str(error) == "the web server of the link is stopping"


@pytest.mark.parametrize(
    ("scope", "status", "body"),
    [
        ({"headers": {**HERE, "origin": "https://evil.example"}}, 403, b"web pages may not link to this node\n"),
        ({"client": ["192.0.2.1", 1]}, 403, b"this node accepts links from its own host only\n"),
        ({"client": None}, 403, b"this node accepts links from its own host only\n"),
        ({"headers": {**HERE, "x-forwarded-for": "127.0.0.1"}}, 403, b"this node accepts links from its own host"),
        ({"subprotocols": ["chat"]}, 400, b"Bad Request\n"),
        ({"subprotocols": []}, 400, b"Bad Request\n"),
    ],
)
async def test_visitors_that_are_refused(scope: dict[str, Any], status: int, body: bytes) -> None:
    refused: list[str] = []
    far = transport()
    far.refused = lambda address, error: refused.append(str(error))
    told = Connection(far, extensions=EXTENSION, **scope)
    await told.serve()
    assert (await told.answers.get())["status"] == status
    assert (await told.answers.get())["body"].startswith(body)
    silent = Connection(far, **scope)
    await silent.serve()
    assert await silent.answers.get() == {"type": "websocket.close"}
    assert len(refused) == 2


async def test_the_limits_for_strangers_hold() -> None:
    far = transport(limits=LinkLimits(half_open=0))
    connection = Connection(far, extensions=EXTENSION)
    await connection.serve()
    assert (await connection.answers.get())["status"] == 503


async def test_other_requests() -> None:
    page = Connection(transport(), kind="http")
    await page.serve()
    start = await page.answers.get()
    assert start["status"] == 426
    assert (b"upgrade", b"websocket") in start["headers"]
    with pytest.raises(RuntimeError, match=r"p2pfl\.mount"):
        await Connection(transport(), kind="lifespan").serve()


def pipe(*events: dict[str, Any], error: Exception | None = None) -> AsgiSocket:
    waiting = list(events)

    async def receive() -> dict[str, Any]:
        return waiting.pop(0)

    async def send(event: Any) -> None:
        if error is not None:
            raise error

    return AsgiSocket(receive, send, {})


@pytest.mark.parametrize(
    ("event", "kind"),
    [
        ({"type": "websocket.receive", "text": "hello"}, RemoteProtocolError),
        ({"type": "websocket.receive", "bytes": None, "text": "hello"}, RemoteProtocolError),
        ({"type": "websocket.receive", "bytes": bytes(MAX_MESSAGE + 1)}, OversizeError),
        ({"type": "websocket.disconnect", "code": 1006}, LinkTruncated),
        ({"type": "websocket.disconnect"}, LinkTruncated),
    ],
)
async def test_events_that_are_no_message(event: dict[str, Any], kind: type[Exception]) -> None:
    with pytest.raises(kind):
        await pipe(event).receive()


@pytest.mark.parametrize("error", [OSError("gone"), RuntimeError("websocket.send after websocket.close")])
async def test_a_connection_that_has_gone(error: Exception) -> None:
    socket = pipe({"type": "websocket.disconnect", "code": 1006}, error=error)
    with pytest.raises(LinkTruncated, match="without a goodbye"):
        await socket.send(b"hello")
    await socket.close(CloseCode.GOODBYE)
    for use in (socket.send(b"hello"), socket.receive()):
        with pytest.raises(LinkError):
            await use


@pytest.mark.parametrize(("headers", "source"), [(HERE, "192.0.2.1"), ({**HERE, "x-forwarded-for": "192.0.2.1"}, "")])
async def test_only_a_host_that_no_header_has_named_can_be_dialled_back(headers: dict[str, str], source: str) -> None:
    scope = {
        "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
        "client": ["192.0.2.1", 1],
    }

    async def send(event: Any) -> None:
        pass

    visitor = Visit(scope, lambda: asyncio.sleep(0, {}), send, {})
    assert (await visitor.upgrade("p2pfl")).source == source
