"""Lets the program around a course hear of each mean, and end the rounds early."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING

from p2pfl.node.node import Node

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["STEERED_END", "Steering", "note_mean", "run_steered", "steering_of"]

STEERED_END = "a script has ended its loop"


class Steering:
    """A role without messages. `on_mean` gets a round from 0, the seats in its mean, and the new model."""

    def __init__(self, on_mean: Callable[[int, Collection[int], Tensor], None]) -> None:
        self.on_mean = on_mean
        self.is_used = False
        """Whether this node's rounds can be ended."""
        self._end = math.inf
        self._running: tuple[int, asyncio.Timeout] | None = None

    def end_after(self, rounds: int) -> None:
        """A later round that has begun is cancelled."""
        self._end = min(self._end, rounds)
        if self._running is not None and self._running[0] >= rounds:
            self._running[1].reschedule(asyncio.get_running_loop().time())
            self._running = None

    async def attempt(self, round: int, work: Callable[[], Awaitable[None]]) -> bool:
        self.is_used = True
        if round >= self._end:
            return False
        try:
            async with asyncio.timeout(None) as limit:
                self._running = round, limit
                await work()
        except TimeoutError:
            if not limit.expired():
                raise
        finally:
            self._running = None
        return not limit.expired()


def steering_of(node: Node) -> Steering | None:
    """That of a node in the course of a script with a `Group`."""
    return next((role for role in node.roles if isinstance(role, Steering)), None)


async def run_steered(node: Node, round: int, run_round: Callable[[Node, int], Awaitable[None]]) -> bool:
    """Run a round. Returns False if the program has ended the rounds before it."""
    if (steering := steering_of(node)) is not None:
        return await steering.attempt(round, lambda: run_round(node, round))
    await run_round(node, round)
    return True


async def note_mean(node: Node, round: int, seats: Collection[int], params: Tensor) -> None:
    """See Steering."""
    if (steering := steering_of(node)) is not None:
        steering.on_mean(round, seats, params)
        await asyncio.sleep(0)  # lets its news leave before the next round
