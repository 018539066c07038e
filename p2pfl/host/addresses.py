"""The addresses that a host is given: its own, and those at which it finds others."""

from dataclasses import dataclass

from p2pfl.link.address import is_loopback, parse_address
from p2pfl.link.tcp.peer_addresses import check_advertised

__all__ = ["HostAddresses"]


@dataclass(frozen=True, slots=True)
class HostAddresses:
    """The arguments of `Group` and the options of a node that have these names."""

    listen: tuple[str, ...] = ()
    advertise: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()
    relays: tuple[str, ...] = ()
    discover: bool = False
    hole_punching: bool = True

    def check(self, advertise: str = "advertise") -> None:
        """Raise ConfigError for an address or a proxy that would be dialled in vain for ever.

        `advertise`: the name of that option.
        """
        from p2pfl.link.web.proxy import proxy_for  # noqa: PLC0415 - loads aiohttp

        for address in (*self.listen, *self.advertise):
            parse_address(address)
        for address in (*self.peers, *self.relays):
            proxy_for(parse_address(address))
        for address in self.advertise:
            check_advertised(address, name=advertise)

    @property
    def hosts(self) -> tuple[str, ...]:
        """The peers that are no relays."""
        return tuple(address for address in self.peers if address not in self.relays)

    @property
    def finds_peers(self) -> bool:
        """Whether the host finds others without their addresses."""
        return self.discover or bool(self.relays)

    @property
    def are_others_local(self) -> bool:
        """Whether all that it dials is on this host."""
        return all(is_loopback(parse_address(address).host) for address in (*self.peers, *self.relays))

    def is_proxied(self, *, has_certificate: bool) -> bool:
        """Whether the host advertises an address that only a proxy can serve: one with TLS, or one for a local port."""
        if not self.advertise:
            return False
        if any(is_loopback(parse_address(address).host) for address in self.listen):
            return True
        return not has_certificate and any(parse_address(address).tls for address in self.advertise)
