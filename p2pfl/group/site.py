"""All that a member of a group has on its own host: its node, its folder and its policy."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from p2pfl.crypto.identity import Identity
from p2pfl.crypto.keyfile import try_to_lock
from p2pfl.errors import ConfigError, UserError, require
from p2pfl.group.own_node import GroupNetwork
from p2pfl.group.quiet_log import QuietLog
from p2pfl.group.runs import KeptRun
from p2pfl.group.site_rules import RowsUncounted, checked_policy
from p2pfl.host.token_file import MonitorOptions
from p2pfl.journal.owned import create_owned, make_owned_folder
from p2pfl.journal.sent import SentLog
from p2pfl.journal.sent_files import SENT, SENT_EARLIER
from p2pfl.node.node import Node
from p2pfl.privacy.policy import Policy
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.sum_record import SumRecord
from p2pfl.wire.codec import Body, Incoming
from p2pfl.wire.reveals import Reveals

__all__ = ["GroupOptions", "GroupSite", "open_site"]

_LOCK = "group.lock"  # it also marks the folder as that of a group
_IDENTITY = "identity.key"
_SUMS = "group.sums"


@dataclass(frozen=True, slots=True)
class GroupOptions:
    """The arguments of `Group`."""

    node: Node | None
    peers: tuple[str, ...]
    listen: tuple[str, ...]
    network_key: str | Path | None
    relays: tuple[str, ...]
    folder: str | Path | None
    masked: bool
    policy: Policy | str | Path | None
    run: str
    gone: tuple[str, ...]
    monitor: MonitorOptions


@dataclass(slots=True)
class GroupSite:
    """A node that is entered, and dials the listed hosts."""

    node: Node
    hosts: tuple[str, ...]
    run: KeptRun
    minimums: SiteMinimums
    network: GroupNetwork | None
    """None for a node of the user's own."""
    folder: Path | None
    monitor: MonitorOptions
    is_proxied: bool = False
    """Whether a proxy on this host may forward requests to the node's port."""
    step: Callable[[], int] = int
    """The number of the step that is under way, for sent.jsonl; 0 until this node has a seat."""
    is_member: bool = False
    """Whether the group has been entered."""


@asynccontextmanager
async def open_site(options: GroupOptions) -> AsyncIterator[GroupSite]:
    """Raises UserError and ListenFailed."""
    policy = checked_policy(options.policy, is_masked=options.masked, has_folder=options.folder is not None)
    network = _network_of(options)
    _check_gone(options.gone, options.peers if network is None else network.hosts)
    folder = _path(options.folder)
    async with AsyncExitStack() as held:
        minimums = policy.floors
        if folder is not None:
            held.enter_context(_taken(folder))
            if policy.sessions_per_hour:
                minimums = replace(minimums, record=SumRecord(folder / _SUMS))
        if network is None:
            node = _usable(options.node)
            hosts = options.peers
            for address in hosts:
                node.dialler.want_address(address)
        else:
            identity = Identity.generate() if folder is None else held.enter_context(_identity_in(folder))
            node = await held.enter_async_context(network.node(identity, folder))
            hosts = network.hosts
        site = GroupSite(node, hosts, KeptRun(folder, options.run, options.gone), minimums, network, folder, options.monitor)
        if network is not None:
            node.observe(QuietLog(node, (*network.hosts, *network.relays), lambda: site.is_member))
        if folder is not None:
            held.enter_context(_SentTap(site).writing_to(folder))
        if policy.min_rows is not None and policy.min_rows > 1:
            node.emit(RowsUncounted(policy.min_rows))
        yield site


def _check_gone(gone: tuple[str, ...], hosts: tuple[str, ...]) -> None:
    for address in gone:
        require(address in hosts, f"gone has {address}, which is not in peers; write it as it stands there")
    require(not gone or bool(set(hosts) - set(gone)), "gone has all hosts of peers; list only those that are lost")


def _path(folder: str | Path | None) -> Path | None:
    return None if folder is None else Path(folder).expanduser()


def _network_of(options: GroupOptions) -> GroupNetwork | None:
    if options.node is None:
        return GroupNetwork.of(options.peers, options.listen, options.network_key, options.relays)
    has_links = bool(options.listen or options.network_key or options.relays)
    require(not has_links, "listen, network_key and relays are for a group without a node of yours; leave them out")
    require(bool(options.peers), "peers is empty; list the addresses of all hosts")
    return None


def _usable(node: Node | None) -> Node:
    if not isinstance(node, Node):
        raise ConfigError(f"node is {node!r:.100}, and not a Node; give addresses by name, as in Group(peers=HOSTS)")
    if not node.is_running:
        raise UserError("node is not running; enter it first, as in `async with node, Group(node, peers=HOSTS)`")
    node.home.check()
    is_free = node.seat is None and node.dispatch.tap is None
    require(is_free, "node is part of a course or of another group; give this group a node of its own")
    return node


@contextmanager
def _taken(folder: Path) -> Iterator[None]:
    """Create and lock the folder. Other files may lie there, unless the group would replace or delete them."""
    with ExitStack() as held:
        try:
            make_owned_folder(folder)
            names = sorted(path.name for path in folder.iterdir())
            foreign = [name for name in names if name.startswith("kept-") or name in (SENT, SENT_EARLIER, _SUMS)]
            if foreign and _LOCK not in names:
                raise ConfigError(f"folder: {folder} has {foreign[0]}, which no group has written; name another folder")
            create_owned(folder / _LOCK)
            is_free = try_to_lock(folder / _LOCK, held)
        except OSError as error:
            raise ConfigError(f"folder: {folder} cannot be written ({error.strerror}); name another one") from error
        require(is_free, f"folder: {folder} is in use by a running member; give each member a folder of its own")
        yield


@contextmanager
def _identity_in(folder: Path) -> Iterator[Identity]:
    """The identity is locked as every node locks its own, since two nodes with one would end each other's links."""
    path = folder / _IDENTITY
    identity = Identity.load_or_create(path)
    with ExitStack() as held:
        require(try_to_lock(path, held), f"folder: {path} is in use by a running node; name another folder")
        yield identity


class _SentTap:
    """Sees the messages of a site's node, and records those that leave; see MessageTap."""

    def __init__(self, site: GroupSite) -> None:
        self._site = site
        self._log = SentLog()

    @contextmanager
    def writing_to(self, folder: Path) -> Iterator[None]:
        dispatch = self._site.node.dispatch
        with self._log.written_to(folder):
            dispatch.tap = self
            try:
                yield
            finally:
                dispatch.tap = None

    def sending(self, peer: str, body: Body) -> None:
        if body.reveals is Reveals.COURSE:  # in the founding of a group, that is only `masked` and `run`
            return
        self._log.add(self._site.step(), body, lambda: self._site.node.peer(peer).stable_name, lambda: None)

    def received(self, peer: str, content: Incoming) -> None:
        pass
