"""The role that keeps removed and uninvited sites away from a node, and passes invitations and removals on.

Statements spread over the links that exist. When a link is made, its ends compare digests, so a node that was away or
is new gets what it has missed. A refused site gets one message, which tells it why.

The author signs the removals of former managers again, so that they also hold at nodes that join later. It only warns
of those that it has not witnessed, because a former manager could have made them afterwards.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import TYPE_CHECKING

from p2pfl.errors import ImpossibleValue, LinkError, NotAdmitted, require
from p2pfl.link.base import DeafReceiver, Link
from p2pfl.node.access.access_list import AccessList, Entry
from p2pfl.node.credentials.invitation import SHOWN
from p2pfl.node.credentials.statements import Admission, Removal
from p2pfl.node.events import PeerRefused, Trouble
from p2pfl.node.peer import Peer
from p2pfl.text import shell_word
from p2pfl.wire.codec import Body, encode
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.session import Session

if TYPE_CHECKING:
    from p2pfl.node.node import Node

__all__ = ["SHOWN", "AccessDigest", "AccessGuard", "AccessNews", "RemovalUnconfirmed", "SiteRemoved"]

_BATCH = 16  # statements in one message
_MAX_QUOTED = 200
_MAX_UNCONFIRMED = 100


class AccessNews(Message, tag="access/news", reveals=Reveals.NODE):
    """Signed invitations and removals. With a `refusal`, the sender ends the link, and they are its proof."""

    removals: list[Removal] = field(default_factory=list)
    admissions: list[Admission] = field(default_factory=list)
    refusal: str = ""

    def __post_init__(self) -> None:
        if len(self.removals) + len(self.admissions) > _BATCH:
            raise ImpossibleValue(f"a message has more than {_BATCH} invitations and removals")

    @classmethod
    def of(cls, entries: list[Entry], refusal: str = "") -> AccessNews:
        """The message with these statements."""
        removals = [each for each in entries if isinstance(each, Removal)]
        return cls(removals, [each for each in entries if isinstance(each, Admission)], refusal)


class AccessDigest(Message, tag="access/digest", reveals=Reveals.NODE):
    """The hash of my statements: send me yours if they differ. `answer`: and tell me your hash."""

    digest: str
    answer: bool = False


@dataclass(frozen=True, slots=True)
class SiteRemoved(Trouble):
    """A site gets nothing from this node any more."""

    peer: str
    reason: str

    def __str__(self) -> str:
        return f"{self.peer[:10]} is out of the course: {self.reason}"


@dataclass(frozen=True, slots=True)
class RemovalUnconfirmed(Trouble):
    """A peer reports a removal by a former manager, which the author has not witnessed."""

    peer: str
    site: str
    remover: str

    def __str__(self) -> str:
        report = f"{self.peer[:10]} reports a removal by {self.remover[:10]}, which is not a manager of this course"
        command = f"p2pfl remove {shell_word(self.site)}"
        return f"WARNING: {report}; confirm it for all nodes with `{command}`, or end it with --undo"


class AccessGuard:
    """Guards one node, to which it adds itself. It works with any Signer, and has no I/O of its own.

        guard = AccessGuard(node)
        guard.appoint(author_id)     # on every node
        guard.remove(peer_id)        # on the author's
        error = await guard.barred() # returns on the removed node

    `entries`: a list for a named network; `now` gives the Unix time.
    """

    def __init__(self, node: Node, entries: AccessList | None = None, now: Callable[[], float] = time.time) -> None:
        signer = node.transport.signer
        require(signer is not None, "removals need signatures; give the node a transport with a signer")
        assert signer is not None
        self._node, self._signer, self._now = node, signer, now
        self.entries = AccessList(signer.verifies) if entries is None else entries
        self.keep: Callable[[list[Entry]], None] = lambda new: None
        """Gets each new statement, to store it. A restarted node passes the stored ones to `learn`."""
        self.is_new: Callable[[], bool] = lambda: not self.entries.author
        """Whether no node has admitted this one yet. Then it believes the refusal of a node that it has dialled."""
        self.unconfirmed: list[Removal] = []
        """At the author: the removals by former managers that only other nodes have witnessed."""
        self._due: dict[Peer, dict[Entry, None]] = {}
        self._appointed = False  # whether the managers are those of a course, and not only stored or presumed
        self._missed = False  # whether statements came before this node knew their signers
        self._reported: set[str] = set()
        self._error: NotAdmitted | None = None
        self._out = asyncio.Event()
        node.guard = self
        node.add(self)

    def appoint(self, author: str, managers: Iterable[str] = ()) -> None:
        """Name the ids that may invite and remove."""
        self.entries.appoint(author, managers)
        self._appointed = True
        self.learn([])
        self._enforce()
        for peer in self._node.peers:
            self._record(peer.connection().link)
            if self._missed:
                self._node.spawn(self._compare(peer, answer=False))
        self._missed = False

    def remove(self, peer_id: str, *, undone: bool = False, listed: bool = False) -> None:
        """Sign the removal of a site, or take it back, and tell all. Raises ConfigError if this node may not."""
        node, entries = self._node, self.entries
        require(entries.may_remove(node.id, peer_id), f"this node may not remove {peer_id[:10]}; see topology.managers")
        name = member.name if (member := node.members.get(peer_id)) else ""
        self.sign([Removal(node.id, peer_id, name=name, undone=undone, listed=listed)])

    def sign(self, drafts: Iterable[Removal]) -> None:
        """Make these statements this node's own, and tell all."""
        self.learn(self.entries.signed(drafts, self._signer, self._now()))

    def learn(self, entries: Iterable[Entry], source: Peer | None = None) -> None:
        """Accept those of these statements that are valid and new, act on them, and pass them on."""
        new = self.entries.add(entries)
        if why := self.entries.barred.get(self._node.id):
            self._end(why)  # not stored, so that this node can return if the removal is taken back
        elif new:
            self.entries.witness(new)
            self.keep(new)
            self.unconfirmed = self.entries.unsettled(self.unconfirmed)
            self._enforce()
            self._pass_on(new, [peer for peer in self._node.peers if peer is not source])
        if self.entries.held and self._node.id == self.entries.author:
            self.sign(replace(each, listed=False) for each in self.entries.held)

    async def barred(self) -> NotAdmitted:
        """Wait until this node learns that it is removed, or that its invitation is refused."""
        await self._out.wait()
        assert self._error is not None
        return self._error

    # -- for the node ----------------------------------------------------------------------------------------------

    def bars(self, peer_id: str) -> str:
        """The reason why no link to this id is made; empty if there is none."""
        return self.entries.barred.get(peer_id, "")

    def turns_away(self, link: Link) -> bool:
        """Whether a new link is refused. If so, the other end is told why, and the link is closed."""
        node = self._node
        if link.remote in node.relay.outsiders:  # a dedicated relay needs no invitation, because it gets nothing
            return False
        if not (why := self._why_refused(link, None if link.initiator else self._now())):
            self._record(link)
            return False
        told = "" if self._may_admit_later(link) else why  # a reason would make a new node give up
        node.dispatch.release(link.remote, notice := self._notice(link.remote, told))
        link.start(DeafReceiver())
        link.send(Session(asyncio.get_running_loop().time(), node.settings.session).tell(notice))
        node.spawn(link.close())
        node.emit(PeerRefused(link.remote, why))
        return True

    def linked(self, peer: Peer) -> None:
        """Compare statements with a peer that has just been linked."""
        if self.entries:
            self._node.spawn(self._compare(peer, answer=True))
        self._report_held(peer)

    # -- messages --------------------------------------------------------------------------------------------------

    @AccessDigest.handler
    def compared(self, told: AccessDigest, peer: Peer) -> None:
        if told.digest != self.entries.digest:
            self._pass_on(list(self.entries), [peer])
            if told.answer:
                self._node.spawn(self._compare(peer, answer=False))

    @AccessNews.handler
    def heard(self, news: AccessNews, peer: Peer) -> None:
        signers = {*(each.remover for each in news.removals), *(each.voucher.inviter for each in news.admissions)}
        removals = [each for each in news.removals if self._can_judge(each)]
        self._missed |= removals != news.removals or not signers <= self.entries.managers
        met_at_relay = bool(self._node.relay.doors) and peer.id in self.entries.managers
        believed = self.is_new() and (met_at_relay or peer.id in self._node.dialler.answered.values())
        self.learn([*removals, *news.admissions], peer)
        if self._node.id == self.entries.author:
            self._warn_of([each for each in news.removals if each.remover not in self.entries.in_office], peer)
        if not news.refusal or self._error is not None:
            return
        if believed:
            self._end(news.refusal[:_MAX_QUOTED])
        elif (ending := peer.line_ending()) is not None:
            self._node.emit(PeerRefused(peer.id, f"it refuses this site, as {news.refusal[:_MAX_QUOTED]!r}{ending}"))

    def _can_judge(self, removal: Removal) -> bool:
        """Whether a removal can count yet. The course that this node waits for may not name its former managers."""
        is_own = removal.peer == self._node.id and removal.peer not in self.entries.managers
        return self._appointed or is_own or removal.remover == self.entries.author

    def _report_held(self, peer: Peer) -> None:
        if peer.id == self.entries.author:
            self._pass_on(self.entries.held, [peer])

    def _warn_of(self, removals: list[Removal], peer: Peer) -> None:
        for each in self.entries.unsettled(removals):
            is_open = not (each.undone or each in self.unconfirmed or self.bars(each.peer)) and each.site.isalnum()
            has_room = len(self.unconfirmed) < _MAX_UNCONFIRMED
            if is_open and has_room and each.is_genuine(self._signer.verifies, self.entries.scope):
                self.unconfirmed.append(each)
                self._node.emit(RemovalUnconfirmed(peer.id, each.site, each.remover))

    def _why_refused(self, link: Link, now: float | None) -> str:
        if not self.entries.author:  # this node has no course to give away yet; `appoint` checks its links
            return ""
        if link.initiator and self._may_admit_later(link):
            return ""
        return self.entries.why_refused(link.remote, _shown(link), now)

    def _may_admit_later(self, link: Link) -> bool:
        """Whether a peer's inviter is unknown, but may be named by the course that this node has yet to get."""
        if self._appointed or self.bars(link.remote) or (shown := _shown(link)) is None:
            return False
        return shown.voucher.inviter not in self.entries.managers

    def _record(self, link: Link) -> None:
        if (shown := _shown(link)) is not None:
            self.learn([shown])

    def _enforce(self) -> None:
        node, barred = self._node, self.entries.barred
        for peer_id in sorted(barred.keys() - self._reported):
            node.emit(SiteRemoved(peer_id, barred[peer_id]))
        self._reported = set(barred)
        for peer in (*node.peers, *node.leaving_peers):
            if why := self.bars(peer.id) or self._why_refused((peer.active or peer.connections[-1]).link, None):
                peer.shut_out(self._notice(peer.id, why), why)
            elif peer.connected:
                self._report_held(peer)
        node.notify_change()

    def _notice(self, peer_id: str, why: str) -> Body:
        return encode(AccessNews.of(self.entries.about(peer_id)[:_BATCH], why))

    def _end(self, why: str) -> None:
        mend = "ask the course's author for a new invitation, or to take a removal back with `p2pfl remove --undo`"
        if any(old.peer == self._node.id and not old.undone for old in self.entries.removals):
            mend = "ask that node to take this back with `p2pfl remove --undo`; until then no invitation admits it"
        self._error = self._error or NotAdmitted(f"this site is not admitted to the course: {why}; {mend}")
        self._out.set()

    async def _compare(self, peer: Peer, *, answer: bool) -> None:
        with suppress(LinkError):  # its next link compares again
            await peer.tell(AccessDigest(self.entries.digest, answer))

    def _pass_on(self, entries: Sequence[Entry], peers: Iterable[Peer]) -> None:
        for peer in peers if entries else ():
            if peer not in self._due:
                self._due[peer] = {}
                self._node.spawn(self._deliver(peer, self._due[peer]))
            self._due[peer].update(dict.fromkeys(entries))

    async def _deliver(self, peer: Peer, due: dict[Entry, None]) -> None:
        try:
            with suppress(LinkError):
                while batch := list(islice(due, _BATCH)):
                    await peer.tell(AccessNews.of(batch))
                    for entry in batch:
                        del due[entry]
        finally:
            del self._due[peer]


def _shown(link: Link) -> Admission | None:
    return Admission.parse(link.remote_caps.get(SHOWN), link.remote)
