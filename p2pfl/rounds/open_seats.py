"""The seats that train in an open course: any number of them, on a fixed number of parts of the data."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

__all__ = ["OpenSeats"]


@dataclass(frozen=True, slots=True)
class OpenSeats(Sequence[int]):
    """A sequence of the seats below `topology.n`, which also contains every higher seat. `index` gives a seat's part.

    >>> seats = OpenSeats(range(1, 4))
    >>> list(seats), 0 in seats, 70 in seats, [seats.index(seat) for seat in (1, 3, 4, 5)]
    ([1, 2, 3], False, True, [0, 2, 0, 1])
    """

    first: range

    def __getitem__(self, place: Any) -> Any:
        return self.first[place]

    def __iter__(self) -> Iterator[int]:
        return iter(self.first)

    def __len__(self) -> int:
        return len(self.first)

    def __contains__(self, seat: object) -> bool:
        return isinstance(seat, int) and seat >= self.first.start

    def index(self, seat: int, start: int = 0, stop: int | None = None) -> int:
        """The number of the part that a seat trains on. Raises ValueError for a seat that does not train."""
        if seat not in self:
            raise ValueError(f"seat {seat} does not train")
        return (seat - self.first.start) % len(self.first)
