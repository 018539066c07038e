"""What the status needs to know about a course and one seat in it. Nothing here needs torch."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from p2pfl.course.shape import CourseShape
from p2pfl.host.monitoring.status import Viewpoint
from p2pfl.rounds.endless import planned_rounds

if TYPE_CHECKING:
    from p2pfl.course.status.census import PeerWatch
    from p2pfl.privacy.account import Account
    from p2pfl.rounds.server.round_rules import RoundRules
    from p2pfl.topology.schedule import Schedule

__all__ = ["CourseFacts"]


@dataclass(slots=True, kw_only=True)
class CourseFacts:
    """A course as one seat sees it. The defaults describe a node that has no course yet."""

    tables: Mapping[str, Any] = field(default_factory=dict)
    """The course file."""
    seat: int = 0
    seats: int = 0
    learners: int = 0
    view: Viewpoint = "none"
    above: int | None = None
    """The seat that gets this node's updates."""
    below: Sequence[int] = ()
    """The seats whose updates this node gets: its clients, or its neighbours."""
    rounds: int = 0
    in_step: bool = True
    """Whether a round waits for the updates of certain nodes."""
    rotates: bool = False
    """Whether only a few nodes work in each round, and the others do not hear of it."""
    topology: Schedule | None = None
    rules: RoundRules | None = None
    account: Account | None = None
    voided_by: str = ""
    """See PrivacyReport."""
    mixing_weights: Callable[[], Mapping[int, float]] = dict
    peers: PeerWatch | None = None
    """Only in a course among peers."""
    measures_here: bool = False
    """Whether this peer measures the common model on its own data; see MeasuredLocally."""
    is_of_script: bool = False
    """Whether the course serves a `Group`. Its calls need all sites, also between rounds and after the last one."""

    @classmethod
    def of_client(cls, tables: Mapping[str, Any], seat: int) -> CourseFacts:
        """The facts at a client of seat 0 that does not build the course. It does not read topology files."""
        shape = CourseShape(tables)
        seats = 0 if shape.topology_file or shape.is_open else shape.topology_n
        return cls(
            tables=tables,
            seat=seat,
            seats=seats,
            learners=max(0, seats - (not shape.settings.server_trains)),
            view="client",
            above=0,
            rounds=planned_rounds(shape.settings.rounds),
        )

    @property
    def shape(self) -> CourseShape:
        """The description of the course."""
        return CourseShape(self.tables)

    @property
    def is_open(self) -> bool:
        """Whether nodes come and go. `seats` and `learners` are then 0, and `below` has only those that are here."""
        return self.shape.is_open

    @property
    def noun(self) -> str:
        """What the nodes send."""
        return "model" if self.view == "gossip" and self.shape.kind.trains else self.shape.kind.sent

    @property
    def only_models(self) -> bool:
        """Whether the algorithm is known to send only models and metrics. The user's own may send anything."""
        shape = self.shape
        return ":" not in shape.algorithm and not shape.is_flower_app and shape.flow in ("server", "peers")

    @property
    def partners(self) -> Sequence[int]:
        """The seats to which this node needs links."""
        return self.below if self.above is None else (self.above, *self.below)

    def follow_sites(self, seats: Sequence[int]) -> None:
        """Note the seats that train on a star whose sites join and retire."""
        self.learners = len(seats)
        if self.view == "server":
            self.below = [seat for seat in seats if seat != self.seat]
            self.seats = len(self.below) + 1
        else:
            self.seats = max(seats, default=0) + 1

    def follow(self, leader: int) -> None:
        """Note the seat that leads."""
        if leader == self.seat:
            self.view, self.above, self.below = "server", None, [seat for seat in range(self.seats) if seat != leader]
        else:
            self.view, self.above, self.below = "client", leader, ()
