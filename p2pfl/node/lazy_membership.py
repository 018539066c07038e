"""The membership table of a simulated node without a seat, which costs nothing until a program uses it.

Gossip gives every node the record of every other, which takes n² messages and signature checks. So nodes in one process
at first send only their own records, and only to their peers. All nodes that links have joined form a circle, which
keeps one copy of their records.

A circle is in use as soon as one of its nodes takes a seat, enters a run, reads more than the records of its peers, or
links to a node that gossips. From then on its nodes gossip like all others. Each takes the earlier records from the
circle when it first needs them, so a program finds the table as if there had always been gossip.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import TYPE_CHECKING, cast

from p2pfl.link.base import Simulated, Transport, Tunnelling
from p2pfl.node.membership import Member, Membership, Spread

if TYPE_CHECKING:
    from p2pfl.node.peer import Peer

__all__ = ["LazyMembership", "simulated_membership"]


class _Circle:
    """A set of nodes in a union-find structure. Only its root has records, and they stay as they are once in use."""

    __slots__ = ("_parent", "is_in_use", "records")

    def __init__(self) -> None:
        self._parent: _Circle | None = None
        self.is_in_use = False
        self.records: dict[str, Member] = {}

    @property
    def root(self) -> _Circle:
        circle = self
        while circle._parent is not None:
            circle = circle._parent
        return circle

    def note(self, member: Member) -> None:
        known = self.records.get(member.id)
        if known is None or known.version <= member.version:
            self.records[member.id] = member

    def join(self, other: _Circle) -> None:
        """Join two roots. The larger one stays, so each record moves at most log n times."""
        if other is self:
            return
        smaller, larger = sorted((self, other), key=lambda circle: len(circle.records))
        for member in smaller.records.values():
            larger.note(member)
        smaller.records = {}
        smaller._parent = larger


class LazyMembership(Membership):
    """A table that passes no records on until its circle is in use."""

    def __init__(self, own: Member) -> None:
        self.circle = _Circle()
        self._is_complete = False  # whether it has taken the records of the circle
        self._met: set[str] = set()  # the ids of all peers so far
        super().__init__(own, restarted=False)

    def meet(self, peer: Peer) -> None:
        """See Membership."""
        self._met.add(peer.id)
        own, node = self.circle.root, peer.node
        theirs = getattr(peer.connection().link, "remote_circle", None)
        is_plain = node.guard is None and not node.runs and not node.runs.is_confined
        if is_plain and isinstance(theirs, _Circle) and not own.is_in_use and not theirs.root.is_in_use:
            own.join(theirs.root)
        else:
            self._use()

    def _use(self) -> None:
        """Put the circle into use, and take its records. Their signatures need no check, as no peer has sent them."""
        if self._is_complete:
            return
        self._is_complete = True
        circle = self.circle.root
        circle.is_in_use = True
        for member in circle.records.values():
            self._take(member)

    def _take(self, member: Member) -> None:
        known = self._table.get(member.id)
        if known is None or (known.version < member.version and member.id != self._own_id):
            self._enter(member)

    def _enter(self, member: Member) -> None:
        super()._enter(member)
        if member.id == self._own_id and not (circle := self.circle.root).is_in_use:
            circle.note(member)

    def _publish(self, own: Member) -> None:
        if own.seat is not None or own.run:
            self._use()
        super()._publish(own)

    def bind(self, changed: Callable[[], None], spread: Spread) -> None:
        """See Membership."""

        def spread_if_used(ids: Collection[str], source: Peer | None) -> None:
            if self.circle.root.is_in_use:
                spread(ids, source)
            elif self._own_id in ids:
                spread((self._own_id,), source)

        super().bind(changed, spread_if_used)

    def greeting(self) -> Collection[str]:
        """See Membership."""
        if not self.circle.root.is_in_use:
            return (self._own_id,)
        self._use()
        return super().greeting()

    def get(self, peer_id: str) -> Member | None:
        """See Membership."""
        if self._is_complete:
            return self._table.get(peer_id)
        if peer_id in self._table:
            self._take(self.circle.root.records.get(peer_id, self.own))  # a former peer may have moved
        elif peer_id not in self._met:
            self._use()
        return self._table.get(peer_id)

    def learn(self, members: Iterable[Member], source: str = "") -> list[Member]:
        """See Membership."""
        self._use()
        return super().learn(members, source)

    def open(self) -> None:
        """See Membership."""
        self._use()
        super().open()

    def __iter__(self) -> Iterator[Member]:
        self._use()
        return super().__iter__()

    def __len__(self) -> int:
        self._use()
        return super().__len__()


def simulated_membership(transport: Transport, name: str, seat: int | None) -> Membership:
    """The table of a new node on a simulated network. Seats and relays need gossip from the start."""
    simulated = cast("Simulated", transport)
    own = Member(transport.peer_id, name, (), seat, simulated.start_time_ns())
    if seat is not None or isinstance(transport, Tunnelling):
        simulated.circle = None
        return Membership(own, restarted=False)
    members = LazyMembership(own)
    simulated.circle = members.circle
    return members
