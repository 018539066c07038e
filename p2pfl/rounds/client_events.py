"""The events of nodes that join, leave or catch up with a course. This module does not need torch."""

from dataclasses import dataclass

from p2pfl.node.events import Event, Trouble

__all__ = ["CaughtUp", "ClientJoined", "ClientLeft", "ModelOverflowed", "RoundMissed", "StoppedEarly"]


@dataclass(frozen=True, slots=True)
class ClientJoined(Event):
    """A client of an open course takes part from now on."""

    peer: str
    seat: int

    def __str__(self) -> str:
        return f"{self.peer} takes part, in seat {self.seat}"


@dataclass(frozen=True, slots=True)
class RoundMissed(Trouble):
    """The server or leader has stopped waiting for this site's update. Rounds count from 1."""

    round: int
    seconds: float

    def __str__(self) -> str:
        return (
            f"round {self.round} goes on without this site, whose update had not come after {self.seconds:.0f} s; "
            "if that happens again, check whether its training hangs, or set a longer course.deadline_seconds "
            "(patience= in a script)"
        )


@dataclass(frozen=True, slots=True)
class StoppedEarly(Event):
    """A node in gossip runs no more than these rounds, although its neighbours may."""

    rounds: int

    def __str__(self) -> str:
        return f"stops early, after round {self.rounds}"


@dataclass(frozen=True, slots=True)
class ClientLeft(Event):
    """A client of an open course has said goodbye, or has been cut off for too long. It may join again."""

    peer: str
    seat: int

    def __str__(self) -> str:
        return f"{self.peer} no longer takes part"


@dataclass(frozen=True, slots=True)
class CaughtUp(Event):
    """The node was several rounds behind, and continues in the round of a neighbour. Rounds count from 1."""

    behind: int
    round: int
    peer: str

    def __str__(self) -> str:
        if self.behind == 1:
            return f"joins in round {self.round} with the model of {self.peer}"
        return f"was in round {self.behind}, continues in round {self.round} with the model of {self.peer}"


@dataclass(frozen=True, slots=True)
class ModelOverflowed(Event):
    """A server's next model was not finite, although all updates were. Rounds count from 1."""

    round: int

    def __str__(self) -> str:
        return f"the server's model has overflowed in round {self.round}"
