"""Closes the listeners and connections of a node that stops, within a bounded time."""

import asyncio
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Any

from p2pfl.errors import LinkError
from p2pfl.link.base import Listener
from p2pfl.node.connection import Connection
from p2pfl.node.settings import NodeSettings

__all__ = ["close_gracefully"]


async def close_gracefully(
    listeners: Iterable[Listener],
    connections: Sequence[Connection],
    orphans: Collection[asyncio.Task[None]],
    ending: Collection[asyncio.Task[Any]],
    settings: NodeSettings,
) -> None:
    """Close the listeners and the connections.

    Handlers, also the `orphans` of ended links, may run on for `drain_seconds`. Then they are cancelled. They, and the
    tasks in `ending`, which are cancelled already, have `close_seconds` to end. Cancelling this call ends the links at
    once.
    """
    try:
        for listener in listeners:
            await listener.close()
        for connection in connections:
            connection.say_goodbye("the node stops")
        if connections or orphans:
            with suppress(TimeoutError):
                async with asyncio.timeout(settings.drain_seconds):
                    while handlers := [*_handlers(connections), *orphans]:
                        await asyncio.wait(handlers)
            _cancel(connections, orphans)
        elif ending:
            await asyncio.sleep(0)  # enough for tasks that end without waiting
        late = [*_handlers(connections), *orphans, *(task for task in ending if not task.done())]
        if not connections and not late:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(settings.close_seconds), asyncio.TaskGroup() as group:
                for connection in connections:
                    group.create_task(connection.link.close())
                if late:
                    await asyncio.wait(late)
    finally:
        _cancel(connections, orphans)
        for connection in connections:
            connection.link.abort(LinkError("the node has stopped"))


def _cancel(connections: Iterable[Connection], orphans: Iterable[asyncio.Task[None]]) -> None:
    for connection in connections:
        connection.cancel_handlers()
    for task in orphans:
        task.cancel()


def _handlers(connections: Iterable[Connection]) -> list[asyncio.Task[None]]:
    return [task for connection in connections for task in connection.handlers]
