"""The addresses at the two ends of a link's TCP connection, which tell a node where others can reach it."""

import asyncio
import ipaddress
from dataclasses import dataclass, replace

from p2pfl.errors import PeerUnreachable
from p2pfl.link.address import Address, is_loopback
from p2pfl.link.tcp.peer_addresses import heard_address, why_not_own

__all__ = ["Endpoints", "endpoints_of", "foreign_ip", "network_ip"]


@dataclass(frozen=True, slots=True)
class Endpoints:
    """The two ends of a connection, as this host sees them."""

    local: Address
    remote: Address
    dialled: str = ""  # the Host header of an incoming link; it differs from `local` behind a forwarded port

    @classmethod
    def of(cls, transport: asyncio.BaseTransport, dialled: str = "") -> Endpoints | None:
        """The ends of a TCP connection. None for a Unix socket."""
        local, remote = transport.get_extra_info("sockname"), transport.get_extra_info("peername")
        if not (isinstance(local, tuple) and isinstance(remote, tuple)):
            return None
        tls = transport.get_extra_info("ssl_object") is not None
        return cls(Address(local[0], local[1], tls), Address(remote[0], remote[1], tls), dialled)

    def leading_to(self, bound: Address) -> list[str]:
        """The addresses that this connection shows for a port that is open on all interfaces, the best first."""
        if (":" in bound.host) != (":" in self.local.host):
            return []
        labels = [self.dialled] if self.local.port == bound.port else []
        labels.append(replace(self.local, port=bound.port).label)
        found = filter(None, map(network_ip, labels))
        return list(dict.fromkeys(str(replace(bound, host=each.host, port=each.port)) for each in found))


def endpoints_of(link: object) -> Endpoints | None:
    """The ends of a link. None if it has no TCP connection of its own, or is known to pass a proxy."""
    return getattr(link, "endpoints", None)


def foreign_ip(label: str) -> Address | None:
    """Parse "IP:port". None for a host name, and for all that is not dialled on the word of a peer elsewhere.

    >>> foreign_ip("192.0.2.1:7700").port, foreign_ip("127.0.0.1:7700"), foreign_ip("hub:7700")
    (7700, None, None)
    """
    found = network_ip(label)
    return None if found is None or why_not_own(found) else found


def network_ip(label: str) -> Address | None:
    """Parse "IP:port" of this or another host. None for a host name, and for all that other hosts do not dial."""
    try:
        told = heard_address(label, tls=False, near=True)
        host = str(ipaddress.ip_address(told.host))
    except PeerUnreachable, ValueError:
        return None
    return Address(host, told.port) if told.port and "%" not in host and not is_loopback(host) else None
