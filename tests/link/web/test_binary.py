"""Binary messages around aiohttp: however bytes come, whole messages are cut out, and aiohttp gets all else."""

import asyncio
from collections import deque
from contextlib import suppress
from typing import Any

import aiohttp
import pytest
from aiohttp import WSMsgType, web
from aiohttp._websocket.reader import WebSocketDataQueue, WebSocketReader
from aiohttp.test_utils import RawTestServer
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.link.web.binary import _READ_BUFFER, MAX_MESSAGE, BinarySocket, _header, _Shortcut

TEXT, PING, CLOSE = b"\x81\x02hi", b"\x89\x00", b"\x88\x02\x0f\xa0"
MASKED = b"\x82\x82\x01\x02\x03\x04hi"
PIECE = b"\x02\x02hi"  # of a message in several frames
VAST = b"\x82\x7f" + (MAX_MESSAGE + 1).to_bytes(8, "big")


class Aiohttp(asyncio.Protocol):
    """Stands behind the shortcut, and keeps what it is given."""

    def __init__(self) -> None:
        self.got = b""

    def data_received(self, data: bytes) -> None:
        self.got += data


class Wire:
    """A transport that delivers in pieces, and stops while it is paused."""

    def __init__(self, data: bytes, spare: deque[memoryview] | None = None) -> None:
        self.aiohttp = Aiohttp()
        self.reading = True
        self._data = memoryview(data)
        self.shortcut = _Shortcut(self, self.aiohttp, deque() if spare is None else spare)  # type: ignore[arg-type]

    def set_protocol(self, protocol: _Shortcut) -> None:
        self._protocol = protocol

    def pause_reading(self) -> None:
        assert self.reading
        self.reading = False

    def resume_reading(self) -> None:
        assert not self.reading
        self.reading = True

    def deliver(self, size: int) -> bool:
        """Up to so many bytes more. False if there are none."""
        if not self.reading or not self._data:
            return False
        buffer = self._protocol.get_buffer(-1)
        assert len(buffer)
        size = min(size, len(buffer), len(self._data))
        buffer[:size], self._data = self._data[:size], self._data[size:]
        self._protocol.buffer_updated(size)
        return True


