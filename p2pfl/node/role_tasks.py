"""Runs the tasks of a node's roles side by side, until the first error."""

import asyncio
from collections.abc import Collection, Coroutine, Mapping
from typing import Any

__all__ = ["RoleTasks"]

_Works = Mapping[str, Coroutine[Any, Any, object]]  # by the names of their tasks


class RoleTasks:
    """The running tasks of roles. `cancel` ends them without an error."""

    def __init__(self) -> None:
        self._running: dict[asyncio.Task[Any], None] = {}  # in order, so that simulations repeat

    async def run(self, works: _Works, beside: _Works | None = None) -> None:
        """Run `works` until all have ended, and then cancel those `beside` them.

        The first error ends the others and is raised as it is.
        """
        try:
            async with asyncio.TaskGroup() as group:
                main = self._start(group, works)
                if beside:
                    extra = self._start(group, beside)
                    await asyncio.wait(main)
                    for task in extra:
                        task.cancel()
            return
        except BaseExceptionGroup as errors:
            first, *others = errors.exceptions
        for other in others:
            first.add_note(f"Another role failed after it: {other!r}")
        raise first  # outside the except clause, to keep its own cause and context

    def _start(self, group: asyncio.TaskGroup, works: _Works) -> list[asyncio.Task[object]]:
        tasks = [group.create_task(work, name=name) for name, work in works.items()]
        for task in tasks:
            self._running[task] = None
            task.add_done_callback(self._running.pop)
        return tasks

    def cancel(self) -> Collection[asyncio.Task[Any]]:
        """Cancel the running tasks. Gives those that end now."""
        for task in self._running:
            task.cancel()
        return self._running
