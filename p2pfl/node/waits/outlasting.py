"""Lets a clean-up come to its end, however often the task that waits for it is cancelled."""

import asyncio
from collections.abc import Callable

__all__ = ["outlast_cancellations"]


async def outlast_cancellations[ResultT](task: asyncio.Task[ResultT], hurry: Callable[[], object]) -> ResultT:
    """Await a task. The caller's first cancellation calls `hurry`, and is raised once the task has ended.

    `asyncio.shield` would return at once, and leave the task behind. And a cancel scope of anyio cancels each further
    wait too, so that a clean-up in the caller's own task could never wait for anything.
    """
    cancellation = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            if cancellation is None:
                hurry()
            cancellation = error
    if cancellation is not None:
        if not task.cancelled():
            task.exception()  # it says no more than the cancellation does
        raise cancellation
    return task.result()