def pattern(size: int, first: int) -> bytes:
    return bytes((first + index) % 251 for index in range(min(size, 251))) * (size // 251 + 1)


def message(number: int, size: int) -> bytes:
    return pattern(size, number)[:size]


sizes = st.one_of(st.integers(0, 200), st.integers(65_530, 65_540), st.sampled_from([131_074, _READ_BUFFER, 600_000]))


@pytest.mark.slow
@given(
    st.lists(sizes, max_size=8),
    st.lists(st.integers(1, 300_000), max_size=5).map(lambda pieces: [*pieces, 50_000]),
    st.integers(0, 3),
    st.booleans(),
    st.sampled_from([b"", TEXT, PING, CLOSE, MASKED, PIECE, VAST]),
)
def test_whole_messages_are_received_and_aiohttp_gets_the_rest(
    sent: list[int], pieces: list[int], ahead: int, masked: bool, other: bytes
) -> None:
    """`ahead`: so many pieces come before somebody receives."""
    messages = [message(number, size) for number, size in enumerate(sent)]
    rest = other and other + _header(1, masked=masked) + b"x"
    wire = Wire(b"".join(_header(len(each), masked=masked) + each for each in messages) + rest)

    async def receive() -> list[bytes]:
        received: list[bytes] = []
        asking: asyncio.Task[Any] | None = None
        turn = 0
        while True:
            delivered = wire.deliver(pieces[turn % len(pieces)])
            turn += 1
            if delivered and turn % (ahead + 1):
                continue
            asking = asking or asyncio.create_task(wire.shortcut.receive())
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            if asking.done():
                if (view := asking.result()) is None:
                    break
                received.append(bytes(view))
                asking = None
            elif not delivered and not wire.deliver(1):
                wire.shortcut.connection_lost(None)
        while wire.deliver(pieces[0]):
            pass
        return received

    wire.aiohttp.connection_lost = lambda exc: None  # type: ignore[method-assign]
    assert asyncio.run(receive()) == messages
    assert wire.aiohttp.got == rest


@pytest.mark.parametrize("piece", [10_000, 1008])
async def test_who_receives_nothing_is_sent_no_more_than_a_buffer(piece: int) -> None:
    """`piece`: what comes at once; 1008 are just one message."""
    wire = Wire((_header(1000, masked=True) + bytes(1000)) * 1000)
    delivered = 0
    while wire.deliver(piece):
        delivered += piece
    assert delivered <= _READ_BUFFER + 10_000
    for _ in range(1000):
        while not wire.shortcut._whole:
            wire.shortcut._rest()
            assert wire.deliver(piece)
        assert await wire.shortcut.receive() == bytes(1000)


@pytest.mark.slow
@pytest.mark.parametrize("size", [10, 1000, 131_074, 600_000])
async def test_the_rest_of_a_read_arrives_after_a_pause(size: int) -> None:
    """Windows' loop hands over each read completely, by this function of asyncio."""
    messages = [message(number, size) for number in range(min(2_000_000 // size, 30_000))]
    data = b"".join(_header(size, masked=False) + each for each in messages)
    wire, received = Wire(b""), []
    for start in range(0, len(data), 65_000):
        asyncio.protocols._feed_data_to_buffered_proto(wire.shortcut, data[start : start + 65_000])
        if not wire.reading:
            while wire.shortcut._whole:
                received.append(bytes(await wire.shortcut.receive()))
            wire.shortcut._rest()
    while wire.shortcut._whole:
        received.append(bytes(await wire.shortcut.receive()))
    assert received == messages


async def test_a_sender_waits_for_a_peer_that_reads_nothing() -> None:
    async def read_nothing(request: web.BaseRequest) -> web.StreamResponse:
        ws = web.WebSocketResponse()
        await ws.prepare(request)
        request.transport.pause_reading()
        await is_over.wait()
        request.transport.abort()
        return ws

    is_over = asyncio.Event()
    async with RawTestServer(read_nothing) as server, aiohttp.ClientSession() as session:
        sender = BinarySocket(await session.ws_connect(server.make_url("/")), {}, deque())
        with suppress(TimeoutError):
            async with asyncio.timeout(0.2):
                for _ in range(40):
                    await sender.send(bytes(1_000_000))
        waiting = sender.transport.get_write_buffer_size()
        sender.cut()
        is_over.set()
    assert waiting < 2_000_000


async def test_peers_that_answer_at_once_take_one_buffer() -> None:
    """Each answer is received a turn of the loop later than it came."""
    spare: deque[memoryview] = deque()
    wires = [Wire(_header(1000, masked=True) + bytes(1000), spare) for _ in range(100)]
    for wire in wires:
        wire.deliver(2000)
    assert len(spare) == 1
    assert [await wire.shortcut.receive() for wire in wires] == [bytes(1000)] * 100


async def test_at_the_end_aiohttp_sees_what_comes() -> None:
    wire = Wire(_header(3, masked=False) + b"one" + _header(3, masked=False) + b"two" + CLOSE)
    wire.deliver(8)
    wire.shortcut.end()
    while wire.deliver(1000):
        pass
    assert wire.aiohttp.got == _header(3, masked=False) + b"two" + CLOSE
    assert await wire.shortcut.receive() is None


@pytest.mark.parametrize("masked", [True, False])
@pytest.mark.parametrize("size", [0, 1, 125, 126, 65_535, 65_536, MAX_MESSAGE - 1])
async def test_aiohttp_reads_what_is_written(size: int, masked: bool) -> None:
    class Protocol:
        _reading_paused = False

        def pause_reading(self) -> None:
            pass

    queue = WebSocketDataQueue(Protocol(), 1 << 30, loop=asyncio.get_running_loop())  # type: ignore[arg-type]
    reader = WebSocketReader(queue, MAX_MESSAGE, compress=False, decode_text=True)
    reader.feed_data(_header(size, masked=masked) + message(7, size))
    received = await queue.read()
    assert (received.type, received.data) == (WSMsgType.BINARY, message(7, size))


async def test_each_part_of_a_message_as_long_as_a_bulk_is_a_sign_of_life() -> None:
    wire = Wire(_header(MAX_MESSAGE, masked=True) + bytes(MAX_MESSAGE - 1))
    heard = 0
    while wire.deliver(10_000):
        assert wire.shortcut.arriving > heard
        heard = wire.shortcut.arriving
    assert heard == MAX_MESSAGE - 1
