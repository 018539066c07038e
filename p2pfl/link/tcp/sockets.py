"""Makes the sockets of a node, which forked children do not inherit."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

from p2pfl.system.forks import forks_delayed, keep_from_children

__all__ = ["NodeSocket", "connect_to", "socket_for", "start_unix_server"]


class NodeSocket(socket.socket):
    """A socket that only this process holds. The same goes for the connections that it accepts."""

    def __init__(self, family: int = socket.AF_INET, kind: int = socket.SOCK_STREAM, protocol: int = 0) -> None:
        with forks_delayed():
            super().__init__(family, kind, protocol)
            keep_from_children(self)

    def accept(self) -> tuple[socket.socket, Any]:
        """Accept a connection. The socket must not block, since forks wait for this."""
        with forks_delayed():
            connection, address = super().accept()
            keep_from_children(connection)
        return connection, address

    def close(self) -> None:
        with forks_delayed():  # Python forgets the descriptor before the system has closed it
            super().close()


def socket_for(found: tuple[Any, ...]) -> NodeSocket:
    """A new socket for an address from `getaddrinfo`."""
    family, kind, protocol, *_ = found
    return NodeSocket(family, kind, protocol)


async def connect_to(host: str, port: int) -> socket.socket:
    """Connect to the first address of a host that answers. Raises the OSError of the last one."""
    *others, last = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for found in others:
        with suppress(OSError):
            return await _connect(found)
    return await _connect(last)


async def _connect(found: tuple[Any, ...]) -> NodeSocket:
    with ExitStack() as on_failure:
        connection = on_failure.enter_context(socket_for(found))
        connection.setblocking(False)
        await asyncio.get_running_loop().sock_connect(connection, found[4])
        on_failure.pop_all()
    return connection


async def start_unix_server(
    accept: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Any], address: str, *, limit: int
) -> asyncio.Server:
    """Like `asyncio.start_unix_server`, but forked children get neither its socket nor its connections."""

    def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Any:
        keep_from_children(writer.get_extra_info("socket"))
        return accept(reader, writer)

    server = await asyncio.start_unix_server(connected, address, limit=limit)
    for each in server.sockets:
        keep_from_children(each)
    return server
