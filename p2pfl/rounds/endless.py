"""Courses without an end. Their roles see a number of rounds that no run reaches. This module does not need torch."""

from typing import Any

from p2pfl.bounds import ENDLESS
from p2pfl.errors import require

__all__ = ["lift_rounds", "planned_rounds"]


def lift_rounds(settings: Any) -> None:
    """Replace the rounds of new, frozen settings if they are endless. Raises ConfigError."""
    if settings.endless:
        object.__setattr__(settings, "rounds", ENDLESS)
    require(settings.endless or settings.rounds != ENDLESS, "course.endless is false now, so set course.rounds")


def planned_rounds(rounds: int) -> int:
    """The number of rounds to show; 0 if there is no end.

    >>> planned_rounds(30), planned_rounds(ENDLESS)
    (30, 0)
    """
    return 0 if rounds >= ENDLESS else rounds
