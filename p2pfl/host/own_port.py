"""Finds the port and the address of a node in a list of peers that all hosts share."""

import asyncio
import socket
from collections.abc import Collection, Sequence
from contextlib import suppress

from p2pfl.errors import ListenFailed
from p2pfl.link.address import PATH, Address, is_loopback, parse_address
from p2pfl.link.base import OverSockets
from p2pfl.link.tcp.peer_addresses import is_heard_path
from p2pfl.node.node import Node

__all__ = ["announce_as_listed", "listen_as_listed"]

_LOOKUP_SECONDS = 5.0


async def listen_as_listed(
    node: Node, listed: Sequence[str], seats: int, *, has_certificate: bool = False
) -> ListenFailed | None:
    """Listen at the first free address of this host in the list, if there is one. Raises ConfigError.

    `seats`: the nodes that a run needs. A list with an address for each of them must mean this node too. If no such
    port can be opened then, the last error is returned. `has_certificate`: whether the node can listen with TLS.
    """
    is_complete = len(listed) >= seats
    addresses = [each for each in map(parse_address, listed) if each.path == PATH]  # other paths are a proxy's
    if not has_certificate:
        addresses = [each for each in addresses if not each.tls]
    async with asyncio.TaskGroup() as group:
        is_here = {each: group.create_task(_is_this_host(each.host)) for each in addresses}
    own = [each for each in addresses if is_here[each].result()]
    if not is_complete:  # the port may be that of a hub on this host, which has yet to start
        own = [each for each in own if not is_loopback(each.host)]
    elif not own and len({each.port for each in addresses}) == 1:  # a router has this host's address
        own = addresses[:1]
    failure = None
    for address in own:
        try:
            await node.listen(address.label if is_loopback(address.host) else Address("0.0.0.0", address.port).label)
        except ListenFailed as error:  # another node of this host may have the port
            failure = error
        else:
            return None
    return failure if is_complete else None


async def announce_as_listed(node: Node, listed: Collection[str]) -> None:
    """Advertise the listed address that leads to this node through a proxy or a web application, once it is known.

    Peers would otherwise pass on a loopback address, or none at all.
    """
    if node.ports.advertised or not isinstance(node.transport, OverSockets):
        return
    bound = [parse_address(address) for address in node.ports.addresses]
    if not all(is_loopback(each.host) for each in bound):
        return
    while not (own := [address for address in listed if address in node.dialler.own]):
        await node.change()
    found = parse_address(own[0])
    is_direct = is_loopback(found.host) and any(each.port == found.port for each in bound)
    if not is_direct and is_heard_path(found.path):
        node.advertise(own[0])


async def _is_this_host(host: str) -> bool:
    """Whether a name or an IP address belongs to an interface of this host. Only those can be bound."""
    found = []
    with suppress(OSError, UnicodeError):  # the dialler reports names that do not resolve
        async with asyncio.timeout(_LOOKUP_SECONDS):
            found = await asyncio.get_running_loop().getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    for family, kind, _, _, place in found:
        with suppress(OSError), socket.socket(family, kind) as probe:
            probe.bind(place)
            return True
    return False
