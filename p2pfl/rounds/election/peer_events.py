"""The events of a course among peers that observers import without torch."""

from collections.abc import Callable
from dataclasses import dataclass, field

from p2pfl.errors import DiskFault
from p2pfl.node.events import Event, SeatEvent, Trouble
from p2pfl.text import joined, plain

__all__ = ["LeaderCannotSave", "MeasuredLocally", "SlowPeersChanged"]


@dataclass(frozen=True, slots=True)
class LeaderCannotSave(Trouble):
    """This node cannot save a round, and so cannot propose it. Another node takes the lead."""

    reason: str
    disk: DiskFault = field(default="", kw_only=True, repr=False)
    """The state of this host's disk, if that is the cause."""

    def __str__(self) -> str:
        return f"WARNING: this node gives up the lead, because it cannot save the round: {self.reason}"


@dataclass(frozen=True, slots=True)
class MeasuredLocally(Event):
    """A peer has measured the common model after a round (from 1) on its own data. No other node learns the result."""

    round: int
    metrics: dict[str, float]

    def __str__(self) -> str:
        shown = "  ".join(f"{plain(name)} {value:.4f}" for name, value in self.metrics.items())
        return f"measured here after round {self.round}: {shown}"


@dataclass(frozen=True, slots=True)
class SlowPeersChanged(SeatEvent):
    """The leader finds that these peers are slow, and no others."""

    seats: tuple[int, ...]

    def __str__(self) -> str:
        return f"slow seats: {', '.join(map(str, self.seats)) or 'none'}"

    def line(self, name: Callable[[int], str]) -> str:
        return f"slow peers: {joined([name(seat) for seat in self.seats]) or 'none'}"
