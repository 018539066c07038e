"""The node that a group makes for itself, from `peers`, `listen`, `network_key` and the other arguments for links."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.crypto.identity import Identity
from p2pfl.errors import ConfigError, require
from p2pfl.host.addresses import HostAddresses
from p2pfl.link.address import is_loopback, parse_address
from p2pfl.node.credentials.invitation import Invitation
from p2pfl.node.credentials.security import LinkSecurity, TransportType

if TYPE_CHECKING:
    from p2pfl.host.host import Host

__all__ = ["GroupNetwork"]

_BARE_PORT = re.compile(r":?(\d+)")


@dataclass(frozen=True, slots=True)
class GroupNetwork:
    """The addresses and the keys with which a member finds the others."""

    addresses: HostAddresses
    security: LinkSecurity
    is_listed: bool = True
    """Whether its user has listed the hosts. An invitation or a relay leads only to some."""
    transport_type: TransportType = None
    """See `JobService`."""

    @classmethod
    def of(
        cls,
        peers: tuple[str, ...],
        listen: tuple[str, ...],
        network_key: str | Path | None,
        relays: tuple[str, ...],
        advertise: tuple[str, ...] = (),
        **securing: Any,
    ) -> GroupNetwork:
        """Read the keys, and check the arguments. `securing`: see `LinkSecurity.of`. Raises UserError."""
        security = LinkSecurity.of(network_key=network_key, **securing)
        is_listed = bool(peers)
        if (invitation := security.invitation) is not None:
            relays = tuple(dict.fromkeys((*relays, *invitation.relays)))
            peers = peers or invitation.addresses
        require(bool(peers or relays), "peers is empty; list all hosts, or pass an invitation as network_key")
        addresses = HostAddresses(listen, advertise, peers, relays)
        addresses.check()
        is_local = addresses.are_others_local
        addresses = replace(addresses, listen=tuple(_bound(address, is_local=is_local) for address in listen))
        stays_here = is_local and all(is_loopback(parse_address(address).host) for address in addresses.listen)
        if (relays and security.key is None) or (security.trust.only_here and not stays_here):
            raise ConfigError(
                "network_key is missing, so only nodes on this host are trusted; make one with `p2pfl key "
                "network.key`, and copy it to each host"
            )
        return cls(addresses, security, is_listed)

    @property
    def hosts(self) -> tuple[str, ...]:
        return self.addresses.hosts

    @property
    def listen(self) -> tuple[str, ...]:
        return self.addresses.listen

    @property
    def relays(self) -> tuple[str, ...]:
        return self.addresses.relays

    @property
    def is_proxied(self) -> bool:
        """Whether a proxy on this host may forward requests: it does if others reach a member on a loopback port."""
        is_hidden = any(is_loopback(parse_address(address).host) for address in self.listen)
        if is_hidden and not self.addresses.are_others_local:
            return True
        return self.addresses.is_proxied(has_certificate=self.security.has_certificate)

    @asynccontextmanager
    async def running(self, identity: Identity, name: str, tag: str, *, is_named: bool) -> AsyncIterator[Host]:
        """Run a host for the run with this tag. Raises ListenFailed."""
        from p2pfl.host.host import open_host  # noqa: PLC0415 - loads aiohttp

        host = open_host(identity, self.security, self.addresses, name=name, transport_type=self.transport_type)
        node = host.node
        if is_named:
            node.runs.confine(tag)
        node.announce_pauses()  # a script may train on the event loop, and the others must wait for it
        with node.runs.entered(tag):
            async with host.running(lambda: node.members.own.run):
                yield host

    def invitation_to(self, node_id: str, address: str | None) -> str:
        """The text of an invitation to a member. `address`: its own in the list, if any. Raises ConfigError."""
        key = self.security.key
        if key is None:
            raise ConfigError("an invitation holds the network key, and this group has none; pass network_key")
        places = (*self.relays, *self.addresses.advertise)
        if (place := next(iter(places), address)) is None:
            raise ConfigError("an invitation needs an address, and this site is not in peers; pass advertise")
        return Invitation(place, node_id, key, self.security.network, relays=self.relays).text


def _bound(address: str, *, is_local: bool) -> str:
    """A bare port is opened on all interfaces, unless the whole group is on this host."""
    port = _BARE_PORT.fullmatch(address.strip())
    return address if port is None or is_local else f"0.0.0.0:{port[1]}"
