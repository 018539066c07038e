"""Names the late sites of a run at every site, and ends the wait for those that the operators leave out.

This decides only how long a site is waited for. Whether a masked sum may lack it is for sums/stance.py to decide.
"""

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field

from p2pfl.errors import LinkClosed, LinkError, RemoteError
from p2pfl.node.events import WaitKind
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.sums.absences.exchange import RunPlace, exchange_of
from p2pfl.sums.absences.left_out import order_times, store_late
from p2pfl.sums.absences.notices import leave_out_command, safe_names
from p2pfl.text import joined
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["LateSites", "late_sites_of"]

_LOOK_SECONDS = 1.0  # a node changes hundreds of times in a round, and people read and type less often
_LASTING_SECONDS = 3.0  # sites never call at the same moment, so a shorter delay is no news


class LatenessNoted(Message, tag="sum/lateness-noted", reveals=Reveals.NOTHING):
    """The answer to NoteLate and NoteOrders. `is_taken` is false if the receiver knows of another leader."""

    is_taken: bool


class NoteLate(Request[LatenessNoted], tag="sum/late", reveals=Reveals.NODE):
    """The leader's word on the sites that hold up the run. It replaces the last one."""

    late: dict[str, str] = field(default_factory=dict)
    """Their names, by id."""
    dismissed: dict[str, int | None] = field(default_factory=dict)
    """See `Node.dismissed`."""


class NoteOrders(Request[LatenessNoted], tag="sum/leave-out", reveals=Reveals.NODE):
    """The ids of the late sites that the sender's operator has left out. None: it has no folder, and so no say."""

    sites: tuple[str, ...] | None = ()


@dataclass(slots=True)
class _Sent:
    link: object
    news: NoteLate | NoteOrders | None
    """None if it has failed."""


