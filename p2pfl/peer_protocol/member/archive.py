"""Answers for the runs in a member's folder that its script has ended, whichever run it is in now.

A link between nodes of two different runs goes to the *archive guest* at each end; see node/run_links.py. The role here
answers on that guest, and on the member's own node, where the sites of its present run reach it. missed_end.py asks.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from p2pfl.consensus.archive import Archive, EndedRun
from p2pfl.errors import LinkClosed
from p2pfl.journal.certificate import Certificate
from p2pfl.link.base import Shareable
from p2pfl.node.events import Note
from p2pfl.node.guests import archive_guest_of
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.run_links import ARCHIVE
from p2pfl.node.waits.deadlines import change_by
from p2pfl.peer_protocol.calls.byte_arrays import ByteArrays
from p2pfl.peer_protocol.calls.results import LoopEnd
from p2pfl.peer_protocol.member.index_table import IndexTable, marks_of
from p2pfl.peer_protocol.member.kept_ends import KeptEnd, addresses_held_by, kept_end, newest_end
from p2pfl.peer_protocol.member.site import GroupSite
from p2pfl.text import joined
from p2pfl.wire.codec import Body, Incoming
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["AskEnd", "EndShown", "GroupArchive", "HolderEnd", "NoteEndKept", "answering"]

_SILENT_SECONDS = 600.0  # for a late site's script to get from one run to the next; as long as a lost host is dialled
_SLOWEST = 1 << 17  # bytes per second; a site asks nothing while it downloads a large tensor, and is not silent
_DIAL_SECONDS = 10.0  # for the listed hosts to show who they are; one that is down may never answer


@dataclass(frozen=True, slots=True)
class HolderEnd:
    """The point at which a member's script has ended a run. For the fields, see `KeptEnd`."""

    certificate: Certificate
    founder: str
    is_masked: bool
    loops: tuple[tuple[int, LoopEnd], ...]
    is_final: bool
    index: int | None
    """The asker's in that run, if it has one."""


class EndShown(Message, tag="group/end-shown", reveals=Reveals.DIGESTS):
    """The answer to AskEnd. `is_refused`: the run has finished, but it neither had nor listed the asker."""

    end: HolderEnd | None = None
    is_refused: bool = False


class AskEnd(Request[EndShown], tag="group/ask-end", reveals=Reveals.NODE, task="show the end of the run"):
    """Asks whether the receiver's script has ended the run with this key; see `KeptRun.key`."""

    key: str
    run: str = ""
    """The id of the run, if the asker knows it."""
    version: int = 0
    """That of the asker's state."""
    gone: tuple[str, ...] = ()
    """The hosts that the asker declares gone. A run that has not given them up is about to be replaced."""


class NoteEndKept(Request[EndShown], tag="group/end-kept", reveals=Reveals.NOTHING):
    """The sender's folder has the end of this run. The answer is empty."""

    key: str


@dataclass(slots=True)
class _LateSite:
    """A site that has asked for an end which it lacked."""

    name: str
    silent_at: float = 0.0  # on the event loop's clock
    kept: set[str] = field(default_factory=set)  # the keys of the runs that it has since got


