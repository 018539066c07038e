import asyncio
import errno
import socket
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import uvloop

from p2pfl.link.tcp import listener as door
from p2pfl.link.tcp.listener import Door

pytestmark = pytest.mark.sockets


class Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data.upper())
        self.transport.close()


@asynccontextmanager
async def opened(host: str = "127.0.0.1") -> AsyncIterator[Door]:
    found = await Door.open(Echo, host, 0)
    try:
        yield found
    finally:
        found.close()


async def ask(there: Door) -> bytes:
    reader, writer = await asyncio.open_connection(*there.sockets[0].getsockname()[:2])
    writer.write(b"hello")
    answer = await reader.read()
    writer.close()
    return answer


async def test_connections_go_to_the_protocol() -> None:
    async with opened() as there:
        assert [await ask(there) for _ in range(3)] == [b"HELLO"] * 3


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ENFILE])
async def test_without_file_descriptors_it_pauses_says_so_once_and_recovers(
    number: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    loop, tried = asyncio.get_running_loop(), 0
    accept = door.NodeSocket.accept

    def exhausted(listening: socket.socket) -> tuple[socket.socket, object]:
        nonlocal tried
        tried += 1
        if tried <= 3:
            raise OSError(number, "Too many open files")
        return accept(listening)

    monkeypatch.setattr(door, "PAUSE_SECONDS", 0.02)
    monkeypatch.setattr(door.NodeSocket, "accept", exhausted)
    began = loop.time()
    async with opened() as there:
        assert await ask(there) == b"HELLO"
    assert loop.time() - began >= 0.06
    assert [record.message for record in caplog.records] == [
        "this node cannot accept links now (Too many open files); raise the limit of open files (ulimit -n)"
    ]


async def test_who_goes_away_at_once_does_no_harm(monkeypatch: pytest.MonkeyPatch) -> None:
    tried = 0
    accept = door.NodeSocket.accept

    def aborted(listening: socket.socket) -> tuple[socket.socket, object]:
        nonlocal tried
        tried += 1
        if tried == 1:
            raise ConnectionAbortedError
        return accept(listening)

    monkeypatch.setattr(door.NodeSocket, "accept", aborted)
    async with opened() as there:
        assert await ask(there) == b"HELLO"
    assert tried > 1


async def test_a_port_in_use_is_an_error_and_leaves_nothing_open() -> None:
    async with opened() as there:
        with pytest.raises(OSError, match="in use"):
            await Door.open(Echo, "127.0.0.1", there.sockets[0].getsockname()[1])


async def test_a_closed_door_takes_nobody() -> None:
    async with opened() as there:
        host, port = there.sockets[0].getsockname()[:2]
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(host, port)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_the_next_connection_of_the_process_gets_its_events_though_a_door_was_closed(
    new_loop: Callable[[], asyncio.AbstractEventLoop],
) -> None:
    async def close_and_connect() -> None:
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        there = await Door.open(Echo, "127.0.0.1", 0)
        await asyncio.sleep(0.01)  # the loop watches the socket
        there.close()
        near, far = socket.socketpair()  # they have the lowest free descriptors: that of the door, if it is free
        with near, far:
            for end in (near, far):
                readable.clear()
                loop.add_reader(end, readable.set)
                await asyncio.sleep(0.01)  # the door's tasks end
                (far if end is near else near).send(b"a")
                async with asyncio.timeout(10):
                    await readable.wait()
                loop.remove_reader(end)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(close_and_connect())


async def test_a_door_that_is_closed_closes_what_it_has_just_accepted() -> None:
    async with opened() as there:
        with socket.create_connection(there.sockets[0].getsockname()) as caller:
            caller.setblocking(False)
            while not there._accepted:  # noqa: ASYNC110 - it tells nobody
                await asyncio.sleep(0)
            there.close()
            async with asyncio.timeout(10):
                assert await asyncio.get_running_loop().sock_recv(caller, 1) == b""


FLOODED = """
import asyncio, resource, sys
from pathlib import Path
from p2pfl.journal.disk import Folder
from p2pfl.journal.ledger import Ledger
from p2pfl.link.tcp.listener import Door

async def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
    door = await Door.open(asyncio.Protocol, "127.0.0.1", 0)
    print(door.sockets[0].getsockname()[1], flush=True)
    await asyncio.to_thread(sys.stdin.readline)
    folder = Path(sys.argv[1])
    await Folder(folder).write("state", b"content")
    Ledger(folder).record(1, None, {"loss": 0.5})
    print("written", flush=True)

asyncio.run(main())
"""


@pytest.mark.slow
async def test_no_flood_of_connections_keeps_a_journal_from_its_files(tmp_path: Path) -> None:
    pipe = asyncio.subprocess.PIPE
    command = (sys.executable, "-c", FLOODED, str(tmp_path))
    node = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe)
    assert node.stdout is not None and node.stderr is not None
    port = int(await node.stdout.readline())
    async with asyncio.timeout(60):
        flood = [await asyncio.open_connection("127.0.0.1", port) for _ in range(200)]
        assert b"this node cannot accept links now (Too many open files)" in await node.stderr.readline()
        said, errors = await node.communicate(b"\n")
    assert said == b"written\n", errors.decode()
    assert (tmp_path / "state").read_bytes() == b"content"
    for _, writer in flood:
        writer.close()


@pytest.mark.parametrize("turns", range(6))
async def test_a_connection_that_comes_as_the_door_closes_is_not_left_open(turns):
    """A socket that nobody has closed gives a warning, and so fails this test."""
    transports = []

    class Kept(asyncio.Protocol):
        def connection_made(self, transport):
            transports.append(transport)

    door = await Door.open(Kept, "127.0.0.1", 0)
    await asyncio.sleep(0)
    with socket.create_connection(door.sockets[0].getsockname()) as client:
        for _ in range(turns):
            await asyncio.sleep(0)
        door.close()
        await asyncio.sleep(0.01)
        for transport in transports:
            transport.close()
        await asyncio.sleep(0.01)
        client.settimeout(5)
        with suppress(ConnectionResetError):
            assert client.recv(1) == b""
