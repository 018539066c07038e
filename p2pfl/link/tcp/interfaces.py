"""Finds the network addresses of this host. It asks only the system, and sends nothing."""

from __future__ import annotations

import errno
import ipaddress
import socket
import sys
from contextlib import suppress
from pathlib import Path

from p2pfl.link.address import ip_of

__all__ = ["is_own_address", "own_host"]

_GET_ADDRESS = 0xC0206921 if sys.platform == "darwin" else 0x8915  # SIOCGIFADDR
_ROUTES = Path("/proc/net/route")  # Linux only
_NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EINVAL, errno.ENETUNREACH, errno.EHOSTUNREACH)
_ANY_PORT = 9


def own_host() -> str:
    """The IPv4 address of this host in its network; empty if it is in none.

    On Linux, the interface of the default route comes first, before those of containers and virtual machines.
    """
    try:
        import fcntl  # noqa: PLC0415 - only POSIX has it
    except ImportError:
        return ""
    names = [name for _, name in socket.if_nameindex()]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
        for name in dict.fromkeys((*_default_interfaces(), *names)):
            with suppress(OSError):  # the interface has no IPv4 address
                request = name.encode()[:15].ljust(256, b"\0")
                found = ipaddress.IPv4Address(fcntl.ioctl(asked, _GET_ADDRESS, request)[20:24])
                if not (found.is_loopback or found.is_link_local):
                    return str(found)
    return ""


def is_own_address(host: str) -> bool:
    """Whether an IP address belongs to any interface of this host now. Raises OSError if the system cannot tell."""
    address = ip_of(host)
    if address is None:
        return False
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as bound, socket.socket(family, socket.SOCK_DGRAM) as free:
            bound.bind((str(address), 0))
            # With ip_nonlocal_bind, every address can be bound. But IPv4 has no route from a foreign one, and IPv6
            # never chooses it as the source. For UDP, `connect` only looks up the route.
            asked = bound if address.version == 4 else free
            asked.connect((str(address), _ANY_PORT))
            return ip_of(asked.getsockname()[0]) == address
    except OSError as error:
        if error.errno in _NOT_HERE:
            return False
        raise


def _default_interfaces() -> list[str]:
    """The interfaces of the default routes, best first."""
    try:
        rows = [line.split() for line in _ROUTES.read_text("ascii").splitlines()[1:]]
    except OSError:
        return []
    routes = [(int(row[6]), row[0]) for row in rows if row[1] == "00000000"]  # metric and name
    return [name for _, name in sorted(routes)]
