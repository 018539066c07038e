"""Excludes clients that keep failing, and decides when they get another chance."""

from dataclasses import dataclass

from p2pfl.node.events import Event, Trouble
from p2pfl.text import with_pronoun

__all__ = ["Attendance", "ClientExcluded", "ClientReadmitted"]

_MAX_ROUNDS = 64


@dataclass(frozen=True, slots=True)
class ClientExcluded(Trouble):
    """A client that has failed in several rounds in a row is excluded from the next ones."""

    round: int
    peer: str
    rounds: int
    reason: str

    def __str__(self) -> str:
        rounds = f"{self.rounds} round{'s' * (self.rounds > 1)}"
        reason = with_pronoun(self.peer, self.reason)
        return f"{self.peer} is excluded for {rounds} after round {self.round}; last failure: {reason}"


@dataclass(frozen=True, slots=True)
class ClientReadmitted(Event):
    """A client that had been excluded has sent an update again."""

    round: int
    peer: str

    def __str__(self) -> str:
        return f"{self.peer} is back in round {self.round}"


class Attendance:
    """Counts consecutive failures, by seat.

    After `after` failures, a client is excluded for one round, after the next failure for two, then four, and so on:
    truncated binary exponential back-off (R. M. Metcalfe, D. R. Boggs: "Ethernet", CACM 19(7), 1976).

    >>> attendance = Attendance(after=2)
    >>> attendance.failed(7, round=0), attendance.failed(7, round=1)
    (0, 1)
    >>> attendance.admits(7, round=2), attendance.admits(7, round=3)
    (False, True)
    """

    def __init__(self, after: int) -> None:
        """`after`: 0 never excludes a client."""
        self._after = after
        self._failures: dict[int, int] = {}
        self._last_failed: dict[int, int] = {}  # the round of a client's last failure
        self._back: dict[int, int] = {}  # the round in which an excluded client is asked again

    def admits(self, seat: int, round: int) -> bool:
        """Whether the client may be asked in this round."""
        return self._back.get(seat, 0) <= round

    def failed(self, seat: int, round: int) -> int:
        """Count a failure, once in a round. Returns the number of rounds for which it excludes the client."""
        if self._last_failed.get(seat) == round:
            return 0
        self._last_failed[seat] = round
        failures = self._failures[seat] = self._failures.get(seat, 0) + 1
        if not self._after or failures < self._after:
            return 0
        rounds: int = min(2 ** (failures - self._after), _MAX_ROUNDS)
        self._back[seat] = round + 1 + rounds
        return rounds

    def exclude(self, seat: int, round: int) -> int:
        """Exclude a client at once, for the longest time. Returns the number of rounds; 0 if it is out already."""
        if not self._after or not self.admits(seat, round + _MAX_ROUNDS):
            return 0
        self._last_failed[seat] = round
        self._back[seat] = round + 1 + _MAX_ROUNDS
        return _MAX_ROUNDS

    def came(self, seat: int) -> bool:
        """Count a success. Returns whether the client had been excluded before."""
        self._failures.pop(seat, None)
        self._last_failed.pop(seat, None)
        return self._back.pop(seat, None) is not None
