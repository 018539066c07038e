"""The node that a group makes for itself, from `peers`, `listen`, `network_key` and `relays`."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.errors import ConfigError, IdentityError, require
from p2pfl.link.address import is_loopback, parse_address
from p2pfl.link.trust import HubTrust, NetworkKeyTrust, Open, TrustPolicy
from p2pfl.node.access.invitation import Invitation, is_invitation, network_secret
from p2pfl.node.node import Node
from p2pfl.node.settings import NodeSettings

__all__ = ["GroupNetwork"]

_SETTINGS = NodeSettings(steady_seconds=5.0, quick_redials=120)  # a whole step may wait for one link
_BARE_PORT = re.compile(r":?(\d+)")
_BARE_KEY = re.compile(r"[0-9a-fA-F]{64}|[A-Za-z0-9+/]{43}=")
_SHORTEST_INVITATION = 100  # characters; a path such as p2pfl1.key begins like one


@dataclass(frozen=True, slots=True)
class GroupNetwork:
    """The addresses and the key with which a member finds the others."""

    hosts: tuple[str, ...]
    listen: tuple[str, ...]
    relays: tuple[str, ...]
    key: NetworkKey | None
    invitation: Invitation | None

    @classmethod
    def of(
        cls, peers: tuple[str, ...], listen: tuple[str, ...], network_key: str | Path | None, relays: tuple[str, ...]
    ) -> GroupNetwork:
        """Read the key, and check the arguments. Raises UserError."""
        key, invitation = _secret(network_key)
        if invitation is not None:
            require(
                invitation.personal is None,
                "network_key is a personal invitation, which only a course can check; ask for `group.invitation()`",
            )
            relays = tuple(dict.fromkeys((*relays, *invitation.relays)))
            peers = peers or invitation.addresses
        hosts = tuple(address for address in peers if address not in relays)
        require(bool(hosts or relays), "peers is empty; list all hosts, or pass an invitation as network_key")
        dialled = [parse_address(address) for address in (*hosts, *relays)]
        is_local = all(is_loopback(address.host) for address in dialled)
        listen = tuple(_bound(address, is_local=is_local) for address in listen)
        listens_locally = all(is_loopback(parse_address(address).host) for address in listen)
        if key is None and (relays or not (is_local and listens_locally)):
            raise ConfigError(
                "network_key is missing, so only nodes on this host are trusted; make one with `p2pfl key "
                "network.key`, and copy it to each host"
            )
        return cls(hosts, listen, relays, key, invitation)

    @asynccontextmanager
    async def node(self, identity: Identity, folder: Path | None) -> AsyncIterator[Node]:
        """Run a node that dials the hosts and the relays. Raises ListenFailed."""
        from p2pfl.link.web.websocket import WebSocketTransport  # noqa: PLC0415 - loads aiohttp
        from p2pfl.node.access.contacts import ContactFinder, RelayedNode  # noqa: PLC0415 - as above

        invitation = self.invitation
        transport = WebSocketTransport(
            identity, trust=self._trust(folder), network_key=self.key, network_name=self._name
        )
        node = RelayedNode(transport=transport, listen=self.listen, peers=self.hosts, settings=_SETTINGS)
        node.dispatch.expecting = True  # the roles of a member follow once it has a seat
        node.announce_pauses()  # a script may train on the event loop, and the others must wait for it
        async with node:
            if self.key is None or not self.relays:
                yield node
                return
            finder = ContactFinder(node, self.key, self.relays, invitation.hub if invitation else "")
            finding = asyncio.create_task(finder.watch(lambda: node.members.own.run))
            try:
                yield node
            finally:
                finding.cancel()
                await asyncio.wait([finding])

    def invitation_to(self, node_id: str, address: str | None) -> str:
        """The text of an invitation to a member. `address`: its own in the list, if any. Raises ConfigError."""
        if self.key is None:
            raise ConfigError("an invitation holds the network key, and this group has none; pass network_key")
        if (place := next(iter(self.relays), address)) is None:
            raise ConfigError("an invitation needs an address, and this member is not in peers; ask a listed one")
        return Invitation(place, node_id, self.key, self._name, relays=self.relays).text

    @property
    def _name(self) -> str:
        return "p2pfl" if self.invitation is None else self.invitation.network

    def _trust(self, folder: Path | None) -> TrustPolicy:
        if self.key is None:
            return Open()
        if (invitation := self.invitation) is None:
            return NetworkKeyTrust()
        successors = None if folder is None else folder / "successors"
        inviter = HubTrust(parse_address(invitation.address).place, invitation.hub, successors=successors)
        return NetworkKeyTrust() & inviter


def _secret(given: str | Path | None) -> tuple[NetworkKey | None, Invitation | None]:
    """A text may be a secret, so an error must not repeat it as a path."""
    if given is None:
        return None, None
    if isinstance(given, str) and len(given) >= _SHORTEST_INVITATION and is_invitation(given) and "/" not in given:
        invitation = Invitation.parse(given)
        return invitation.key, invitation
    if not isinstance(given, str | Path) or _BARE_KEY.fullmatch(str(given).strip()):
        raise ConfigError("network_key is neither a path nor an invitation; pass the path of the file with the key")
    path = Path(given).expanduser()
    try:
        return network_secret(path)
    except IdentityError as error:
        if not isinstance(error.__cause__, FileNotFoundError):
            raise
        raise IdentityError(
            f"network_key: {path} does not exist; make it once with `p2pfl key {path}`, and copy it to each host"
        ) from None


def _bound(address: str, *, is_local: bool) -> str:
    """A bare port is opened on all interfaces, unless the whole group is on this host."""
    port = _BARE_PORT.fullmatch(address.strip())
    return address if port is None or is_local else f"0.0.0.0:{port[1]}"
