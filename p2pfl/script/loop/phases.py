"""The phases of a member's open loop of rounds, each with the data that it needs.

    LoopEntered -> RoundTraining -> RoundAveraging
                        ^                |
                        +----------------+-- the mean is loaded, or its call has failed
                        +-- FragmentDue -+   with overlap
                        +-- RoundLost ---+
                        +- RoundDeferred +

`OpenLoop.next_round` leads to RoundTraining, and `average` out of it. `close` ends any phase.
"""

from dataclasses import dataclass

from p2pfl.script.backend.interface import DueFragment, PendingMean
from p2pfl.sums.vectors import Vector

__all__ = [
    "FragmentDue", "LoopClosed", "LoopEntered", "LoopPhase", "RoundAveraging", "RoundDeferred", "RoundLost",
    "RoundTraining",
]  # fmt: skip


@dataclass(frozen=True, slots=True)
class LoopEntered:
    """The member has the global model, and waits for its first round."""


@dataclass(frozen=True, slots=True)
class RoundTraining:
    """The script trains. With overlap, the mean of the round before is `pending` meanwhile."""

    number: int
    pending: PendingMean | None = None


@dataclass(frozen=True, slots=True)
class RoundAveraging:
    """The script has called `round.average`. A mean is `pending` until that call has received it."""

    number: int
    pending: PendingMean | None = None


@dataclass(frozen=True, slots=True)
class FragmentDue:
    """This round's fragment leaves when the next round begins."""

    number: int
    fragment: DueFragment


@dataclass(frozen=True, slots=True)
class RoundLost:
    """The mean of this round is lost. The member repeats it from its own `weights`; None: the model still has them."""

    number: int
    weights: Vector | None = None


@dataclass(frozen=True, slots=True)
class RoundDeferred:
    """The mean of this round waits for this member, which had no usable update. It gets the round after a pause."""

    number: int


@dataclass(frozen=True, slots=True)
class LoopClosed:
    """The loop has ended."""


LoopPhase = LoopEntered | RoundTraining | RoundAveraging | FragmentDue | RoundLost | RoundDeferred | LoopClosed
