"""Tells whether the task of a loop has left it in order, has failed, or was cut off."""

import asyncio
from collections.abc import Callable
from typing import Any

__all__ = ["LoopTask"]


class LoopTask:
    """The task that runs `async for`."""

    def __init__(self) -> None:
        self._task: asyncio.Task[Any] | None = None
        self._was_cancelled = False  # when the loop ended
        self._on_end: Callable[[], None] | None = None

    def note_current(self) -> None:
        self._task = asyncio.current_task()

    def note_end(self) -> None:
        self._was_cancelled = self._task is not None and self._task.cancelling() > 0

    def watch(self, on_end: Callable[[], None]) -> None:
        """Call `on_end` when the task ends. That of a blocking script ends with each step, which does not count."""
        self._on_end = on_end
        if self._task is not None and (not self._task.done() or self.failure is not None):
            self._task.add_done_callback(self._tell_end)

    def stop_watching(self) -> None:
        self._on_end = None

    def _tell_end(self, task: asyncio.Task[Any]) -> None:
        if self._on_end is not None:
            self._on_end()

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
