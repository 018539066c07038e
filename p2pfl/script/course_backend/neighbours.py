"""Tells a program's own roles which nodes are next to theirs, and which site each one is."""

from functools import cached_property

from p2pfl.course.building.seats import build_topology
from p2pfl.node.peer import Peer
from p2pfl.script.course_backend.run.meeting import ScriptMeeting

__all__ = ["Neighbours"]


class Neighbours:
    """Nodes claim their seats only when the rounds begin. Until then, only the hub's word tells them."""

    def __init__(self, meeting: ScriptMeeting) -> None:
        self._meeting = meeting
        self._node = meeting.node
        self._course = meeting.course

    @cached_property
    def _indexes(self) -> dict[int | None, int]:
        return {seat: index for index, seat in enumerate(self._course.site_seats)}

    def index_of(self, peer_id: str) -> int | None:
        """See `Peer.index`."""
        return self._indexes.get(self._seat_of(peer_id))

    def _seat_of(self, peer_id: str) -> int | None:
        facts = self._meeting.home.facts
        if peer_id == facts.hub:
            return 0
        if peer_id in facts.members:
            return facts.members.index(peer_id)
        return self._meeting.seat_of(self._node.peer(peer_id))

    @property
    def _seats(self) -> set[int]:
        """Read it only once this node has its seat. A site of a hierarchy gets the server, which outlasts any edge."""
        own = self._meeting.seat
        if self._course.has_server:
            return {0} if own else set(self._course.sites) - {0}
        return self._seats_in_gossip

    @cached_property
    def _seats_in_gossip(self) -> set[int]:
        graph = build_topology(self._course.config()).union
        return {*graph.neighbors(self._meeting.seat), *graph.senders(self._meeting.seat)}

    @property
    def linked(self) -> list[Peer]:
        """See `Group.neighbours`."""
        by_seat = {self._seat_of(peer.id): peer for peer in self._node.peers}
        return [by_seat[seat] for seat in sorted(self._seats) if seat in by_seat]

    def dial_missing(self) -> bool:
        """Dial the neighbours that have no link yet. Returns whether a run that has not begun still lacks any."""
        facts = self._meeting.home.facts
        if facts.rounds is not None or len(self.linked) == len(self._seats):
            return False
        for seat, peer_id in enumerate(facts.members):
            member = self._node.members.get(peer_id)
            if seat in self._seats and member is not None:
                self._node.dialler.want_peer(member)
        return True
