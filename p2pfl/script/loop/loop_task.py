"""Tells whether the task of a loop has left it in order, has failed, or was cut off."""

from __future__ import annotations

import asyncio
from typing import Any

__all__ = ["LoopTask"]


class LoopTask:
    """The task that runs `async for`."""

    def __init__(self) -> None:
        self._task: asyncio.Task[Any] | None = None
        self._was_cancelled = False  # when the loop ended

    def note_current(self) -> None:
        self._task = asyncio.current_task()

    def note_end(self) -> None:
        self._was_cancelled = self._task is not None and self._task.cancelling() > 0

    @property
    def failure(self) -> BaseException | None:
        task = self._task
        if task is None or not task.done() or task.cancelled():
            return None
        return task.exception()

    def is_interrupted(self, *, is_loop_open: bool) -> bool:
        task = self._task
        # If the loop's own task leaves the group, the `with` gets any error itself.
        if task is None or task is asyncio.current_task():
            return False
        if task.done() and not task.cancelled():
            return self.failure is not None
        # The task still runs, or is cancelled. Unless it had left its loop in order before, it is cut off.
        return is_loop_open or self._was_cancelled
