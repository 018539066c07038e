"""Waits for changes at a node that give up quietly at a deadline."""

import asyncio
import math
from collections.abc import Callable, Collection
from contextlib import suppress

from p2pfl.node.node import Node

__all__ = ["change_by", "meet_within", "wait_while"]


async def change_by(node: Node, looked: int, last: float) -> None:
    """Wait for a change since `looked`, but at most until `last` on the event loop's clock; see `Node.change`."""
    if not math.isfinite(last):
        await node.change(looked)
        return
    with suppress(TimeoutError):
        async with asyncio.timeout_at(last):
            await node.change(looked)


async def wait_while(node: Node, condition: Callable[[], object], seconds: float | None) -> None:
    """Wait while a condition holds, but at most so long. It is checked after each change at the node."""
    if not condition():  # as usual, and a timer is not free
        return
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while condition():
                await node.change()


async def meet_within(node: Node, seats: Collection[int], seconds: float) -> None:
    """Wait until all these seats are linked, but at most so long."""
    if all(map(node.at, seats)):
        node.want(seats)
        return
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await node.meet(seats)
