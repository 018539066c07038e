"""The values from which the leader and the client of a seat are composed, whether the leader is fixed or elected."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl.rounds.server.aggregation import MakeAggregation
from p2pfl.rounds.server.best_personal import BestAnnouncer
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.profiles import ProfileCollector
from p2pfl.rounds.server.roll_call import Opening
from p2pfl.rounds.server.strategy import Strategy

if TYPE_CHECKING:
    from p2pfl.rounds.secure.session import SecAggContext

__all__ = ["SeatParts"]


@dataclass(frozen=True, slots=True)
class SeatParts:
    """A strategy with its wrappers, the way to add up updates, and the client that belongs to it."""

    strategy: Strategy
    aggregation: MakeAggregation
    client: Callable[[], Trainer]
    opening: Opening | None = None
    """The numbers of clients, if the course is open."""
    secrecy: SecAggContext | None = None
    profiles: ProfileCollector | None = None
    """Asks the clients what `course.ask` lists."""
    announcer: BestAnnouncer | None = None
    """Tells the clients when to keep their personal models."""
