"""Tells the users of an outlier, once for each episode. sums/outliers.py has the rule."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field, replace

from p2pfl.group.calls.identity import Position
from p2pfl.group.calls.results import StepResult
from p2pfl.group.calls.step_messages import StateVersion
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.sums.outliers import Excess
from p2pfl.sums.trees.fragments import FRAGMENTS
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = [
    "Episodes",
    "HostSitsOut",
    "OtherIsOutlier",
    "OutlierInMean",
    "OwnIsOutlier",
    "RoundSatOut",
    "SittingOut",
    "own_excess_words",
]  # fmt: skip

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


class OutlierInMean(Request[StateVersion], tag="group/outlier", reveals=Reveals.CALL):
    """The leader of a group without masks has found an outlier. Only that one is told its ratio."""

    round: int
    excess: Excess
    is_receiver: bool

    @property
    def warning(self) -> OwnIsOutlier | OtherIsOutlier:
        if self.is_receiver:
            return OwnIsOutlier(self.round, self.excess)
        return OtherIsOutlier(self.round, self.excess.part)


def own_excess_words(excess: Excess) -> str:
    """Describe the excess at this member, with its likely causes."""
    found = f"the change of this site's {excess.part} is about {excess.ratio:.3g} times as large as at the other sites"
    if excess.part == "weight":
        found = "this site's weight is over a thousand times that of all others together"
    elif excess.part == "numbers":
        found = "this site's model has numbers that are not finite, or too large to add"
    return f"{found}; check {_CAUSES[excess.part]}"


def _cure(warning: OwnIsOutlier | OtherIsOutlier) -> str:
    sentences = [] if warning.is_skipping else ['With outliers="skip" in rounds, such a site sits the round out']
    if warning.is_model_kept:
        sentences.append(f"`p2pfl export FOLDER --round {warning.round}` gives the model from before that round")
    return "".join(f". {each}" for each in sentences)


@dataclass(frozen=True, slots=True)
class OwnIsOutlier(Trouble):
    """This member's change has dominated a mean."""

    round: int
    excess: Excess
    is_skipping: bool = False
    """Whether that has happened in spite of outliers="skip"."""
    is_model_kept: bool = field(default=False, compare=False)
    """Whether the folder keeps the global model from before that mean."""

    def __str__(self) -> str:
        return f"WARNING: in round {self.round + 1}, {own_excess_words(self.excess)}{_cure(self)}"


@dataclass(frozen=True, slots=True)
class OtherIsOutlier(Trouble):
    """Another member's change has dominated a mean."""

    round: int
    part: str
    """See Excess."""
    is_skipping: bool = False
    is_model_kept: bool = field(default=False, compare=False)

    def __str__(self) -> str:
        found = f"the mean has changed the {self.part} far more than this site's training did, or than it usually does"
        if self.part == "weight":
            found = "other sites have thousands of times this site's weight"
        return f"WARNING: in round {self.round + 1}, {found}; check {_CAUSES[self.part]} at each site{_cure(self)}"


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
        self.keep_model: Callable[[StepResult], bool] = lambda _: False
        """See `OlderModels.keep_before_accident`."""
        self._node = node
        self._last: dict[Hashable, Position] = {}

    def warn_of_mean(self, warning: OwnIsOutlier | OtherIsOutlier, position: Position, before: StepResult) -> None:
        """`warn` of a mean that has the accident. `before`: the global model from which it has begun."""
        is_kept = before.rounds == warning.round and self.keep_model(before)  # a member may be behind its leader
        self.warn(replace(warning, is_model_kept=is_kept), position)

    def warn(self, event: Trouble, position: Position, about: Hashable = None) -> None:
        """`position`: this member's own, so that no peer can fill the log. `about`: the id of another member."""
        last = self._last.get(about)
        self._last[about] = position
        if last is None or last.stage != position.stage or position.round - last.round > _QUIET_ROUNDS:
            self._node.emit(event)
