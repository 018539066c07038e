"""The ports at which a node listens."""

import logging
from collections.abc import Callable, Iterable
from dataclasses import replace

from p2pfl.errors import ConfigError, ListenFailed
from p2pfl.link.address import Address
from p2pfl.link.base import ChecksAddresses, DialsHearsay, Link, Listener, Transport
from p2pfl.link.tcp.peer_addresses import check_advertised

__all__ = ["Ports", "address_tuple", "check_addresses"]

log = logging.getLogger("p2pfl.link")


class Ports:
    """The listeners of a node, and the addresses at which others are told to dial it."""

    __slots__ = ("_shared", "advertised", "listeners")

    def __init__(self, advertised: tuple[str, ...], shared: Iterable[Listener] = ()) -> None:
        """`shared`: the listeners of another node, which passes links on to this one."""
        self.advertised = advertised
        """The addresses that replace those of the listeners, as behind a proxy."""
        self.listeners: list[Listener] = []
        """Those that this node has opened, and closes."""
        self._shared = tuple(shared)

    async def open(self, transport: Transport, addresses: Iterable[str], accept: Callable[[Link], None]) -> None:
        """See `Node.listen`."""
        for address in addresses:
            self.listeners.append(await transport.listen(address, accept))
        if not self.listeners:
            return
        for bound in self.wildcards:
            twin = replace(bound, host="0.0.0.0" if bound.host == "::" else "::")
            if twin in self.wildcards:
                continue
            try:
                self.listeners.append(await transport.listen(str(twin), accept))
            except ListenFailed as error:
                log.info("this node listens on one version of IP only: %s", error)

    @property
    def addresses(self) -> tuple[str, ...]:
        """Those of all listeners."""
        listeners = (*self._shared, *self.listeners)
        return tuple(dict.fromkeys(address for listener in listeners for address in listener.addresses))

    @property
    def unproven(self) -> list[Address]:
        """The ports whose addresses only peers can tell: those on all interfaces, unless others are advertised."""
        return [] if self.advertised else self.wildcards

    @property
    def wildcards(self) -> list[Address]:
        """The ports that are open on all interfaces."""
        listeners = (*self._shared, *self.listeners)
        return [bound for listener in listeners for bound in getattr(listener, "wildcards", ())]


def check_addresses(transport: Transport, advertised: tuple[str, ...], used: tuple[str, ...]) -> None:
    """Raise ConfigError for an address that peers would not dial, or that the transport cannot use."""
    if advertised and isinstance(transport, DialsHearsay):
        for address in advertised:
            check_advertised(address)
    if used and isinstance(transport, ChecksAddresses):
        for address in used:
            transport.check_address(address)


def address_tuple(argument: str, given: object) -> tuple[str, ...]:
    """Convert one address or several to a tuple. Raises ConfigError for anything else, such as a port or a node."""
    if given == ():
        return ()
    listed = (given,) if isinstance(given, str) else tuple(given) if isinstance(given, Iterable) else (None,)
    addresses = tuple(address for address in listed if isinstance(address, str))
    if len(addresses) < len(listed):
        raise ConfigError(
            f'{argument} is {given!r:.100}; write an address, as in {argument}="127.0.0.1:7700", or a list'
        )
    return addresses
