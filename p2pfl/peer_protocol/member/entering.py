"""Makes a site's node a member of a run: it gets a seat, runs as a `GroupMember`, and gives its roles up again."""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext

from p2pfl.consensus.host_list import HostList
from p2pfl.errors import ConfigError
from p2pfl.peer_protocol.member.admission import Admitter
from p2pfl.peer_protocol.member.archive import answering
from p2pfl.peer_protocol.member.indexes import OwnIndex
from p2pfl.peer_protocol.member.member import GroupMember
from p2pfl.peer_protocol.member.missed_end import EndSearch
from p2pfl.peer_protocol.member.runs import GroupSeat
from p2pfl.peer_protocol.member.site import GroupSite
from p2pfl.peer_protocol.status.attendance import GroupAttendance
from p2pfl.peer_protocol.status.board import GroupBoard
from p2pfl.peer_protocol.status.script import ScriptProgress
from p2pfl.peer_protocol.status.watching import watched
from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = ["become_member"]


@asynccontextmanager
async def become_member(site: GroupSite, own: OwnIndex, *, is_masked: bool) -> AsyncIterator[GroupMember]:
    """Wait until a site's node is a member. Afterwards, the node has no role and no seat of the run any more."""
    if is_masked and len(site.hosts) == FEWEST_MASKED - 1:
        raise ConfigError(
            "peers has two hosts, and each could subtract its own value from a masked sum; list a third one, or "
            "pass masked=False or --unmasked. A later site can list one host"
        )
    async with answering(site) as archive:
        end_search = None if archive is None else EndSearch(site, archive)
        try:
            async with _as_member(site, own, end_search, is_masked=is_masked) as member:
                yield member
            if archive is not None and member.has_only_replayed:
                await archive.stay_for_late_sites(site, member.label)
        finally:
            if site.network is None:  # the user's node stays linked
                site.node.members.leave_run()


@asynccontextmanager
async def _as_member(
    site: GroupSite, own: OwnIndex, end_search: EndSearch | None, *, is_masked: bool
) -> AsyncIterator[GroupMember]:
    node = site.node
    hosts = HostList(node, site.run.listed_without(site.run.gone))
    admitter = Admitter(hosts, site.run, end_search, site.folder, is_masked=is_masked)
    attendance = GroupAttendance(hosts, admitter.is_elsewhere)
    script = ScriptProgress()
    node.add(admitter, attendance)
    try:
        async with _shown(site, hosts, attendance, script, is_masked=is_masked):
            survivors = f"all survivors to have gone={site.run.gone} (add any host that is lost, or that another names)"
            with node.waiting(survivors) if site.run.former_disks() else nullcontext():
                seat = await _seat_of(admitter, attendance)
            member = GroupMember(site, hosts, admitter, seat, attendance, script, is_masked=is_masked)
            async with member.running(own, end_search):
                yield member
    finally:
        node.remove(admitter, attendance, admitter.founding)


def _shown(
    site: GroupSite, hosts: HostList, attendance: GroupAttendance, script: ScriptProgress, *, is_masked: bool
) -> AbstractAsyncContextManager[None]:
    """A member has a status only if there is a place in which to show it."""
    owns_port = site.network is not None
    if site.folder is None and not owns_port and not site.monitor.metrics_listen:
        return nullcontext()
    board = GroupBoard(hosts, attendance, script, site.run.name, site.folder, is_masked=is_masked)
    return watched(board, site.monitor, owns_port=owns_port, is_proxied=site.is_proxied)


async def _seat_of(admitter: Admitter, attendance: GroupAttendance) -> GroupSeat:
    """Wait for a seat. A host whose settings do not fit tells the others, before it raises ConfigError."""
    try:
        return await admitter.take_seat()
    except ConfigError:
        await attendance.excuse_at_start("settings")
        await attendance.finish_telling()
        raise
