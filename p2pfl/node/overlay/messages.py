"""The messages and events of the overlay."""

from dataclasses import dataclass
from enum import StrEnum

from p2pfl.errors import ImpossibleValue
from p2pfl.node.credentials.records import Member, Roster
from p2pfl.node.events import Trouble
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["PeerSample", "SeatShared", "Shuffle", "Shuffled", "Unlink", "Unlinked", "Wish"]


@dataclass(frozen=True, slots=True)
class PeerSample:
    """The sender's record and a few others that it knows, with its number of neighbours."""

    members: list[Member]
    ages: list[int]
    """For each record, the turns of upkeep since its node was known to be alive."""
    near: list[str]
    """See Roster."""
    links: int
    begun: bool
    """Whether the course has begun."""

    def __post_init__(self) -> None:
        Roster(self.members, self.near)  # checks the limits
        if len(self.ages) != len(self.members) or min(self.ages, default=0) < 0:
            raise ImpossibleValue("each record of a sample needs an age that is not negative")
        if self.links < 0:
            raise ImpossibleValue(f"links is {self.links}; it must not be negative")


class Wish(StrEnum):
    """The purpose of a Shuffle."""

    SAMPLE = "sample"  # the sender is a neighbour already
    LINK = "link"  # it wants to become one
    FIRST_LINK = "first link"  # and it has no other


class Shuffled(Message, reveals=Reveals.NODE):
    """The answer to Shuffle. `linked`: the sender counts the receiver as its neighbour."""

    sample: PeerSample
    linked: bool


class Shuffle(Request[Shuffled], reveals=Reveals.NODE):
    """Offers a sample of nodes in exchange for one of the receiver's."""

    sample: PeerSample
    wish: Wish


class Unlinked(Message, reveals=Reveals.NOTHING):
    """The answer to Unlink: the sender needs the link no more, so the receiver may close it."""


class Unlink(Request[Unlinked], reveals=Reveals.NOTHING):
    """The sender is no longer a neighbour, and will send nothing more."""


@dataclass(frozen=True, slots=True)
class SeatShared(Trouble):
    """Another node claims the seat of this one, so the two cannot be neighbours."""

    peer: str
    seat: int

    def __str__(self) -> str:
        return f"{self.peer} has seat {self.seat} too, so it cannot be a neighbour; give one of the two another --seat"
