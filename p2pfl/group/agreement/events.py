"""The events of elections. Observers import them without the messages of voters."""

from __future__ import annotations

from dataclasses import dataclass

from p2pfl.node.events import Event

__all__ = ["LeaderElected", "LeaderStalled", "VotersChanged"]


@dataclass(frozen=True, slots=True)
class LeaderElected(Event):
    """A node leads from now on, as far as this node knows."""

    term: int
    seat: int

    def __str__(self) -> str:
        return f"seat {self.seat} leads in term {self.term}"


@dataclass(frozen=True, slots=True)
class LeaderStalled(Event):
    """This node gives up the lead, because its own work has not moved for so long."""

    seconds: float

    def __str__(self) -> str:
        return f"this node lets another one lead, because its own work has not ended after {self.seconds:.0f} s"


@dataclass(frozen=True, slots=True)
class VotersChanged(Event):
    """A committed round of an open course has named other voters."""

    seats: tuple[int, ...]
    quorum: int

    def __str__(self) -> str:
        return f"seats {', '.join(map(str, self.seats))} vote from now on, and a round needs {self.quorum} of them"
