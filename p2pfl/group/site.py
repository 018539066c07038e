"""All that a member of a group has on its own host: its node, its folder and its policy."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from p2pfl.errors import ConfigError, require
from p2pfl.journal.disk import Disk, Folder
from p2pfl.journal.owned import make_owned_folder
from p2pfl.node.node import Node
from p2pfl.privacy.policy import Policy
from p2pfl.sums.minimums import SiteMinimums

__all__ = ["GroupOptions", "GroupSite", "open_site"]


@dataclass(frozen=True, slots=True)
class GroupOptions:
    """The arguments of `Group`."""

    node: Node | None
    peers: tuple[str, ...]
    listen: str | Sequence[str]
    network_key: str | Path | None
    folder: str | Path | None
    masked: bool
    policy: Policy | None


@dataclass(frozen=True, slots=True)
class GroupSite:
    """A node that is entered, and dials the listed hosts."""

    node: Node
    hosts: tuple[str, ...]
    disk: Disk | None
    minimums: SiteMinimums


@asynccontextmanager
async def open_site(options: GroupOptions) -> AsyncIterator[GroupSite]:
    """Raises UserError and ListenFailed."""
    folder = None if options.folder is None else Path(options.folder)
    if folder is not None:
        try:
            make_owned_folder(folder)
        except OSError as error:
            raise ConfigError(f"folder: {folder} cannot be written ({error}); name another one") from error
    disk = None if folder is None else Folder(folder)
    minimums = (options.policy or Policy()).floors
    if (node := options.node) is not None:
        require(
            not (options.listen or options.network_key), "listen and network_key belong to the node; leave them out"
        )
        for address in options.peers:
            node.dialler.want_address(address)
        yield GroupSite(node, options.peers, disk, minimums)
        return
    async with _own_node(options, folder) as node:
        yield GroupSite(node, options.peers, disk, minimums)


def _own_node(options: GroupOptions, folder: Path | None) -> Node:
    from p2pfl.crypto.identity import Identity, NetworkKey  # noqa: PLC0415
    from p2pfl.link.trust import NetworkKeyTrust, Open  # noqa: PLC0415
    from p2pfl.link.web.websocket import WebSocketTransport  # noqa: PLC0415 - loads aiohttp

    identity = Identity.generate() if folder is None else Identity.load_or_create(folder / "identity.key")
    key = None if options.network_key is None else NetworkKey.load(Path(options.network_key))
    transport = WebSocketTransport(identity, trust=Open() if key is None else NetworkKeyTrust(), network_key=key)
    return Node(transport=transport, listen=options.listen, peers=options.peers)
