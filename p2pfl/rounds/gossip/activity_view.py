"""Tracks which nodes are active in a sampled course, and computes which of them are the sample of a round.

M. de Vos, A. Dhasade, A.-M. Kermarrec, E. Lavoie, J. Pouwelse, R. Sharma: "Decentralized Learning Made Practical with
Client Sampling", 2023, https://arxiv.org/abs/2302.13837. No clock, no I/O.
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from p2pfl.errors import RemoteProtocolError

__all__ = ["ActivityView", "SharedView", "sampled"]

_MAX_PRESENCE = 1 << 20


@dataclass(frozen=True, slots=True)
class SharedView:
    """A node's view as it is sent. Both lists have one entry per seat."""

    rounds: tuple[int, ...]
    """The last round, from 0, in which each node was active."""
    presence: tuple[int, ...]
    """The number of times that each node has joined or left. An odd number means that it takes part."""


class ActivityView:
    """One node's knowledge of all others.

    Merging takes the larger of each number, so order and repetition do not matter.

    Deviation from the paper: only a node itself can announce that it has left. So it tells all nodes, and nobody can
    remove another node from the samples.
    """

    def __init__(self, n: int, own: int) -> None:
        """Start with all `n` seats joined and no activity. `own` is the seat of this node."""
        self._own = own
        self._rounds = [0] * n
        self._presence = [1] * n

    @property
    def round(self) -> int:
        """The highest round in which any node was active."""
        return max(self._rounds)

    @property
    def seen(self) -> SharedView:
        """The view, in the form in which it is sent."""
        return SharedView(tuple(self._rounds), tuple(self._presence))

    def note(self, seat: int, round: int) -> None:
        """Record that a node was active in this round."""
        self._rounds[seat] = max(self._rounds[seat], round)

    def join(self, seat: int, round: int) -> None:
        """Record that a node takes part, possibly again."""
        self._presence[seat] |= 1
        self.note(seat, round)

    def leave(self, seat: int) -> None:
        """Record that a node has left, until it joins again."""
        self._presence[seat] += self._presence[seat] % 2

    def merge(self, other: SharedView, teller: int, most: int) -> bool:
        """Merge the view of the node in seat `teller`.

        Returns whether this node must announce again that it takes part.

        That is necessary if it had left before a restart and has forgotten it. Raises RemoteProtocolError for a wrong
        number of seats, and for rounds beyond `most`.
        """
        fits = len(other.rounds) == len(self._rounds) and len(other.presence) == len(self._presence)
        odd = not fits or min(*other.rounds, *other.presence) < 0 or max(other.presence) > _MAX_PRESENCE
        if odd or max(other.rounds) > most:
            raise RemoteProtocolError(
                f"received a view that does not match {len(self._rounds)} seats and {most + 1} rounds"
            )
        self._rounds = [*map(max, self._rounds, other.rounds, strict=True)]
        self._presence[teller] = max(self._presence[teller], other.presence[teller])
        heard, known = other.presence[self._own], self._presence[self._own]
        # the limit leaves room to join and leave, even after a wrong value
        if known % 2 == 0 or not known < heard <= _MAX_PRESENCE // 2:
            return False
        self._presence[self._own] = heard | 1
        return True

    def active(self, round: int, within: int) -> list[int]:
        """The nodes that take part and were active in the last `within` rounds before this one; 0: at any time."""
        return [
            seat
            for seat, (last, presence) in enumerate(zip(self._rounds, self._presence, strict=True))
            if presence % 2 and (not within or last >= round - within)
        ]


def sampled(seats: Iterable[int], round: int) -> Sequence[int]:
    """Order seats by H(seat, round). The first s of them are the sample of the round, and every node computes the same.

    >>> sampled(range(6), 0)[:3], sampled(range(6), 1)[:3]
    ([1, 5, 3], [3, 4, 2])
    """
    return sorted(seats, key=lambda seat: hashlib.blake2b(f"{seat}-{round}".encode(), digest_size=16).digest())
