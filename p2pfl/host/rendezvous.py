"""Keeps a host's links to dedicated relays, and finds the other members of its network there or on the LAN."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING

from p2pfl.app.host.service.process_options import ProcessOptions
from p2pfl.crypto.identity import NetworkKey
from p2pfl.errors import ConfigError, UserError, needs_package
from p2pfl.link.address import parse_address
from p2pfl.node.access.contacts import ContactFinder
from p2pfl.node.access.invitation import network_secret
from p2pfl.node.node import Node

if TYPE_CHECKING:
    from p2pfl.host.discovery import Discovery

__all__ = ["Rendezvous"]


class Rendezvous:
    """Finds the peers of a node that has --relay, --discover, or an invitation with relays."""

    def __init__(self, node: Node, options: ProcessOptions) -> None:
        key, invitation = network_secret(options.network_key)
        assert key is not None, "ProcessOptions requires a key"
        self._node, self._options, self._key = node, options, key
        self._finder = ContactFinder(node, key, options.relays, invitation.hub if invitation else "", options.tls)

    async def watch(self, run: Callable[[], str]) -> UserError:
        """Stay linked to the relays, and dial other nodes while none of this one's `run` is linked.

        Returns only if --discover cannot work; see `interrupted_by`.
        """
        if not self._options.discover:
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
            given = (*self._options.listen, *self._node.given_addresses)
            await lan.announce(next(port for each in given if (port := parse_address(each).port)))
        return list(lan.found.values())


def _discovery(key: NetworkKey) -> Discovery:
    with needs_package("--discover", "zeroconf>=0.154,<0.155"):
        from p2pfl.host.discovery import Discovery  # noqa: PLC0415 - needs the extra
    try:
        return Discovery(key)
    except (OSError, RuntimeError) as error:
        raise ConfigError(f"--discover cannot use multicast DNS here ({error}); name a node with --peers") from error
