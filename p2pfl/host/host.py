"""Opens a host: the node of a group, a course or a standing site, as a part of its machine.

It installs no signal handler, prints nothing and writes no file. Its callers do that, where they have to.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

from p2pfl.crypto.identity import Identity
from p2pfl.errors import LinkClosed, P2pflError
from p2pfl.host.addresses import HostAddresses
from p2pfl.host.duplicate_identity import HostNode, TwinGuard
from p2pfl.host.rendezvous import Rendezvous
from p2pfl.host.version_info import own_software
from p2pfl.link.web.pages import Pages
from p2pfl.link.web.websocket import WebSocketTransport
from p2pfl.node.credentials.security import LinkSecurity, TransportType
from p2pfl.node.diagnostics.probe import Probed
from p2pfl.node.settings import OF_HOSTS

__all__ = ["Host", "open_host"]


def open_host(
    identity: Identity,
    security: LinkSecurity,
    addresses: HostAddresses,
    *,
    name: str = "",
    caps: Mapping[str, object] | None = None,
    transport_type: TransportType = None,
) -> Host:
    """Make the node of a host. It listens and dials within `Host.running`. Raises UserError.

    `caps`: what its handshakes tell about it.
    """
    twins = TwinGuard()
    transport = security.transport(identity, {**twins.caps, **(caps or {})}, transport_type)
    node = HostNode(
        transport=transport,
        listen=addresses.listen,
        peers=addresses.hosts,
        name=name,
        advertise=addresses.advertise,
        settings=replace(OF_HOSTS, hole_punching=addresses.hole_punching),
    )
    node.dispatch.expecting = True  # its roles follow once it knows its place in a run
    return Host(node, transport, twins, security, addresses)


class Host:
    """A node that finds its peers, answers `p2pfl doctor`, and notices a copy of its identity."""

    def __init__(
        self,
        node: HostNode,
        transport: WebSocketTransport,
        twins: TwinGuard,
        security: LinkSecurity,
        addresses: HostAddresses,
    ) -> None:
        self.node = node
        self.probed = Probed(node, own_software())
        self._transport = transport
        self._twins = twins
        self._addresses = addresses
        self._rendezvous = Rendezvous(node, security, addresses) if addresses.finds_peers else None
        self._trouble: P2pflError | None = None
        self._has_trouble = asyncio.Event()
        node.add(twins, self.probed)

    def serve(self, pages: Pages) -> None:
        """Answer plain GET requests on the node's ports."""
        self._transport.pages = pages

    @asynccontextmanager
    async def running(self, run: Callable[[], str]) -> AsyncIterator[HostNode]:
        """Run the node during the block. `run`: gives the id of its run, once it has one. Raises ListenFailed."""
        twins = self._twins
        watchers: list[Callable[[], Awaitable[P2pflError]]] = [twins.proven]
        watchers.append(partial(twins.dialled, self.node, self._addresses.peers))
        if self._rendezvous is not None:
            watchers.append(partial(self._rendezvous.watch, run))
        async with self.node as node:
            tasks = [asyncio.create_task(self._watch(watcher)) for watcher in watchers]
            try:
                yield node
            finally:
                for task in tasks:
                    task.cancel()

    async def trouble(self) -> P2pflError:
        """Wait for a reason why this host cannot go on, such as another host with its identity."""
        while self._trouble is None:
            await self._has_trouble.wait()
        return self._trouble

    async def _watch(self, watcher: Callable[[], Awaitable[P2pflError]]) -> None:
        with suppress(LinkClosed):  # the node has stopped
            error = await watcher()
            self._trouble = self._trouble or error
            self._has_trouble.set()
