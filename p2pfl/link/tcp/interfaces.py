"""Finds the network addresses of this host. It asks only the system, and sends nothing."""

import errno
import logging
import socket
from pathlib import Path

from p2pfl.link.address import ip_of

__all__ = ["is_own_address", "own_host"]

log = logging.getLogger("p2pfl.link")
_ROUTES = Path("/proc/net/route")  # Linux only
_NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EINVAL, errno.ENETUNREACH, errno.EHOSTUNREACH)
_ANY_PORT = 9


def own_host(version: int = 0) -> str:
    """The address of this host in its network; empty if none is found. Without an IP `version`, IPv4 comes first.

    On Linux, the interface of the default route comes first, before those of containers and virtual machines.
    """
    import psutil  # noqa: PLC0415 - few nodes need it

    try:
        interfaces = psutil.net_if_addrs()
    except OSError as error:  # a sandbox forbids it, such as a systemd unit without AF_NETLINK
        log.info("the addresses of this host cannot be listed: %s", error)
        return ""
    listed = (each for name in (*_default_interfaces(), *interfaces) for each in interfaces.get(name, ()))
    hosts = (ip_of(each.address) for each in listed if each.family in (socket.AF_INET, socket.AF_INET6))
    usable = [host for host in hosts if host and not (host.is_loopback or host.is_link_local)]
    usable.sort(key=lambda host: host.version)
    return next((str(host) for host in usable if version in (0, host.version)), "")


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
