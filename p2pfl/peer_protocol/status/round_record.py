"""Follows the results of a group: the current round, the time that each has taken, and who was in it."""

import time
from collections import deque
from collections.abc import Collection

from p2pfl.host.monitoring.progress import CourseProgress
from p2pfl.host.monitoring.seat_history import SeatHistory
from p2pfl.host.monitoring.status import CurvePoint
from p2pfl.node.events import RoundEnded, RoundStarted
from p2pfl.peer_protocol.calls.results import GroupState, StepResult

__all__ = ["RoundRecord", "latest_sum"]

_RECENT = 9  # rounds; their median ignores the few in which a member was awaited
_MAX_POINTS = 100  # of the curve; the whole status is written to the disk again and again


def latest_sum(state: GroupState) -> tuple[int, StepResult | None]:
    """The number of rounds of the latest loop, with its common state. Without a loop: that of steps, with the last."""
    results = list(reversed(state.results.values()))
    for result in results:
        if result.loop is not None:
            return result.rounds, result
    return state.step, next((result for result in results if result.call.is_step), None)


class RoundRecord:
    """Counts the rounds of a loop, from 1. In a program without `rounds`, each step counts as a round."""

    def __init__(self) -> None:
        self.progress = CourseProgress()
        self.done = 0
        self.stage: int | None = None
        """That of the loop; None while steps are counted."""
        self.last_seats: tuple[int, ...] = ()
        self.started: float | None = None
        self.last_ended: float | None = None
        self._recent: deque[float] = deque(maxlen=_RECENT)
        self.histories: dict[int, SeatHistory] = {}
        self.curve: list[CurvePoint] = []
        """The seconds of each round."""
        self._version = -1
        self._stride = 1  # of the curve

    @property
    def usual_seconds(self) -> float:
        """The median time of the latest rounds; 0 before the first."""
        return sorted(self._recent)[len(self._recent) // 2] if self._recent else 0.0

    def follow(self, state: GroupState, seats: Collection[int], entered: int) -> None:
        """Note a state. `seats`: of the members. `entered`: the version that the group had before this member came."""
        if state.version == self._version:
            return
        self._version = state.version
        done, result = latest_sum(state)
        stage = None if result is None or result.loop is None else result.call.position.stage
        if stage != self.stage:
            self._begin_count(stage)
        if done == self.done and self.started is not None:
            return
        now = time.time()
        if result is not None and done:
            self._note_members(done, result.seats, seats)
            if self.started is not None and done == self.done + 1 and result.version > entered:
                self._note_time(done, now - self.started)
                self.last_ended = now
        self.done = done
        self.started = now
        self.progress.push(RoundStarted(done + 1, len(self.last_seats or seats)))

    def _begin_count(self, stage: int | None) -> None:
        self.stage = stage
        self.started = None
        self.histories = {}
        self.curve = []
        self._stride = 1

    def _note_members(self, round: int, contributors: tuple[int, ...], seats: Collection[int]) -> None:
        self.last_seats = contributors
        self.histories = {seat: self.histories.get(seat) or SeatHistory() for seat in seats}
        for seat, history in self.histories.items():
            history.note(round, came=seat in contributors)

    def _note_time(self, round: int, seconds: float) -> None:
        self.progress.push(RoundEnded(round, len(self.last_seats)))
        self._recent.append(seconds)
        if len(self.curve) >= _MAX_POINTS:
            self._stride *= 2
        kept = [point for point in self.curve if point.round % self._stride == 0]
        self.curve = [*kept, CurvePoint(round, int(seconds * 1000) / 1000)]
