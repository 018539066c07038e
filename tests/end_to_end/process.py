"""A node as a process of its own, warnings being errors, and what it tells in JSON."""

import asyncio
import atexit
import json
import os
import resource
import signal
import socket
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, chdir, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any, Self

Row = dict[str, Any]
_MAX_BYTES = 1 << 20  # of a row
_ENVIRONMENT = dict(os.environ)  # before any test has changed it


def _python(dev: bool) -> tuple[str, ...]:
    return (sys.executable, "-W", "error", *(("-X", "dev") if dev else ()))


@cache
def _nursery(dev: bool) -> socket.socket:
    """Where nodes are ordered; it is there until this process ends, and inherits nothing from its first test."""
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    atexit.register(here.close)
    with there, chdir(Path(__file__).parents[2]):
        there.set_inheritable(True)
        command = (*_python(dev), "-m", "tests.end_to_end.nursery", str(there.fileno()))
        os.posix_spawn(sys.executable, command, _ENVIRONMENT)
    return here


class Forked:
    """A process of the nursery, with what is wanted here of `asyncio.subprocess.Process`."""

    def __init__(self, pid: int, *streams: asyncio.StreamReader) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self.stdout, self.stderr, told = streams
        self._ended = asyncio.create_task(self._wait(told))

    @classmethod
    async def born(cls, *arguments: str, dev: bool = False) -> Self:
        """Of these arguments of `p2pfl`, or of `-m MODULE` with its arguments."""
        pipes = [os.pipe() for _ in range(3)]
        theirs = [writing for _, writing in pipes]
        socket.send_fds(_nursery(dev), [json.dumps(arguments).encode()], theirs)
        for each in theirs:
            os.close(each)
        streams = [await _reader(reading) for reading, _ in pipes]
        return cls(int(await streams[2].readline()), *streams)

    async def wait(self) -> int:
        return await asyncio.shield(self._ended)

    def send_signal(self, number: signal.Signals) -> None:
        if self.returncode is None:
            os.kill(self.pid, number)

    async def _wait(self, told: asyncio.StreamReader) -> int:
        self.returncode = int(await told.read())
        return self.returncode


async def _reader(pipe: int) -> asyncio.StreamReader:
    reader = asyncio.StreamReader(limit=_MAX_BYTES)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(pipe, "rb", buffering=0))
    return reader


class Running:
    """A process under way. `rows` is what it has told so far."""

    def __init__(self, process: Process | Forked) -> None:
        self.rows: list[Row] = []
        self._errors: list[str] = []
        self._process = process
        self._more = asyncio.Condition()
        self._reading = [asyncio.create_task(self._read_rows()), asyncio.create_task(self._read_errors())]

    async def row(self, kind: str, contains: str = "", *, since: int = 0, **fields: object) -> Row:
        """The first row of that kind whose text has these words, and that has these fields, once it is there.

        `since`: so many rows are passed over; those that there were at some moment.
        """
        async with self._more:
            at = since
            while True:
                for row in self.rows[at:]:
                    if row["kind"] == kind and contains in row.get("text", "") and row.items() >= fields.items():
                        return row
                at = len(self.rows)
                if self._reading[0].done():
                    wanted = f"{kind} {contains!r} {fields or ''}"
                    raise AssertionError(f"no {wanted} among {self.rows[since:][-30:]}; stderr: {self.stderr[-5000:]}")
                await self._more.wait()

    async def address(self) -> str:
        """Where it listens."""
        address: str = (await self.row("node"))["addresses"][0]
        return address

    @property
    def stderr(self) -> str:
        """What it has written there so far."""
        return "".join(self._errors)

    @property
    def complaints(self) -> str:
        """The same, but for what took long: in dev mode asyncio tells of it, and this host may be busy."""
        return "".join(line for line in self.stderr.splitlines(keepends=True) if " asyncio: Executing <" not in line)

    @property
    def alive(self) -> bool:
        """Whether it runs, and is not on its way out."""
        return self._process.returncode is None and not self._reading[0].done()

    @property
    def pid(self) -> int:
        """Of this child of ours, which is not waited for by anybody else: the number is its own while it is `alive`."""
        return self._process.pid

    def send_signal(self, number: signal.Signals) -> None:
        with suppress(ProcessLookupError):  # it has just ended
            self._process.send_signal(number)

    def interrupt(self) -> None:
        self.send_signal(signal.SIGINT)

    async def end(self) -> int:
        """Wait for it; the exit code. What it told is complete by then."""
        await asyncio.wait(self._reading)
        return await self._process.wait()

    async def stop(self) -> None:
        """Have it killed if it still runs."""
        self.send_signal(signal.SIGKILL)
        await self.end()

    async def _read_rows(self) -> None:
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            if not line.endswith(b"\n"):
                return  # it was killed in the midst of it
            async with self._more:
                self.rows.append(json.loads(line))  # each line is an object, whatever happens
                self._more.notify_all()

    async def _read_errors(self) -> None:
        assert self._process.stderr is not None
        while chunk := await self._process.stderr.read(1 << 16):
            self._errors.append(chunk.decode(errors="replace"))
        await asyncio.wait(self._reading[:1])
        async with self._more:
            self._more.notify_all()


RESERVED_PORTS = ExitStack()
"""Closed after the tests of each file."""
atexit.register(RESERVED_PORTS.close)


def free_port() -> int:
    """A port of 127.0.0.1 that nobody listens on. It stays bound, so Linux gives it to no other socket.

    A server can still listen there, also after a restart, because both sockets have SO_REUSEADDR.
    """
    reservation = RESERVED_PORTS.enter_context(socket.socket())
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    return reservation.getsockname()[1]


def places(home: Path, *, unmasked: bool = True) -> list[str]:
    """Options that keep a node's files under `home`, which is made if it is not there.

    `unmasked`: whether the node also gives up the default masks, since most tests are not about privacy.
    """
    home.mkdir(exist_ok=True)
    files = ["--identity", str(home / "identity.key"), "--runs", str(home / "runs"), "--run", "run"]
    return [*files, "--unmasked"] if unmasked else files


Start = Callable[..., Awaitable[Running]]


async def launch(*options: str, dev: bool = False) -> Running:
    """A process that does what `python -m p2pfl.node` does, without the seconds of imports. Who starts it sees to its
    end. `dev`: in development mode, in which it tells what it has left open, and takes twice as long.
    """
    return Running(await Forked.born("node", *options, "--json", dev=dev))


async def execute(*options: str, module: str = "p2pfl.node", dev: bool = False) -> Running:
    """The same, by the command itself."""
    command = (*_python(dev), "-m", module, *options, "--json")
    return Running(await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=PIPE, limit=_MAX_BYTES))


@asynccontextmanager
async def node(home: Path, *options: str, start: Start = launch, unmasked: bool = True) -> AsyncIterator[Running]:
    """A node with an identity and run folders under `home`. `unmasked`: see `places`."""
    running = await start(*options, *places(home, unmasked=unmasked))
    try:
        yield running
    finally:
        await running.stop()


dev_node = partial(node, start=partial(launch, dev=True))
"""For tests that read a node's `complaints`."""


@contextmanager
def limited(running: Running, what: int, most: int) -> Iterator[None]:
    """It may have no more of something, of `resource.RLIMIT_*`. What it has already stays so."""
    before = resource.prlimit(running.pid, what)
    resource.prlimit(running.pid, what, (most, before[1]))
    try:
        yield
    finally:
        resource.prlimit(running.pid, what, before)
