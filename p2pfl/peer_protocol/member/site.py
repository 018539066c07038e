"""All that a member of a group has on its own host: its node, its folder and its policy."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.consensus.host_list import HostList
from p2pfl.crypto.keyfile import try_to_lock
from p2pfl.errors import ConfigError, P2pflError, require
from p2pfl.formats.door import upgraded
from p2pfl.host.monitoring.status_file import is_of_group
from p2pfl.host.own_port import listen_as_listed
from p2pfl.host.token_file import MonitorOptions
from p2pfl.journal.owned import create_owned, make_owned_folder
from p2pfl.journal.sent import SentLog
from p2pfl.journal.sent_files import SENT, SENT_EARLIER
from p2pfl.node.credentials.security import FolderIdentity
from p2pfl.node.guests import guest_of
from p2pfl.node.naming import short_address
from p2pfl.node.node import Node
from p2pfl.peer_protocol.member.dialling import MemberDialling, stored_addresses
from p2pfl.peer_protocol.member.options import GroupOptions, refuse_link_options, users_node
from p2pfl.peer_protocol.member.own_node import GroupNetwork
from p2pfl.peer_protocol.member.quiet_log import QuietLog
from p2pfl.peer_protocol.member.runs import KeptRun
from p2pfl.peer_protocol.member.site_rules import checked_policy, gated
from p2pfl.privacy.gate import Gate
from p2pfl.privacy.policy import Policy
from p2pfl.sums.absence_rule import RelatedRuns
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.sum_record import SumRecord
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.system.launcher import is_later_rank
from p2pfl.text import joined
from p2pfl.wire.codec import Body, Incoming
from p2pfl.wire.reveals import Reveals

if TYPE_CHECKING:
    from p2pfl.host.host import Host

__all__ = ["GroupSite", "open_site"]

log = logging.getLogger("p2pfl.events")
_LOCK = "group.lock"  # it also marks the folder as that of a group
_SUMS = "group.sums"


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
    dialling: MemberDialling
    gate: Gate
    host: Host | None = None
    """None for a node of the user's own."""
    patience: float = 0.0
    addresses: dict[str, str] = field(default_factory=dict)
    """The stored address of each member, by id, also of those that were declared gone."""
    users_node: Node | None = None
    policy: Policy = field(default_factory=Policy)
    is_simulated: bool = False
    is_in_job: bool = False
    related_runs: RelatedRuns | None = None
    is_proxied: bool = False
    """Whether a proxy on this host may forward requests to the node's port."""
    step: Callable[[], int] = int
    """The number of the step that is under way, for sent.jsonl; 0 until this node has a seat."""
    is_member: bool = False
    """Whether this node has been admitted."""

    @property
    def port_owner(self) -> Node:
        """The node that has the ports. In a named run on a node of the user's own, `node` is its guest."""
        return self.users_node or self.node

    def is_vacant(self, address: str) -> bool:
        """Whether no answer is expected at a listed address, since its host is gone or only dials."""
        gone = self.run.gone
        return short_address(address) in gone or address in HostList(self.node, self.run.listed_without(gone)).dialling

    async def trouble(self) -> P2pflError:
        """Wait for a reason why this member cannot go on, such as another host with its identity."""
        if self.host is None:
            return await asyncio.Future[P2pflError]()
        return await self.host.trouble()


@asynccontextmanager
async def open_site(options: GroupOptions) -> AsyncIterator[GroupSite]:
    """Raises UserError and ListenFailed."""
    policy = checked_policy(options.policy, is_masked=options.masked, has_folder=options.folder is not None)
    network = _network_of(options)
    hosts = options.peers if network is None else network.hosts
    require(
        options.sites in (0, len(hosts)),
        f"sites is {options.sites}, but peers lists {len(hosts)}; among peers, list all hosts, or leave sites out",
    )
    folder = _path(options.folder)
    async with AsyncExitStack() as held:
        minimums = policy.floors
        if folder is not None:
            held.enter_context(_taken(folder))
            if policy.sessions_per_hour:
                minimums = replace(minimums, record=_record_of_sums(options, folder))
        run = KeptRun(folder, options.run, options.gone, hosts)
        _check_gone(run, hosts)
        host = None
        if network is None:
            node = await held.enter_async_context(_on_node(users_node(options), run))
        else:
            host = await held.enter_async_context(_on_own_host(network, run, options))
            node = host.node
        stored = stored_addresses(run.disk)
        dialling = MemberDialling(node, hosts, run.disk, stored)
        gate = Gate(policy, run.home)
        minimums = gated(minimums, gate)
        site = GroupSite(node, hosts, run, minimums, network, folder, options.monitor, dialling, gate, host)
        site.patience = options.patience
        site.users_node = options.node
        site.policy = policy
        site.is_simulated = options.is_simulated
        site.is_in_job = options.job is not None
        site.related_runs = None if options.job is None else options.job.related_runs
        for addresses in (*map(stored_addresses, run.former_disks()), stored):
            site.addresses |= {owner: short_address(address) for address, owner in addresses.items()}
        if network is None:
            node.observers.logger = QuietLog(node, hosts, lambda: site.is_member, site.is_vacant)
            held.callback(setattr, node.observers, "logger", None)
        else:
            site.is_proxied = network.is_proxied
            node.observe(QuietLog(node, (*network.hosts, *network.relays), lambda: site.is_member, site.is_vacant))
            if not (network.listen or options.dial_only):
                await _listen(site, network, stored, is_masked=options.masked)
        await held.enter_async_context(dialling.running(node.dialler.wanted if network is None else ()))
        if folder is not None:
            held.enter_context(_SentTap(site).writing_to(folder))
        yield site


