"""The events of elections. Observers import them without the messages of voters."""

from collections.abc import Callable
from dataclasses import dataclass

from p2pfl.node.events import Event, SeatEvent
from p2pfl.text import joined

__all__ = ["LeaderElected", "LeaderStalled", "VotersChanged"]


@dataclass(frozen=True, slots=True)
class LeaderElected(SeatEvent):
    """A node leads from now on, as far as this node knows."""

    term: int
    seat: int

    def __str__(self) -> str:
        return f"seat {self.seat} leads in term {self.term}"

    def line(self, name: Callable[[int], str]) -> str:
        return f"{name(self.seat)} leads in term {self.term}"


@dataclass(frozen=True, slots=True)
class LeaderStalled(Event):
    """This node gives up the lead, because its own work has not moved for so long."""

    seconds: float

    def __str__(self) -> str:
        return f"this node lets another one lead, because its own work has not ended after {self.seconds:.0f} s"


@dataclass(frozen=True, slots=True)
class VotersChanged(SeatEvent):
    """A committed round of an open course has named other voters."""

    seats: tuple[int, ...]
    quorum: int

    def __str__(self) -> str:
        return f"seats {', '.join(map(str, self.seats))} vote from now on, and a round needs {self.quorum} of them"

    def line(self, name: Callable[[int], str]) -> str:
        voters = joined([name(seat) for seat in self.seats], len(self.seats))
        return f"the voters are {voters} from now on, and a round needs {self.quorum} of them"
