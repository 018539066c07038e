"""A node for one named run, which uses the identity and the ports of another node; see `run_links`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from p2pfl.errors import ConfigError
from p2pfl.link.base import Shareable
from p2pfl.node.node import Node
from p2pfl.node.ports import Ports

__all__ = ["guest_of"]


@asynccontextmanager
async def guest_of(host: Node, tag: str) -> AsyncIterator[Node]:
    """Run a guest with roles, peers and links of its own. Its events are the host's too. Raises ConfigError."""
    if not isinstance(host.transport, Shareable):
        raise ConfigError(f"run needs a transport that groups can share, and {host.transport!r} is none; leave it out")
    guest = Node(transport=host.transport.for_guest(), name=host.members.own.name, settings=host.settings)
    guest.ports = Ports(host.ports.advertised, host.ports.listeners)
    guest.runs.confine(tag)
    guest.observers.of_host = host.observers
    if host.pauses:
        guest.announce_pauses()
    async with guest:
        with host.runs.entered(tag, guest):
            yield guest
