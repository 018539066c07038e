"""Keeps track of the sites of a star while they join and retire. In any other course, all sites always count.

A site is *outside* from its arrival in a running loop, and from its retirement, until a mean has it. The server gives
it the models while it is linked, but no pooled call of a round waits for it, and nobody is warned that it is missing.
"""

from collections.abc import Callable, Collection

from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.run.record import RunHome
from p2pfl.text import plain

__all__ = ["SiteRoster"]


class SiteRoster:
    """The server decides, and the sites adopt its news."""

    def __init__(self, node: Node, course: ScriptCourse, home: RunHome, may_retire: Callable[[Peer], bool]) -> None:
        """`may_retire`: whether the goodbye of a site lets the others go on at once."""
        self.may_retire = may_retire
        self._node = node
        self._course = course
        self._home = home
        self._linked: dict[int, Peer] = {}
        self._leaving: set[int] = set()  # They have retired since the last mean, which stores that.
        course.grow_to(home.facts.size)
        node.members.name_of_seat = self._name_of_seat

    def _name_of_seat(self, seat: int) -> str:
        """It is the same at all nodes and after a restart, also for a site that is away, so the history uses it."""
        names = self._home.facts.names
        usual = self._course.name_of_seat(seat)
        return names.get(seat) or (f"{usual} (seat {seat})" if usual in names.values() else usual)

    def note_name(self, seat: int, peer_id: str) -> None:
        """At the hub: store the name of the node in a seat, unless the seat implies it."""
        member = self._node.members.get(peer_id)
        name = "" if member is None else plain(member.name)
        usual = self._course.name_of_seat(seat)
        names = {other: each for other, each in self._home.facts.names.items() if other != seat}
        if name not in ("", usual):
            names[seat] = f"{name} ({usual})" if name in names.values() else name
        self._home.update(names=dict(sorted(names.items())))

    def adopt(self, size: int, outside: Collection[int]) -> None:
        """Store the number of the run's indexes, and the seats that are outside."""
        if self._course.shape.can_grow:
            self._course.grow_to(size)
            self._home.update(size=len(self._course.sites), outside=tuple(sorted(outside)))

    def note_seat(self, seat: int) -> None:
        """Count a seat that the server has given. A site that comes before the loop begins it with the others."""
        course = self._course
        if seat not in course.site_seats:
            return
        size = course.site_seats.index(seat) + 1
        outside = {*self._home.facts.outside, *course.site_seats[len(course.sites) : size]}
        if self._home.facts.rounds is None:
            outside.discard(seat)
        self.adopt(size, outside)

    def note_link(self, seat: int, peer: Peer) -> None:
        """Follow a site that is in this run, so that its goodbye is noticed."""
        if peer.connected:
            self._linked[seat] = peer

    def note_mean(self, seats: Collection[int]) -> None:
        """Let the sites of a mean count from now on, and store who has retired."""
        if seats:
            # A site may retire after it has sent its update, so the mean does not undo that.
            self.adopt(0, self.outside.difference(seats) | self._leaving)
            self._leaving = set()

    @property
    def outside(self) -> set[int]:
        """The seats for which nobody waits."""
        self._look()
        return self._leaving.union(self._home.facts.outside)

    @property
    def expected(self) -> list[int]:
        """All other seats of sites."""
        outside = self.outside
        return [seat for seat in self._course.sites if seat not in outside]

    def in_rounds(self) -> list[int]:
        """The seats that the server asks to train."""
        outside = self.outside
        return [seat for seat in self._course.sites if seat not in outside or self._node.at(seat) is not None]

    def _look(self) -> None:
        for seat in [seat for seat, peer in self._linked.items() if not peer.connected]:
            peer = self._linked.pop(seat)
            if peer.has_left and self.may_retire(peer):
                self._leaving.add(seat)
        # If all have stopped, so has the run. They return one by one, and the first must wait for the others.
        if self._leaving and not self._linked.keys() - self._home.facts.outside:
            self._leaving = set()
