"""Reports of trainings that are under way, about one each second. They are DEBUG records of the logger `PULSE`."""

import logging
import time
from typing import Literal, NamedTuple

__all__ = ["PULSE", "Pulse", "TrainingBeat"]

PULSE = logging.getLogger("p2pfl.progress")


class TrainingBeat(NamedTuple):
    """The attribute `beat` of a record: a step of a training, a training of one call, or a reply to a server."""

    round: int  # from 0
    unit: Literal["step", "training", "update", "evaluation"]
    number: int  # from 1
    total: int


class Pulse:
    """Limits the reports of one loop."""

    def __init__(self) -> None:
        self._second = int(time.monotonic())

    def is_due(self) -> bool:
        """Whether the clock has begun a new second. So many short loops report as often as a single long one."""
        before, self._second = self._second, int(time.monotonic())
        return before != self._second

    def report(self, beat: TrainingBeat) -> None:
        """Tell the listeners, if there are any."""
        PULSE.debug("round %d: %s %d of %d", beat.round + 1, *beat[1:], extra={"beat": beat})
