"""A deadline that adapts to the time that rounds take; see `course.deadline`.

D. Chen et al.: "FS-REAL: Towards Real-World Cross-Device Federated Learning", KDD 2023,
https://arxiv.org/abs/2303.13363. Its server doubles the time and repeats the round if too few updates came, and takes
off five seconds after five good rounds. Deviations: this takes off a tenth, which suits every scale, and more if the
five rounds were much shorter. Tenths alone would need 200 rounds to correct a start that is 100 times too long.
"""

from dataclasses import dataclass

from p2pfl.node.events import Event
from p2pfl.rounds.algorithm import RoleState

__all__ = ["AdaptiveDeadline", "DeadlineDoubled"]

_GOOD_ROUNDS = 5
_SHORTER = 0.9
_MARGIN = 1.5  # over the longest of the good rounds
_LEAST_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class DeadlineDoubled(Event):
    """Too few updates came before an adaptive deadline. The server asks again, with twice the time."""

    round: int
    updates: int
    seconds: float

    def __str__(self) -> str:
        return f"round {self.round} had only {self.updates} updates in time; it is repeated with {self.seconds:.3g} s"


class AdaptiveDeadline:
    """The deadline of the next round, in `seconds`.

    >>> deadline = AdaptiveDeadline(50.0)
    >>> deadline.double()
    >>> for _ in range(5):
    ...     deadline.met(80.0)
    >>> deadline.seconds
    90.0
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._good, self._longest = 0, 0.0  # the good rounds since the last change, and the time of the longest

    def double(self) -> None:
        """Record that the time ran out with too few updates."""
        self.seconds, self._good, self._longest = 2 * self.seconds, 0, 0.0

    def met(self, seconds: float) -> None:
        """Record a round that had enough updates, and took so long."""
        self._good, self._longest = self._good + 1, max(self._longest, seconds)
        if self._good == _GOOD_ROUNDS:
            shorter = min(_SHORTER * self.seconds, _MARGIN * self._longest)
            self.seconds, self._good, self._longest = max(shorter, min(self.seconds, _LEAST_SECONDS)), 0, 0.0

    def state(self) -> RoleState:
        return {"deadline": self.seconds, "good_rounds": self._good, "longest_round": self._longest}

    def resume(self, state: RoleState) -> None:
        self.seconds, self._good = float(state["deadline"]), int(state["good_rounds"])
        self._longest = float(state["longest_round"])
