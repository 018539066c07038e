"""The background tasks of a node, and the waits that notice their errors."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import copy_context
from typing import Any

from p2pfl.errors import LinkClosed, P2pflError
from p2pfl.node.node import Node
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.node.waits.outlasting import outlast_cancellations
from p2pfl.remedy import Wording

__all__ = ["NodeTasks"]


class NodeTasks:
    """The script never awaits these tasks. So all of its waits go through `until`, which raises their first error."""

    def __init__(self, node: Node, wording: Wording) -> None:
        self.is_stopping = False
        self._node = node
        self._wording = wording
        self._tasks: list[asyncio.Task[None]] = []
        # A simulation switches to a script's globals for the tasks that the script starts. Ours need this context.
        self._context = copy_context()
        self._failure: Exception | None = None

    def start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work` in the background, at most until `stop`. The first task must run the node."""

        async def guarded() -> None:
            try:
                await work()
            except Exception as error:  # noqa: BLE001 - `until` raises it
                self.fail(error)

        self._tasks.append(asyncio.create_task(guarded(), context=self._context.copy()))

    def fail(self, error: Exception) -> None:
        if isinstance(error, P2pflError):
            error.word_for(self._wording)
        # The first error is kept, unless it is LinkClosed. That only follows from a stop, whose cause may come later.
        if self._failure is None or isinstance(self._failure, LinkClosed):
            self._failure = error
        self._node.notify_change()

    async def until(self, condition: Callable[[], object], seconds: float | None = None) -> None:
        """Wait for a condition whose writers call `notify_change`, but at most so long.

        `fail` and a stop of the node end every such wait too, and this then raises the cause.
        """
        with suppress(LinkClosed):
            await wait_while(self._node, lambda: not (self._failure or condition()), seconds)
        if not self._node.is_running:
            await asyncio.wait(self._tasks[:1])  # It runs the node, and ends with the reason for the stop.
            raise self._failure or LinkClosed("this node has stopped")
        if self._failure is not None:
            raise self._failure

    async def raise_any_failure(self) -> None:
        await self.until(lambda: True)

    async def result_of[ResultT](
        self, work: Coroutine[Any, Any, ResultT], unless: Callable[[], object] = bool
    ) -> ResultT | None:
        """Await a question to another node as `until` would. Gives None once `unless` holds, by default never."""
        task = asyncio.create_task(work, context=self._context.copy())
        task.add_done_callback(lambda _: self._node.notify_change())
        try:
            await self.until(lambda: task.done() or unless())  # The callback above ends this wait.
            return task.result() if task.done() else None
        finally:
            was_running = task.cancel()
            if not was_running and not task.cancelled():
                task.exception()  # `until` may have raised its cause, and asyncio would log an error that nobody read.

    async def stop(self) -> None:
        """End the tasks one by one, the latest first. The first one runs the node, which all others need."""
        self.is_stopping = True

        async def in_order() -> None:
            for task in reversed(self._tasks):
                task.cancel()
                await asyncio.wait([task])

        def all_at_once() -> None:
            for task in self._tasks:
                task.cancel()

        await outlast_cancellations(asyncio.create_task(in_order()), hurry=all_at_once)
