"""Checks the addresses that peers pass on, so that no peer can choose what a node connects to in its own network.

A peer can choose only the host and the port. Addresses from the user are not checked here.

Services of this host often trust what comes from the host itself. So only a peer on this host may name a
loopback address. Any peer may name a network address of this host, but only with a port at which a node listens.
"""

import asyncio
import re
import socket
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from p2pfl.errors import ConfigError, PeerUnreachable
from p2pfl.link.address import PATH, Address, ip_of, is_loopback, parse_address
from p2pfl.link.tcp.interfaces import is_own_address
from p2pfl.link.tcp.port_signs import node_listens_at
from p2pfl.link.tcp.sockets import socket_for

__all__ = ["check_advertised", "guarded_socket", "heard_address", "is_heard_path", "resolve_heard", "why_not_own"]

_PREFIX = re.compile(r"(/[A-Za-z0-9_-]{1,64}){0,8}")


def is_heard_path(path: str) -> bool:
    """Whether nodes dial this path when a peer passes it on: the standard path, alone or at the end of a longer one.

    A node in a web application can be mounted at such a path, and no other page has one.
    """
    return path.endswith(PATH) and _PREFIX.fullmatch(path.removesuffix(PATH)) is not None


def check_advertised(text: str, *, name: str = "advertise") -> None:
    """Raise ConfigError if a node cannot advertise this address. `name`: the option in the message."""
    told = parse_address(text)
    if not is_heard_path(told.path):
        mend = f"serve this node at {told.path.rstrip('/')}{PATH}"
        raise ConfigError(f"{name} is {text}; other nodes dial only paths that end in {PATH}; {mend}")
    if not told.port:
        raise ConfigError(f"{name} is {text}; add the port at which others reach this node")


def heard_address(text: str, *, tls: bool, near: bool) -> Address:
    """The address to dial for one that a peer passed on. Raises PeerUnreachable if it is not allowed.

    `tls`: always use TLS; `near`: the node with this address runs on this host.

    >>> str(heard_address("ws://hub.example:80/admin?", tls=True, near=False))
    'wss://hub.example:80/p2pfl/v1'
    """
    try:
        told = parse_address(text, tls=tls)
    except ConfigError as error:
        raise PeerUnreachable(f"a peer passed on a malformed address: {error}") from error
    if why := _why_not(told, near):
        raise PeerUnreachable(f"{told.label} is not dialled: {why}")
    return replace(told, tls=tls or told.tls, path=told.path if is_heard_path(told.path) else PATH)


def guarded_socket(*, near: bool) -> Callable[[tuple[Any, ...]], socket.socket]:
    """A socket factory for addresses from `getaddrinfo`. The factory raises OSError for those that are not allowed."""

    def make(found: tuple[Any, ...]) -> socket.socket:
        where = found[4]
        _check_resolved(Address(str(where[0]), where[1]), near)
        return socket_for(found)

    return make


async def resolve_heard(told: Address, *, near: bool) -> Address:
    """Replace the name in a peer's address by its first IP address. Raises OSError if that is not allowed."""
    found = await asyncio.get_running_loop().getaddrinfo(told.host, told.port, type=socket.SOCK_STREAM)
    resolved = replace(told, host=str(found[0][4][0]))
    _check_resolved(resolved, near)
    return resolved


def why_not_own(target: Address) -> str:
    """The reason not to dial an IP address for a peer elsewhere: it may lead to another service of this host."""
    try:
        if not is_own_address(target.host) or node_listens_at(target.host, target.port):
            return ""
    except OSError as error:
        return f"the system does not tell whether it is an address of this host ({error.strerror})"
    return "it is an address of this host, and no node is known at that port; if one is there, add it to --peers"


def _check_resolved(target: Address, near: bool) -> None:
    if why := _why_not(target, near, resolved=True):
        raise OSError(f"its name resolves to {target.host}; {why}")


def _why_not(target: Address, near: bool, *, resolved: bool = False) -> str:
    """The reason why an address from a peer is not dialled. Empty if it may be."""
    if is_loopback(target.host) or target.host.endswith(".localhost"):
        mend = "let it listen on an address of its network, or --advertise one"
        return "" if near else f"only the peer's own host can reach this address; {mend}"
    if (address := ip_of(target.host)) is None:
        return "it is not an IP address" if resolved else ""
    if address.is_link_local or address.is_unspecified or address.is_multicast or address.is_reserved:
        return "link-local, unspecified, multicast and reserved addresses of peers are not allowed"
    return "" if near else why_not_own(target)
