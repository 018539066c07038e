"""Polls that cost nothing while a simulated node is idle. On a real clock or real links they are plain timers."""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress

from p2pfl.errors import LinkClosed
from p2pfl.node.node import Node
from p2pfl.node.waits.deadlines import change_by

__all__ = ["PollTimer", "is_resting", "next_poll"]


def is_resting(node: Node) -> bool:
    """Whether all links of a simulated node rest. The next message or fault on any of them ends `node.change`."""
    is_virtual = getattr(asyncio.get_running_loop(), "is_virtual", False)
    has_pings = math.isfinite(node.settings.session.silence_seconds)
    return is_virtual and has_pings and all(each.is_resting for peer in node.peers for each in peer.connections)


class PollTimer:
    """Calls `poll` once after each `set`."""

    def __init__(self, node: Node, poll: Callable[[], object]) -> None:
        self.skipped_seconds = 0.0
        """The time by which the last poll was put off."""
        self._node = node
        self._poll = poll
        self._loop = asyncio.get_running_loop()
        self._pending: asyncio.Handle | asyncio.Task[None] | None = None
        self._skipping: tuple[float, float] | None = None  # since when, and the period

    def set(self, seconds: float, deadline: float = math.inf) -> None:
        """Poll in `seconds`. A resting node skips whole periods, until it changes or `deadline` is near."""
        now = self._loop.time()
        self.skipped_seconds = 0.0
        if deadline > now + 2 * seconds and is_resting(self._node):
            self._skipping = now, seconds
            self._pending = self._loop.create_task(self._skip(self._node.changes, deadline - seconds))
        else:
            self._pending = self._loop.call_later(seconds, self._poll)

    async def _skip(self, looked: int, until: float) -> None:
        with suppress(LinkClosed):  # a node that has stopped needs no more polls
            await change_by(self._node, looked, until)
            self.wake()

    def wake(self) -> None:
        """Skip no further periods, so that the poll comes when it would have come without a rest."""
        if self._skipping is not None:
            since, seconds = self._skipping
            self.cancel()
            self.skipped_seconds = (self._loop.time() - since) // seconds * seconds
            self._pending = self._loop.call_at(since + self.skipped_seconds + seconds, self._poll)

    def cancel(self) -> None:
        """Drop the poll that is set."""
        if self._pending is not None:
            self._pending.cancel()
        self._pending = self._skipping = None


async def next_poll(node: Node, seconds: float, deadline: float = math.inf) -> None:
    """Sleep until a PollTimer with these arguments would poll."""
    due = asyncio.Event()
    timer = PollTimer(node, due.set)
    timer.set(seconds, deadline)
    try:
        await due.wait()
    finally:
        timer.cancel()
