"""Tests TCP connections to every IP address of a host name, the first step of examining a link."""

import asyncio
import ipaddress
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from p2pfl.link.address import Address

__all__ = ["Knock", "TcpResult", "knock"]

_SECONDS = 3.0  # without an answer for so long, an address counts as silent
_MOST = 8  # addresses of one name that are tested


class TcpResult(StrEnum):
    """The result of a TCP connection attempt, the most informative first. A failure has the name of its Problem."""

    OPEN = "open"
    REFUSED = "refused"
    SILENT = "silent"
    NO_ROUTE = "no route"


@dataclass(frozen=True, slots=True)
class Knock:
    """One IP address, and the result of connecting to it."""

    host: str
    answer: TcpResult

    @property
    def family(self) -> str:
        """The address family: "IPv4" or "IPv6"."""
        return f"IPv{ipaddress.ip_address(self.host).version}"

    @property
    def loopback(self) -> bool:
        """Whether the address belongs to the loopback interface."""
        return ipaddress.ip_address(self.host).is_loopback


async def knock(target: Address) -> Sequence[Knock]:
    """Connect to all addresses of a host at the same time, and close the connections.

    Returns an empty list if the name does not resolve. Takes at most 3 s after resolving the name.
    """
    loop = asyncio.get_running_loop()
    try:
        found = await loop.getaddrinfo(target.host, target.port, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:  # UnicodeError: a label of the name is empty or too long
        return ()
    hosts = list(dict.fromkeys(str(place[0]) for *_, place in found))[:_MOST]
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(_answer(host, target.port)) for host in hosts]
    return [Knock(host, task.result()) for host, task in zip(hosts, tasks, strict=True)]


async def _answer(host: str, port: int) -> TcpResult:
    try:
        async with asyncio.timeout(_SECONDS):
            _, writer = await asyncio.open_connection(host, port)
    except TimeoutError:
        return TcpResult.SILENT
    except ConnectionRefusedError, ConnectionResetError:
        return TcpResult.REFUSED
    except OSError:
        return TcpResult.NO_ROUTE
    writer.transport.abort()
    return TcpResult.OPEN
