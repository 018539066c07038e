"""Runs the rounds of a course so that a script can end them early, or have the server skip some."""

import asyncio
import math
from collections.abc import Awaitable, Callable

from p2pfl.learn.arrays import Floats

__all__ = ["RoundRunner"]


class RoundRunner:
    """Rounds are those of the course, and count from 0."""

    def __init__(self) -> None:
        self.is_used = False
        """Whether this node's course runs its rounds here, so that they can be ended."""
        self._end = math.inf
        self._newer: tuple[int, Floats] | None = None
        self._running: tuple[int, asyncio.Timeout] | None = None

    def end_after(self, rounds: int) -> None:
        """A later round that has begun is cancelled."""
        self._end = min(self._end, rounds)
        if self._running is not None and self._running[0] >= rounds:
            self._cancel_round()

    def skip_to(self, rounds: int, params: Floats) -> None:
        """Let the server give up its present round, and go on from this model after so many rounds."""
        self._newer = rounds, params
        self._cancel_round()

    def take_newer_model(self) -> tuple[int, Floats] | None:
        """The arguments of `skip_to`, once for each call of it."""
        newer = self._newer
        self._newer = None
        return newer

    def _cancel_round(self) -> None:
        if self._running is not None:
            self._running[1].reschedule(asyncio.get_running_loop().time())
            self._running = None

    async def run(self, round: int, work: Callable[[], Awaitable[None]]) -> bool:
        """See `ScriptHooks.run_round`."""
        self.is_used = True
        if round >= self._end or self._newer is not None:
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
