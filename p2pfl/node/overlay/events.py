"""The event of an overlay that every observer knows. They import it without the messages."""

from dataclasses import dataclass

from p2pfl.node.events import Event

__all__ = ["NeighboursChanged"]


@dataclass(frozen=True, slots=True)
class NeighboursChanged(Event):
    """The node has gained or lost a neighbour in an open course. `seats`: those that it has now."""

    seats: tuple[int, ...]

    def __str__(self) -> str:
        return f"neighbours: seats {', '.join(map(str, self.seats))}" if self.seats else "no neighbours"
