"""Ends a block with an error that a background task has found."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from p2pfl.errors import LinkClosed, P2pflError

__all__ = ["interrupted_by"]


@asynccontextmanager
async def interrupted_by(*watchers: Callable[[], Awaitable[P2pflError | None]]) -> AsyncIterator[None]:
    """Run the watchers during the block. If one returns an error, cancel the block and raise that error."""
    found: list[P2pflError] = []
    limit = asyncio.timeout(None)

    async def watch(watcher: Callable[[], Awaitable[P2pflError | None]]) -> None:
        with suppress(LinkClosed):  # the node has stopped
            if (error := await watcher()) is not None and not found:
                found.append(error)
                limit.reschedule(asyncio.get_running_loop().time())

    tasks = [asyncio.create_task(watch(watcher)) for watcher in watchers]
    try:
        async with limit:
            yield
    except TimeoutError:
        if not limit.expired():
            raise
        raise found[0] from None
    finally:
        for task in tasks:
            task.cancel()
