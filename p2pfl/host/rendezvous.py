"""Keeps a host's links to dedicated relays, and finds the other members of its network there or on the LAN."""

from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING

from p2pfl.crypto.identity import NetworkKey
from p2pfl.errors import ConfigError, UserError, needs_package
from p2pfl.host.addresses import HostAddresses
from p2pfl.link.address import parse_address
from p2pfl.node.access.contacts import ContactFinder
from p2pfl.node.credentials.security import LinkSecurity
from p2pfl.node.node import Node

if TYPE_CHECKING:
    from p2pfl.host.discovery import Discovery

__all__ = ["Rendezvous"]


class Rendezvous:
    """Finds the peers of a node that has relays or --discover."""

    def __init__(self, node: Node, security: LinkSecurity, addresses: HostAddresses) -> None:
        """Raises ConfigError without a network key."""
        if security.key is None:
            raise ConfigError("relays need a network key; pass network_key")
        inviter = "" if security.invitation is None else security.invitation.hub
        self._node = node
        self._addresses = addresses
        self._key = security.key
        self._finder = ContactFinder(node, security.key, addresses.relays, inviter, security.tls)

    async def watch(self, run: Callable[[], str]) -> UserError:
        """Stay linked to the relays, and dial other nodes while none of this one's `run` is linked.

        Returns only if --discover cannot work.
        """
        if not self._addresses.discover:
            return await self._finder.watch(run)
        try:
            lan = _discovery(self._key)
        except UserError as error:
            return error
        async with aclosing(lan):
            return await self._finder.watch(run, partial(self._nearby, lan))

    async def _nearby(self, lan: Discovery) -> list[str]:
        """Announce this node on the LAN, and give the addresses of the others there."""
        if self._node.given_addresses:
            given = (*self._addresses.listen, *self._node.given_addresses)
            await lan.announce(next(port for each in given if (port := parse_address(each).port)))
        return list(lan.found.values())


def _discovery(key: NetworkKey) -> Discovery:
    with needs_package("--discover", "zeroconf>=0.154,<0.155"):
        from p2pfl.host.discovery import Discovery  # noqa: PLC0415 - needs the extra
    try:
        return Discovery(key)
    except (OSError, RuntimeError) as error:
        raise ConfigError(f"--discover cannot use multicast DNS here ({error}); name a node with --peers") from error
