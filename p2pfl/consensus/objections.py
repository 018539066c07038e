"""A member's refusal of a state that does not follow from its round's sum, and what the leader does about it.

One refusal proves nothing, since the member that refuses may be the one that computes wrongly. So only the count
decides: a leader gives way once the voters that are left are no quorum.
"""

from collections.abc import Callable
from dataclasses import dataclass

from p2pfl.errors import CourseError
from p2pfl.node.events import SeatEvent, Trouble
from p2pfl.text import joined

__all__ = ["LeaderRefused", "StateDiffers", "StateRefused", "StateRepaired", "StateTaken"]


class StateRefused(CourseError):
    """The leader's state does not follow from the committed one, or this member cannot check that."""


@dataclass(frozen=True, slots=True)
class StateDiffers(Trouble):
    """This node refuses what a leader has made of a round. Either may be at fault. Rounds count from 1."""

    round: int
    peer: str
    names: str

    def __str__(self) -> str:
        return (
            f"WARNING: this node refuses round {self.round} of {self.peer}, which is wrong or unproven in "
            f"{self.names}; if most peers do, another one leads"
        )


@dataclass(frozen=True, slots=True)
class LeaderRefused(Trouble, SeatEvent):
    """This node gives up the lead, because the voters in these seats refuse its round. Rounds count from 1."""

    round: int
    seats: tuple[int, ...]

    def __str__(self) -> str:
        return self._sentence(f"seats {', '.join(map(str, self.seats))}")

    def line(self, name: Callable[[int], str]) -> str:
        return self._sentence(joined([name(seat) for seat in self.seats]))

    def _sentence(self, voters: str) -> str:
        return (
            f"WARNING: this node no longer leads, because {voters} get another result for round {self.round}; test "
            "this host's memory, and that the state() of an algorithm of your own is complete"
        )


@dataclass(frozen=True, slots=True)
class StateTaken(Trouble):
    """A quorum has committed another state than this node has made, so it goes on with theirs. Rounds count from 1."""

    round: int
    names: str

    def __str__(self) -> str:
        return (
            f"WARNING: this node's own result for round {self.round} differs in {self.names} from the one that most "
            "peers have signed, so it takes theirs; test this host's memory"
        )


@dataclass(frozen=True, slots=True)
class StateRepaired(Trouble):
    """A state has changed in this node's memory, and a peer has given it again."""

    names: str

    def __str__(self) -> str:
        return f"WARNING: {self.names} had changed in memory, and was fetched again; test this host's memory"
