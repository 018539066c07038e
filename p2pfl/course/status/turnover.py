"""Follows who comes and goes around one node of an open course, in bounded memory."""

import time
from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from p2pfl.host.monitoring.status import ChangeKind, MemberChange
from p2pfl.host.monitoring.words import short
from p2pfl.node.events import Event
from p2pfl.node.peer import Peer

__all__ = ["NeighbourNews", "TurnoverLog"]

_MAX_CHANGES = 12
_MAX_FORMER = 6
_OF_CLIENTS = {"joined": "joined", "left": "has left", "lost": "was lost", "parted": "gave up its seat"}
_OF_NEIGHBOURS = _OF_CLIENTS | {"joined": "became a neighbour", "parted": "is no longer a neighbour"}


@dataclass(frozen=True, slots=True)
class NeighbourNews(Event):
    """A node has become a neighbour, has left, or was lost."""

    text: str

    def __str__(self) -> str:
        return self.text


class TurnoverLog:
    """The present partners of a node, the latest changes among them, and the number of all changes."""

    def __init__(self) -> None:
        self.changes: deque[MemberChange] = deque(maxlen=_MAX_CHANGES)
        """Newest first."""
        self.counts: Counter[ChangeKind] = Counter()
        self.former: dict[int, str] = {}
        """The names of the latest partners that have gone, by seat."""
        self.present: Mapping[int, Peer] = {}
        self._names: dict[int, str] = {}  # of those; a node forgets the records of others

    def update(
        self, present: Mapping[int, Peer], name_of: Callable[[int], str], round: int, *, neighbours: bool
    ) -> list[MemberChange]:
        """Compare the partners, given by seat, with those before. Returns the changes."""
        found: list[tuple[ChangeKind, int, str]] = []
        removed: set[int] = set()
        for seat, peer in self.present.items():
            if present.get(seat) is not peer:
                name = self.former[seat] = self._names.pop(seat)
                if peer.removed:
                    removed.add(seat)
                parted = peer.connected or peer.removed
                found.append(("parted" if parted else "left" if peer.has_left else "lost", seat, name))
        for seat, peer in present.items():
            if self.present.get(seat) is not peer:
                name = self._names[seat] = name_of(seat)
                found.append(("joined", seat, name))
                self.former.pop(seat, None)
        self.present, self.former = present, dict([*self.former.items()][-_MAX_FORMER:])
        words, now = _OF_NEIGHBOURS if neighbours else _OF_CLIENTS, time.time()
        new = []
        for kind, seat, name in found:
            what = "was removed" if kind == "parted" and seat in removed else words[kind]
            new.append(MemberChange(now, round, kind, seat, f"{short(name)} {what}"))
        self.changes.extendleft(new)
        self.counts.update(change.kind for change in new)
        return new
