"""Tells the users of an outlier that sits out, once for each episode. sums/outliers.py has the rule."""

from collections.abc import Hashable
from dataclasses import dataclass

from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.peer_protocol.calls.identity import Position
from p2pfl.sums.outliers import Excess
from p2pfl.sums.trees.fragments import FRAGMENTS
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals

__all__ = ["Episodes", "HostSitsOut", "RoundSatOut", "SittingOut", "own_excess_words"]

_QUIET_ROUNDS = FRAGMENTS  # end an episode; with overlap, a spoilt tensor travels only once in so many
_CAUSES = {
    "weight": "the weight in round.average",
    "parameters": "the learning rate, the number of steps and the scale of the inputs",
    "buffers": "the scale of the inputs, and running statistics such as those of batch normalisation",
    "numbers": "the learning rate, the scale of the inputs and the weight in round.average",
}


class SittingOut(Message, tag="group/sitting-out", reveals=Reveals.CALL):
    """The sender has withdrawn from the mean of this round. It tells each member, since a leader might not."""

    round: int


def own_excess_words(excess: Excess) -> str:
    """Describe the excess at this member, with its likely causes."""
    found = f"the change of this site's {excess.part} is about {excess.ratio:.3g} times as large as at the other sites"
    if excess.part == "weight":
        found = "this site's weight is over a thousand times that of all others together"
    elif excess.part == "numbers":
        found = "this site's model has numbers that are not finite, or too large to add"
    return f"{found}; check {_CAUSES[excess.part]}"


@dataclass(frozen=True, slots=True)
class RoundSatOut(Trouble):
    """This member has withdrawn from a mean as an outlier."""

    round: int
    excess: Excess

    def __str__(self) -> str:
        return (
            f"WARNING: this site sits out round {self.round + 1}, and each later round in which it is an outlier, and "
            f"loads the mean of the other sites, because {own_excess_words(self.excess)}"
        )


@dataclass(frozen=True, slots=True)
class HostSitsOut(Trouble):
    """Another member has withdrawn from a mean as an outlier."""

    round: int
    host: str

    def __str__(self) -> str:
        return (
            f"WARNING: {self.host} sits out round {self.round + 1}, because its update or its weight is far larger "
            "than at the other sites. That site's log names the cause, and it is counted again once that is fixed"
        )


class Episodes:
    """Drops a warning if the last one about the same member has come within a few rounds, told or not."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._last: dict[Hashable, Position] = {}

    def warn(self, event: Trouble, position: Position, about: Hashable = None) -> None:
        """`position`: this member's own, so that no peer can fill the log. `about`: the id of another member."""
        last = self._last.get(about)
        self._last[about] = position
        if last is None or last.stage != position.stage or position.round - last.round > _QUIET_ROUNDS:
            self._node.emit(event)
