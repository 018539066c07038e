"""The simulated process of a node: tracks its tasks, so that it can be killed, and has its own wall clock."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import Any

__all__ = ["Process", "note_tasks", "wall_clocks"]

_CURRENT: ContextVar[Process | None] = ContextVar("process", default=None)


class Process:
    """Tracks all tasks that are made in `context`, and tasks made by these. The loop must be prepared by `note_tasks`.

    All code of a node runs in the context in which the node was started, even callbacks from links.
    """

    def __init__(self, wall_seconds: float = 0.0) -> None:
        """`wall_seconds`: the error of its wall clock; positive if the clock is fast."""
        self.wall_seconds = wall_seconds
        self.killed = False
        self.context = copy_context()
        self.context.run(_CURRENT.set, self)
        self._tasks: dict[asyncio.Task[Any], None] = {}  # in the order of their start

    @staticmethod
    def current() -> Process | None:
        """The process in which the calling code runs; None outside of any."""
        return _CURRENT.get()

    @property
    def tasks(self) -> tuple[asyncio.Task[Any], ...]:
        """The running tasks."""
        return tuple(self._tasks)

    def adopt(self, task: asyncio.Task[Any]) -> None:
        """Track a new task of this process."""
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        if self.killed:  # another cancelled task has made it while ending
            task.cancel()

    def kill(self) -> None:
        """Cancel all tasks. Cut the node's links and disk off first, so that its clean-up code has no effect."""
        self.killed = True
        for task in self.tasks:
            task.cancel()

    def __repr__(self) -> str:
        return f"<Process of {len(self._tasks)} tasks{', killed' if self.killed else ''}>"


def note_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Prepare a loop, so that each Process on it tracks its tasks."""

    def make(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = asyncio.Task(work, loop=loop, **options)
        context = options.get("context")
        process = _CURRENT.get() if context is None else context.get(_CURRENT)
        if process is not None:
            process.adopt(task)
        return task

    loop.set_task_factory(make)


@contextmanager
def wall_clocks() -> Iterator[None]:
    """During the block, `time.time()` and `time.time_ns()` return the wall clock of the calling Process."""
    true_time, true_time_ns = time.time, time.time_ns

    def fast() -> float:
        process = _CURRENT.get()
        return 0.0 if process is None else process.wall_seconds

    time.time = lambda: true_time() + fast()
    time.time_ns = lambda: true_time_ns() + int(fast() * 1e9)
    try:
        yield
    finally:
        time.time, time.time_ns = true_time, true_time_ns