def _record_of_sums(options: GroupOptions, folder: Path) -> SumRecord:
    if options.job is not None:
        return options.job.record_of_sums()
    return SumRecord(None if options.is_simulated else folder / _SUMS, is_short=True)


def _check_gone(run: KeptRun, hosts: tuple[str, ...]) -> None:
    gone = run.gone_hosts
    if gone.given - gone.known:
        is_any_left = bool(run.listed_without(gone.absent))
        require(is_any_left, "gone has all hosts of peers; list the survivors in peers, and only the lost ones in gone")
    elif unsaid := sorted(gone.absent.intersection(map(short_address, hosts)) - gone.given):
        log.warning(
            "%s no longer waits for %s; keep lost hosts in gone, or take them out of peers", run, joined(unsaid)
        )
    gone.warn_of_returned()


def _path(folder: str | Path | None) -> Path | None:
    return None if folder is None else Path(folder).expanduser()


def _network_of(options: GroupOptions) -> GroupNetwork | None:
    if options.node is None:
        require(not (options.dial_only and options.listen), "dial_only and listen exclude each other; leave one out")
        securing = {"network_key": None, **options.securing, "folder": options.folder}
        network = GroupNetwork.of(
            options.peers, options.listen, relays=options.relays, advertise=options.advertise, **securing
        )
        return network if options.job is None else replace(network, transport_type=options.job.transport_type)
    refuse_link_options(options)
    require(bool(options.peers), "peers is empty; list the addresses of all hosts")
    return None


@asynccontextmanager
async def _on_own_host(network: GroupNetwork, run: KeptRun, options: GroupOptions) -> AsyncIterator[Host]:
    with ExitStack() as held:
        own = FolderIdentity(options.folder)
        own.lock(held)
        async with network.running(own.identity, options.name, run.tag, is_named=bool(run.name)) as host:
            if options.job is not None:
                host.node.observe(options.job.observer)
            yield host


async def _listen(site: GroupSite, network: GroupNetwork, stored: Mapping[str, str], *, is_masked: bool) -> None:
    """Open this host's port in the list; its former one, if it has several. `stored`: see `stored_addresses`."""
    node = site.node
    listed = list(site.run.listed_without(site.run.gone_hosts.given))
    listed.sort(key=lambda address: stored.get(address) != node.id)
    fewest = FEWEST_MASKED if is_masked else FEWEST_MASKED - 1
    if failure := await listen_as_listed(node, listed, fewest, has_certificate=network.security.has_certificate):
        log.warning(
            "this site only dials and accepts no connections, because its port in peers is not free: %s", failure
        )
    node.dialler.hurry()


@asynccontextmanager
async def _on_node(node: Node, run: KeptRun) -> AsyncIterator[Node]:
    """The run without a name takes the node's own seat. Any other has a guest, which leaves the node as it is."""
    mend = "give each of its groups a name of its own in run="
    require(run.tag not in node.runs, f"node is in another group with run={run.name!r}; {mend}")
    if run.name:
        async with guest_of(node, run.tag) as guest:
            yield guest
        return
    is_free = node.seat is None and node.dispatch.tap is None and not node.runs.is_confined
    require(is_free, f"node is part of a course or of another group; {mend}")
    with node.runs.entered(run.tag):
        yield node


@contextmanager
def _taken(folder: Path) -> Iterator[None]:
    """Create and lock the folder. Other files may lie there, unless the group would replace or delete them."""
    with ExitStack() as held:
        try:
            make_owned_folder(folder)
            names = sorted(path.name for path in folder.iterdir())
            foreign = [name for name in names if name.startswith("kept-") or name in (SENT, SENT_EARLIER, _SUMS)]
            foreign += ("a run in another topology" for _ in folder.glob("courses/*/script.json"))
            if foreign and not is_of_group(folder):
                raise ConfigError(f"folder: {folder} has {foreign[0]}, which no group has written; name another folder")
            create_owned(folder / _LOCK)
            is_free = try_to_lock(folder / _LOCK, held)
        except OSError as error:
            raise ConfigError(f"folder: {folder} cannot be written ({error.strerror}); name another one") from error
        require(
            is_free or not is_later_rank(),
            f"folder: {folder} is in use by another rank, which this one cannot find yet; enter the group after "
            "init_process_group, or give Lightning's callback a Group that you have not entered",
        )
        require(is_free, f"folder: {folder} is in use by a running site; give each site a folder of its own")
        upgraded(folder).save()
        yield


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
