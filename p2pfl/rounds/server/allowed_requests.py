"""The requests that a course has for its clients. They refuse all others. This module does not need torch."""

from dataclasses import dataclass

from p2pfl.bounds import ENDLESS
from p2pfl.errors import CourseError

__all__ = ["AllowedRequests"]


@dataclass(frozen=True, slots=True)
class AllowedRequests:
    """The requests that a client answers; by default all."""

    rounds: int | None = None
    """The number of rounds in which it trains; None: any."""
    evaluates: bool = True
    endless: bool = False
    """Whether no result will come, so that the client keeps the newest model."""

    @classmethod
    def of(cls, algorithm: str, rounds: int, evaluate: str, *, noisy: bool = False) -> AllowedRequests:
        """The duties for these settings of [course]. Without noise, a user's own algorithm may ask for anything."""
        if ":" in algorithm and not noisy:
            return cls(endless=rounds >= ENDLESS)
        return cls(rounds, evaluate in ("clients", "both"), rounds >= ENDLESS)

    def check_training(self, round: int) -> None:
        """Raise CourseError unless the course has this round, counted from 0."""
        if self.rounds is not None and not 0 <= round < self.rounds:
            raise CourseError(f"the server asked for round {round + 1}, but the course has {self.rounds} rounds")

    def check_evaluation(self, round: int) -> None:
        """Raise CourseError unless clients evaluate after this round, counted from 0."""
        if not self.evaluates:
            raise CourseError("the server asked for metrics, but course.evaluate does not include clients")
        self.check_training(round)
