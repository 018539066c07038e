"""Listening sockets that leave some file descriptors to the rest of the process.

A node must always be able to write its journal and to dial its peers, whatever the number of incoming connections. So
it pauses accepting when few descriptors are left. asyncio and libuv would retry without a pause.
"""

import asyncio
import errno
import logging
import math
import os
import socket
import ssl
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress

from p2pfl.link.base import LinkLimits
from p2pfl.link.tcp.admission import Doorkeeper, Turned
from p2pfl.link.tcp.sockets import NodeSocket

__all__ = ["Door"]

log = logging.getLogger("p2pfl.link")
PAUSE_SECONDS = 1.0
RESERVED = 64  # file descriptors that connections do not get; at most a quarter of all
_BACKLOG = 128
_FAREWELL_SECONDS = 1.0  # time for a rejected host to read the answer
_MAX_FAREWELLS = 64  # rejected connections at the same time
_EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class Door:
    """Creates a new protocol for every connection: `await Door.open(factory, host, port)`."""

    def __init__(
        self,
        sockets: list[socket.socket],
        factory: Callable[[], asyncio.BaseProtocol],
        tls: ssl.SSLContext | None,
        keeper: Doorkeeper | None = None,
    ) -> None:
        self.sockets = sockets
        self._factory = factory
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._keeper = keeper or Doorkeeper(LinkLimits(), self._loop.time)
        self._shaking: set[asyncio.Task[None]] = set()  # running TLS handshakes
        self._leaving: set[asyncio.Task[None]] = set()  # connections that are being rejected
        self._accepted: set[socket.socket] = set()  # connections whose task has not started
        self._accepting = [self._loop.create_task(self._accept(each)) for each in sockets]

    @classmethod
    async def open(
        cls,
        factory: Callable[[], asyncio.BaseProtocol],
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        keeper: Doorkeeper | None = None,
    ) -> Door:
        """Listen on all addresses of a host. Raises OSError if one is not available.

        `keeper` counts the connections and can reject them. By default, each door has its own.
        """
        found = await asyncio.get_running_loop().getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        sockets: list[socket.socket] = []
        each: socket.socket
        try:
            for family, kind, protocol, _, address in dict.fromkeys(found):
                each = NodeSocket(family, kind, protocol)
                sockets.append(each)
                each.setblocking(False)
                if sys.platform != "win32":  # there, a restart does not need it, and two nodes could share the port
                    each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    each.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                each.bind(address)
                each.listen(_BACKLOG)
        except OSError:
            for each in sockets:
                each.close()
            raise
        return cls(sockets, factory, tls, keeper)

    def close(self) -> None:
        """Accept no new connections. Existing ones stay open."""
        for task in (*self._accepting, *self._shaking, *self._leaving):
            task.cancel()
        for each in self.sockets:
            with suppress(OSError):  # only Linux allows it
                each.shutdown(socket.SHUT_RDWR)  # frees the port even if a child was forked a moment ago
        for each in (*self.sockets, *self._accepted):
            self._close(each)

    def _close(self, each: socket.socket) -> None:
        """Close a socket that the loop may watch.

        The system reuses its descriptor for the next connection of the process. If the loop still watched that number,
        it would drop the events of the new connection.
        """
        if each.fileno() >= 0:
            with suppress(NotImplementedError):  # Windows: its loop watches no descriptors
                self._loop.remove_reader(each)
            each.close()

    async def _accept(self, listening: socket.socket) -> None:
        told = False
        while True:
            try:
                connection, host = await self._next(listening)
            except OSError as error:
                if error.errno not in _EXHAUSTED:
                    continue  # the client has disconnected again
                if not told:
                    log.warning(
                        "this node cannot accept links now (%s); raise the limit of open files (ulimit -n)",
                        error.strerror,
                    )
                told = True
                await asyncio.sleep(PAUSE_SECONDS)
                continue
            told = False
            try:
                self._keeper.enter(connection, host)
            except Turned as turned:
                if self._tls is not None or len(self._leaving) >= _MAX_FAREWELLS:
                    connection.close()
                else:
                    self._accepted.add(connection)
                    self._spawn(self._turn_away(connection, turned), self._leaving)
            else:
                self._accepted.add(connection)
                self._spawn(self._hand_over(connection), self._shaking)

    async def _next(self, listening: socket.socket) -> tuple[socket.socket, str]:
        """Accept the next connection; gives its host as well. Raises OSError, also if only reserved descriptors are
        left.

        The system always uses the lowest free descriptor, so connections never get the highest ones.
        """
        connection, address = await self._take(listening)
        if connection.fileno() >= _descriptors():
            connection.close()
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        connection.setblocking(False)
        return connection, address[0]

    async def _take(self, listening: socket.socket) -> tuple[socket.socket, tuple[str, int]]:
        """Like the loop's `sock_accept`, which drops a connection unclosed if it is cancelled at the wrong moment."""
        if sys.platform == "win32":  # its loop watches no descriptors
            return await self._loop.sock_accept(listening)
        readable = asyncio.Event()
        while True:
            with suppress(BlockingIOError):
                return listening.accept()
            readable.clear()
            self._loop.add_reader(listening.fileno(), readable.set)
            try:
                await readable.wait()
            finally:
                if listening.fileno() >= 0:  # otherwise `close` has done it
                    self._loop.remove_reader(listening.fileno())

    def _spawn(self, work: Coroutine[None, None, None], tasks: set[asyncio.Task[None]]) -> None:
        task = self._loop.create_task(work)
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    async def _turn_away(self, connection: socket.socket, turned: Turned) -> None:
        """Send an HTTP error. The client could not read it if the connection were closed before its request arrived."""
        self._accepted.discard(connection)
        status = turned.status
        answer = f"HTTP/1.1 {status} {status.phrase}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
        with connection, suppress(OSError):  # TimeoutError is a subclass
            async with asyncio.timeout(_FAREWELL_SECONDS):
                await self._loop.sock_sendall(connection, answer.encode())
                connection.shutdown(socket.SHUT_WR)
                while await self._loop.sock_recv(connection, 4096):
                    pass

    async def _hand_over(self, connection: socket.socket) -> None:
        self._accepted.discard(connection)
        watched = False  # whether a transport owns the socket and will close it

        def protocol() -> asyncio.BaseProtocol:
            nonlocal watched
            made = self._factory()
            watched = True
            return made

        handed = False
        seconds = None if self._tls is None else self._keeper.limits.upgrade_seconds
        try:
            with suppress(OSError):  # the client disconnected or does not speak TLS; ssl.SSLError is a subclass
                await self._loop.connect_accepted_socket(
                    protocol,
                    connection,
                    ssl=self._tls,
                    ssl_handshake_timeout=seconds,
                    ssl_shutdown_timeout=seconds,
                )
                handed = True
        finally:
            if not watched:
                connection.close()
            elif not handed:
                with suppress(OSError):  # it is closed already
                    connection.shutdown(socket.SHUT_RDWR)  # the transport notices the end and closes the socket


def _descriptors() -> float:
    """File descriptors below this number may be used for connections."""
    try:
        import resource  # noqa: PLC0415 - only POSIX has it
    except ImportError:
        return math.inf
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return math.inf if limit == resource.RLIM_INFINITY else limit - min(RESERVED, limit // 4)
