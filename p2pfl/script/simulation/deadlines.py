"""Keeps a simulated training out of the deadline that a script sets around its mean.

On a host, a script trains, then enters `asyncio.timeout`, and then calls the mean. In a simulation, the training takes
no time, and its length may follow the weight, which only the call tells. So its time passes within the call, and the
deadline is postponed by as much. Everything else happens at the same virtual time as without a deadline.
"""

import asyncio
from typing import Any, NamedTuple

__all__ = ["Deadline", "NewDeadlines"]


class Deadline(NamedTuple):
    """An `asyncio.timeout` that a task has entered."""

    task: asyncio.Task[Any] | None
    timeout: asyncio.Timeout
    timer: asyncio.TimerHandle

    def postpone(self, seconds: float) -> None:
        """Move it, unless its block has ended or it has passed."""
        if not (self.timer.cancelled() or self.timeout.expired()):
            self.timeout.reschedule(self.timer.when() + seconds)


class NewDeadlines:
    """The deadlines that were set since the clock of a loop last moved. Earlier ones began before the training."""

    def __init__(self) -> None:
        self._time = 0.0
        self._deadlines: list[Deadline] = []

    def note(self, callback: object, timer: asyncio.TimerHandle, now: float) -> None:
        """Gets each new timer of the loop. That of `asyncio.timeout` calls a method of its `Timeout`."""
        timeout = getattr(callback, "__self__", None)
        if isinstance(timeout, asyncio.Timeout):
            if now != self._time:
                self.forget()
                self._time = now
            self._deadlines.append(Deadline(asyncio.current_task(), timeout, timer))

    def forget(self) -> None:
        """A training begins or goes on, so the deadlines that are set by now include it."""
        self._deadlines = []

    def of_current_task(self) -> list[Deadline]:
        """Those that the calling task has just set."""
        if asyncio.get_running_loop().time() != self._time:
            return []
        task = asyncio.current_task()
        return [each for each in self._deadlines if each.task is task]
