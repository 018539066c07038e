"""The ways of the pieces of one request, without I/O.

The receivers stand in a square. The request is cut into one piece for each column. The leader gives each piece to the
head of its column, the head gives it to the rest of the column, and everybody gives it to its row. So a piece makes
at most three hops, a head sends about two copies of the request, and the leader and all others about one.
"""

import math
from collections.abc import Iterable, Sequence

from p2pfl.errors import ImpossibleValue

__all__ = ["Runs", "SpreadGrid", "check_runs", "numbers_in", "runs_of"]

Runs = list[tuple[int, int]]
"""Sorted numbers, as the start and stop of each stretch without a gap. Seats have few gaps, so this is short."""

_MAX_NUMBERS = 1 << 16


def runs_of(numbers: Iterable[int]) -> Runs:
    """The runs of distinct numbers."""
    runs: Runs = []
    for number in sorted(numbers):
        start = runs.pop()[0] if runs and runs[-1][1] == number else number
        runs.append((start, number + 1))
    return runs


def numbers_in(runs: Runs) -> list[int]:
    """The numbers of checked runs, in order."""
    return [number for start, stop in runs for number in range(start, stop)]


def check_runs(runs: Runs) -> None:
    """Raise ImpossibleValue for runs that `runs_of` cannot have made from the seats of a group."""
    edges = [edge for run in runs for edge in run]
    is_sorted = edges == sorted(set(edges)) and min(edges, default=0) >= 0
    if not is_sorted or sum(stop - start for start, stop in runs) > _MAX_NUMBERS:
        raise ImpossibleValue("a list of members is not sorted, or is too long")


class SpreadGrid:
    """The receivers of one request, by seat. Pieces are numbered as the columns."""

    def __init__(self, seats: Sequence[int], digest: bytes) -> None:
        """The hash of the request chooses the heads, so that they change from one request to the next."""
        first = int.from_bytes(digest, "little") % len(seats)
        self._seats = [*seats[first:], *seats[:first]]
        self.width = math.isqrt(len(seats) - 1) + 1
        """The number of pieces."""

    @property
    def heads(self) -> list[int]:
        """The seat to which the leader gives each piece."""
        return self._seats[: self.width]

    def column(self, seat: int) -> int:
        """The piece that this seat passes on."""
        return self._seats.index(seat) % self.width

    def sources(self, seat: int) -> list[int | None]:
        """The seat from which this one gets each piece; None for the leader."""
        place = self._seats.index(seat)
        places = (self._source(place, piece) for piece in range(self.width))
        return [None if each is None else self._seats[each] for each in places]

    def targets(self, seat: int) -> list[int]:
        """The seats to which this one gives the piece of its column."""
        place = self._seats.index(seat)
        return [other for at, other in enumerate(self._seats) if self._source(at, place % self.width) == place]

    def _source(self, place: int, piece: int) -> int | None:
        if place % self.width == piece:
            return None if place == piece else piece
        beside = place - place % self.width + piece
        return beside if beside < len(self._seats) else beside - self.width  # the last row may be short