class GroupArchive(Archive):
    """The role that hands out the ends in the folders of a node's groups. The groups on a user's node share one."""

    def __init__(self, host: Node) -> None:
        """`host`: the node that has the ports."""
        super().__init__()
        self.guest: Node | None = None
        """None if the transport cannot be shared. Such a node has no named runs, so its own links are all it needs."""
        self._host = host
        self._sites: list[GroupSite] = []
        self._held = AsyncExitStack()
        self._late: dict[str, _LateSite] = {}  # by id

    @asynccontextmanager
    async def serving(self, site: GroupSite) -> AsyncIterator[None]:
        """Answer for a site's folder during the block. The guest runs from the first such block to the last."""
        if not self._sites and isinstance(self._host.transport, Shareable):
            self.guest = guest = await self._held.enter_async_context(archive_guest_of(self._host))
            guest.add(self)
            guest.dispatch.tap = self
            guest.spawn(self._pass_changes_on(guest))
        self._sites.append(site)
        site.node.add(self)
        try:
            with ExitStack() as routed:
                if site.node is not self._host:  # the guest of a named run dials for itself
                    routed.enter_context(site.node.runs.entered(ARCHIVE, self.guest))
                yield
        finally:
            site.node.remove(self)
            self._sites.remove(site)
            if not self._sites:
                await self._held.aclose()

    async def _pass_changes_on(self, guest: Node) -> None:
        """A member waits at its own node, also for the links of the guest."""
        with suppress(LinkClosed):
            while True:
                await guest.change()
                self._notify_sites()

    def _notify_sites(self) -> None:
        for site in self._sites:
            site.node.notify_change()

    def sending(self, peer: str, body: Body) -> None:
        """Record what leaves the guest in sent.jsonl; see MessageTap."""
        for site in self._sites:
            if site.node.dispatch.tap is not None:
                site.node.dispatch.tap.sending(peer, body)

    def received(self, peer: str, content: Incoming) -> None:
        pass

    # -- answers -----------------------------------------------------------------------------------------------------

    def arrays(self) -> ByteArrays:
        return ByteArrays()

    async def ended_run(self, run: str, asker: Peer) -> EndedRun | None:
        end = await self._end_of(run)
        if end is None or not await self._may_have(end, asker):
            return None
        return EndedRun(end.journal, end.certificate)

    @AskEnd.handler
    async def show_end(self, request: AskEnd, peer: Peer) -> EndShown:
        end = await self._end_of(request.key)
        if end is None or request.run not in ("", end.seat.run) or not end.gone.issuperset(request.gone):
            return EndShown()
        if not await self._may_have(end, peer):
            return EndShown(is_refused=end.is_final)
        if end.is_final and request.version <= end.program_end.version:
            self._hear(self._late.setdefault(peer.id, _LateSite(peer.name)), end.nbytes)
        loops = tuple(end.program_end.loops.items())
        index = await self._index_in(end, peer)
        return EndShown(HolderEnd(end.certificate, end.seat.founder, end.is_masked, loops, end.is_final, index))

    @NoteEndKept.handler
    async def note_kept(self, request: NoteEndKept, peer: Peer) -> EndShown:
        late = self._late.get(peer.id)
        if late is not None and await self._end_of(request.key) is not None:  # made-up keys must not pile up
            late.kept.add(request.key)
            self._hear(late, due_bytes=0)
        return EndShown()

    def _hear(self, late: _LateSite, due_bytes: int) -> None:
        late.silent_at = asyncio.get_running_loop().time() + _SILENT_SECONDS + due_bytes / _SLOWEST
        self._notify_sites()

    @property
    def _folders(self) -> list[Path]:
        return [site.folder for site in self._sites if site.folder is not None]

    async def _end_of(self, key: str) -> KeptEnd | None:
        folders = self._folders
        return await asyncio.to_thread(kept_end, folders, key) if folders else None

    # -- who may have a result ---------------------------------------------------------------------------------------

    async def _may_have(self, end: KeptEnd, asker: Peer) -> bool:
        return asker.id in end.certificate.seats or await self._index_in(end, asker) is not None

    async def _index_in(self, end: KeptEnd, asker: Peer) -> int | None:
        """The asker's index in a run, or else that of its listed address. The asker's own word counts for nothing."""
        table = IndexTable.parse(end.certificate.indexes)
        if (index := table.index_of(asker.id)) is not None:
            return index
        held = await asyncio.to_thread(addresses_held_by, self._folders, asker.id)
        for index, row in enumerate(table.rows):
            if not row.holder and row.address in held:
                return index
        return await self._index_by_dialling(table, asker)

    async def _index_by_dialling(self, table: IndexTable, asker: Peer) -> int | None:
        """The index of the address in this site's list at which the asker answers, as in a run that lives."""
        node = self.guest or self._host
        by_mark = {row.address: index for index, row in enumerate(table.rows)}
        marks = {address: marks_of([address])[0] for site in self._sites for address in site.hosts}
        indexes = {address: by_mark[mark] for address, mark in marks.items() if mark in by_mark}

        def found() -> int | None:
            return next((indexes[each] for each in indexes if node.dialler.answered.get(each) == asker.id), None)

        if found() is not None:
            return found()
        dials = [node.spawn(node.dialler.identify(address)) for address in indexes]
        with suppress(TimeoutError):
            async with asyncio.timeout(_DIAL_SECONDS):
                while found() is None and (running := [dial for dial in dials if not dial.done()]):
                    await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
        return found()

    # -- staying for late sites --------------------------------------------------------------------------------------

    async def stay_for_late_sites(self, site: GroupSite, label: str) -> None:
        """Wait until each late site has the folder's newest run, or is silent. `label`: see `Admitter.label`.

        A script that only replays its runs would otherwise exit within seconds, before a late one gets to its next run.
        If the newest run is unfinished, the script is on its way there, and will answer from there.
        """
        if not self._late or site.folder is None:
            return
        newest = await asyncio.to_thread(newest_end, site.folder)
        if newest is None or not newest.is_final or not self._awaited(newest.key):
            return
        node = site.node

        def awaited_words() -> str:
            return f"{joined([late.name for late in self._awaited(newest.key)])} to fetch the finished runs"

        node.emit(Note(f"this script waits for {awaited_words()}, or to be silent for ten minutes"))
        # With a seat, this node would count for a majority in which it no longer votes. The label keeps it being asked.
        node.members.leave_run()
        await node.members.announce(run=label)
        with node.waiting(awaited_words):
            while awaited := self._awaited(newest.key):
                await change_by(node, node.changes, min(late.silent_at for late in awaited))  # `_hear` ends this wait

    def _awaited(self, key: str) -> list[_LateSite]:
        """The late sites that lack a run, and are not silent."""
        now = asyncio.get_running_loop().time()
        return [late for late in self._late.values() if key not in late.kept and now < late.silent_at]


@asynccontextmanager
async def answering(site: GroupSite) -> AsyncIterator[GroupArchive | None]:
    """Answer for a site's folder during the block. The sites of a job leave each run together, and need no role."""
    if site.is_in_job:
        yield None
        return
    guest = site.port_owner.runs.archive
    roles = guest.roles if isinstance(guest, Node) else ()
    role = next((each for each in roles if isinstance(each, GroupArchive)), None) or GroupArchive(site.port_owner)
    async with role.serving(site):
        yield role
