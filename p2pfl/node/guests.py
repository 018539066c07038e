"""A node for one named run, which uses the identity and the ports of another node; see `run_links`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

from p2pfl.errors import ConfigError
from p2pfl.link.base import Shareable
from p2pfl.node.events import Event, Observer
from p2pfl.node.node import Node
from p2pfl.node.ports import Ports
from p2pfl.node.run_links import ARCHIVE

__all__ = ["archive_guest_of", "guest_of", "new_guest"]


def new_guest(host: Node) -> Node:
    """A node with roles, peers and links of its own. Its events are the host's too. Raises ConfigError."""
    if not isinstance(host.transport, Shareable):
        raise ConfigError(
            f"run and topology need a transport that groups can share, and {host.transport!r} is none; leave them out"
        )
    guest = Node(transport=host.transport.for_guest(), name=host.members.own.name, settings=host.settings)
    guest.ports = Ports(host.ports.advertised, host.ports.listeners)
    guest.observers.of_host = host.observers
    return guest


@asynccontextmanager
async def guest_of(host: Node, tag: str) -> AsyncIterator[Node]:
    """Run the guest of a named run. Raises ConfigError."""
    guest = new_guest(host)
    async with _running(guest, host, tag):
        yield guest


@asynccontextmanager
async def archive_guest_of(host: Node) -> AsyncIterator[Node]:
    """Run the archive guest. It announces no address and relays nothing, and its links are no news for the user."""
    assert isinstance(host.transport, Shareable), "the caller has checked that"
    settings = replace(host.settings, relay=False, hole_punching=False)
    guest = Node(transport=host.transport.for_guest(), name=host.members.own.name, settings=settings)
    guest.members.address_of = host.members.address_of
    guest.observers.logger = _Silent()
    async with _running(guest, host, ARCHIVE):
        yield guest


class _Silent(Observer):
    def push(self, event: Event) -> None:
        pass


@asynccontextmanager
async def _running(guest: Node, host: Node, tag: str) -> AsyncIterator[None]:
    guest.runs.confine(tag)
    if host.pauses:
        guest.announce_pauses()
    async with guest:
        with host.runs.entered(tag, guest):
            yield
