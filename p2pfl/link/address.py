"""Parses and formats the addresses of links over sockets."""

import ipaddress
from dataclasses import dataclass
from urllib.parse import urlsplit

from p2pfl.errors import ConfigError

__all__ = ["PATH", "Address", "ip_of", "is_loopback", "parse_address"]

PATH = "/p2pfl/v1"
LOOPBACK = "127.0.0.1"

_PORTS = {"ws": 80, "wss": 443}


@dataclass(frozen=True, slots=True)
class Address:
    """An address to dial or to listen on."""

    host: str
    port: int
    tls: bool = False
    path: str = PATH

    @property
    def label(self) -> str:
        """ "host:port"; an IPv6 host is in brackets."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def place(self) -> str:
        """The key under which trust policies pin a node: "host:port", and the path if the node shares the port with
        others.
        """
        return self.label if self.path == PATH else self.label + self.path

    def __str__(self) -> str:
        return f"{'wss' if self.tls else 'ws'}://{self.label}{self.path}"


def parse_address(text: str, *, tls: bool = False) -> Address:
    """Parse "host:port", "port", "ws://host[:port][/path]" or "wss://...". Raises ConfigError.

    The default host is 127.0.0.1. `tls` applies to the forms without a scheme. Port 0 is for listening.

    >>> str(parse_address("hospital-a.example:9000"))
    'ws://hospital-a.example:9000/p2pfl/v1'
    >>> str(parse_address("wss://[::1]/fl"))
    'wss://[::1]:443/fl'
    """
    scheme, separator, rest = text.strip().rpartition("://")
    if separator and scheme not in _PORTS:
        raise _wrong(text, f"the scheme {scheme!r} is unknown")
    if rest.isdecimal() and not separator:
        rest = f":{rest}"
    try:
        parts = urlsplit(f"//{rest}")
        host, port = parts.hostname or LOOPBACK, parts.port
    except ValueError as error:
        raise _wrong(text, str(error)) from error
    if parts.username is not None or parts.query or parts.fragment or any(map(str.isspace, text.strip())):
        raise _wrong(text, "it may have only a host, a port and a path")
    if port is None and not separator:
        raise _wrong(text, "the port is missing")
    path = parts.path if parts.path not in ("", "/") else PATH
    if port is None:
        port = _PORTS[scheme]
    return Address(host, port, tls if not separator else scheme == "wss", path)


def is_loopback(host: str) -> bool:
    """Whether a host name certainly means this host: localhost or a loopback address."""
    address = ip_of(host)
    return host == "localhost" if address is None else address.is_loopback


def ip_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """The IP address of a host, without its zone, and as IPv4 if it is IPv4-mapped. None for a name.

    >>> str(ip_of("::ffff:192.0.2.1")), str(ip_of("fe80::1%eth0")), ip_of("hub")
    ('192.0.2.1', 'fe80::1', None)
    """
    try:
        address = ipaddress.ip_address(host.partition("%")[0] if ":" in host else host)
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, ipaddress.IPv6Address) else address


def _wrong(text: str, reason: str) -> ConfigError:
    return ConfigError(f"address {text!r} cannot be used: {reason}; write host:port, or ws://host:port{PATH}")