class LateSites:
    """The role that finds the late sites while its node leads, and otherwise keeps the leader's word.

    A site is *dismissed* once all others have run `p2pfl leave-out` for it, so that no single site can bench another.
    That lasts until it answers or links anew. Then it has its usual time again, until the command is repeated.
    """

    def __init__(
        self,
        node: Node,
        place: RunPlace,
        find: Callable[[], Mapping[str, str]],
        wait_kind: Callable[[], WaitKind] | None = None,
        seat_of: Callable[[str], int | None] = lambda site: None,
    ) -> None:
        """`find`: gives the names of the sites that the others wait for now, by id. Only a leader calls it.

        `wait_kind`: see `Node.waiting`. None among peers, whose own waits name the late sites already.
        `seat_of`: for a course, which waits for seats. Before its first round, only the leader knows whose they are.
        """
        self.names: dict[str, str] = {}
        """Those of the other sites that are late, by id."""
        self._node = node
        self._place = place
        self._find = find
        self._wait_kind = wait_kind
        self._seat_of = seat_of
        self._clock = asyncio.get_running_loop().time
        self._note = NoteLate()
        self._author: object = None  # the link that has brought the note; this role itself while it leads
        self._since: dict[str, float] = {}  # by id: when each site of `names` became late
        self._spent: dict[str, int] = {}  # by id: the time of the last order that has had its effect
        self._sent: dict[str, _Sent] = {}  # by id
        self._wait = ExitStack()
        # Only a leader has the rest.
        self._found: dict[str, float] = {}  # by id: when `find` first gave it
        self._orders: dict[str, tuple[str, ...] | None] = {}  # by the id of their sender
        self._dismissed_links: dict[str, object] = {}  # by id

    @property
    def seconds(self) -> float:
        """The time for which the first of `names` has been late."""
        return self._clock() - min(self._since.values())

    @property
    def command(self) -> str:
        """The command that leaves out `names`; empty if this node has no folder to name."""
        folder = self._place.shown_folder
        return folder and leave_out_command(folder, *sorted(self.names.values()))

    async def watch(self) -> None:
        """Keep all sites up to date, until this is cancelled or the node stops."""
        node = self._node
        if not _is_watched(node):
            return
        node.add(self)
        try:
            with suppress(LinkClosed):
                while True:
                    looked = node.changes
                    self._look()
                    await asyncio.sleep(_LOOK_SECONDS)
                    if not self._is_due:
                        await node.change(looked)
        finally:
            self._wait.close()
            node.dismissed.clear()
            node.remove(self)

    @property
    def _is_due(self) -> bool:
        """Whether the next look may find news without a change at the node: in the folder, or because time passes."""
        return bool(self._found) or (bool(self.names) and self._place.folder is not None)

    def _look(self) -> None:
        leader = self._place.leader()
        members = {peer.id: peer for peer in self._place.members()}
        if leader == self._node.id:
            self._adopt(self._decide(members), author=self)
            for peer in members.values():
                self._offer(peer, self._note, usual=NoteLate())
            return
        self._found = {}
        self._orders = {}
        leading = members.get(leader or "")
        if leading is None or leading.active is not self._author:  # a new or restarted leader has said nothing yet
            self._adopt(NoteLate(), author=None)
            self._sent = {}
        else:
            self._offer(leading, NoteOrders(self._own_orders()), usual=NoteOrders())

    # -- at the leader -----------------------------------------------------------------------------------------------

    def _decide(self, members: Mapping[str, Peer]) -> NoteLate:
        dismissed = self._node.dismissed
        for site, seat in list(dismissed.items()):
            has_new_link = site in members and members[site].active is not self._dismissed_links.get(site)
            if has_new_link or self._seat_of(site) != seat:  # it is back, or a site has come to its seat
                del dismissed[site]
        late = self._lasting()
        orders = [self._orders.get(site, ()) for site in members.keys() - late.keys() - dismissed.keys()]
        if self._node.id not in late:
            orders.append(self._own_orders())
        votes = [set(each) for each in orders if each is not None]
        agreed = set.intersection(*votes) if votes else set()
        for site in sorted(agreed & late.keys() - dismissed.keys()):
            del late[site]
            dismissed[site] = self._seat_of(site)
            self._dismissed_links[site] = members[site].active if site in members else None
            self._node.notify_change()  # for the waits that this ends
        return NoteLate(late, dict(dismissed))

    def _lasting(self) -> dict[str, str]:
        """The names of the sites that have been waited for long enough to be late."""
        found = {site: name for site, name in self._find().items() if site not in self._node.dismissed}
        if (exchange := exchange_of(self._node)) is not None:
            found |= exchange.awaited_names  # their own time is over, and yet a sum needs them
        now = self._clock()
        self._found = {site: self._found.get(site, now) for site in found}
        return {site: found[site] for site in sorted(self._found) if now - self._found[site] >= _LASTING_SECONDS}

    @NoteOrders.handler
    async def note_orders(self, orders: NoteOrders, peer: Peer) -> LatenessNoted:
        is_taken = self._author is self and peer in self._place.members()
        if is_taken:
            self._orders[peer.id] = orders.sites
        return LatenessNoted(is_taken)

    # -- at every site -----------------------------------------------------------------------------------------------

    @NoteLate.handler
    async def note_late(self, note: NoteLate, peer: Peer) -> LatenessNoted:
        is_taken = peer.id == self._place.leader()
        if is_taken:
            self._adopt(note, author=peer.active)
        return LatenessNoted(is_taken)

    def _adopt(self, note: NoteLate, author: object) -> None:
        if author is self._author:
            self._spend_orders({*self._note.late, *self._note.dismissed} - {*note.late, *note.dismissed})
        self._author = author
        if note == self._note:
            if self.names and exchange_of(self._node) is not None:  # the operator may have excused one of them
                self.show_note()
            return
        self._note = note
        self._node.dismissed = dict(note.dismissed)
        self.show_note()
        if author is not self:  # for `watch`; at a leader, a change would also restart the time of its own wait
            self._node.notify_change()

    def confirms(self, host: Peer) -> bool:
        """Whether a host is dismissed by this site's own operator too, and not only by the leader's word.

        If not, this site was away when the others decided. It then names that host as late, until `show_note`.
        """
        if host.id not in self._note.dismissed:
            return False
        if self._place.folder is None or host.id in order_times(self._place.folder):
            return True
        self._show(safe_names(self.names | {host.id: host.name}))
        return False

    def show_note(self) -> None:
        """Name the sites that the leader calls late, and those that were dismissed while this site was away."""
        late = self._note.late | self._unexcused()
        self._show(safe_names({site: name for site, name in late.items() if site != self._node.id}))

    def _unexcused(self) -> dict[str, str]:
        """The dismissed sites without which this site adds to no masked sum, until its own operator leaves them out."""
        exchange = exchange_of(self._node)
        if exchange is None or self._place.folder is None:
            return {}
        return {site: exchange.name_of(site) for site in self._note.dismissed if not exchange.rule.excuses(site)}

    def _show(self, names: dict[str, str]) -> None:
        if names == self.names:
            return
        self.names = names
        self._since = {site: self._since.get(site, self._clock() - _LASTING_SECONDS) for site in names}
        self._wait.close()
        if not names:
            return
        if self._wait_kind is not None:
            words = f"{joined(sorted(names.values()))}, which {'is' if len(names) == 1 else 'are'} late"
            self._wait.enter_context(self._node.waiting(words, kind=self._wait_kind))
        if self._place.folder is not None:
            store_late(self._place.folder, names)

    def _own_orders(self) -> tuple[str, ...] | None:
        if self._place.folder is None:
            return None
        if not self.names:
            return ()
        times = order_times(self._place.folder)
        ordered = [site for site in self.names if times.get(site) != self._spent.get(site)]
        exchange = exchange_of(self._node)
        if exchange is None:
            return tuple(ordered)
        # The leader must have this site's new stance first. Its sum would begin at once, and go without this site.
        known = tuple(filter(exchange.rule.excuses, ordered))
        if len(known) < len(ordered):
            exchange.read_folder()
        return known

    def _spend_orders(self, returned: set[str]) -> None:
        """Without this, a site that has returned would be dismissed in each round in which it is the last."""
        if returned and self._place.folder is not None:
            self._spent |= {site: time for site, time in order_times(self._place.folder).items() if site in returned}

    def _offer(self, peer: Peer, news: NoteLate | NoteOrders, usual: NoteLate | NoteOrders) -> None:
        """Send news that a peer lacks. `usual`: what it assumes without any, so that a run in step sends nothing."""
        sent = self._sent.get(peer.id)
        if sent is None or sent.link is not peer.active:
            sent = self._sent[peer.id] = _Sent(peer.active, usual)
        if sent.news != news:
            sent.news = news
            self._node.spawn(self._send(peer, news, sent))

    async def _send(self, peer: Peer, news: NoteLate | NoteOrders, sent: _Sent) -> None:
        with suppress(LinkError, RemoteError):  # RemoteError: its role is yet to come
            if (await peer.ask(news)).is_taken:
                return
        sent.news = None


def late_sites_of(node: Node) -> LateSites | None:
    """The role of the run that a node is in, if it has one."""
    return next((role for role in node.roles if isinstance(role, LateSites)), None)


def _is_watched(node: Node) -> bool:
    """A simulation has no operators, and reports no waits."""
    return math.isfinite(node.settings.report_seconds)
