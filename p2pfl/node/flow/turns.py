"""A queue of senders that wait for a link's window. It lets them continue in order."""

import asyncio
from collections import OrderedDict
from typing import Literal

from p2pfl.wire.session import Session

__all__ = ["Turns"]


class Turns:
    """Senders that wait until the window allows a message. They are grouped by how far they may exceed it; see
    `handling`.

    When a sender's turn comes, its place is reserved at once, so that no other sender takes it. A sender that is
    cancelled then, or does not use its place, leaves it to the next one.
    """

    __slots__ = ("_count", "_lines", "_session")

    def __init__(self, session: Session, count: Literal["tells_left", "asks_left"]) -> None:
        """`count`: the session's counter of free places."""
        self._session = session
        self._count = count
        # with the time at which each started to wait
        self._lines: dict[int, OrderedDict[asyncio.Future[bool], float]] = {}

    async def wait(self, beyond: int) -> bool:
        """Wait for a place, which the caller must use at once. False: this link sends no more; use another one."""
        loop = asyncio.get_running_loop()
        turn: asyncio.Future[bool] = loop.create_future()
        self._lines.setdefault(beyond, OrderedDict())[turn] = loop.time()
        try:
            granted = await turn
        except asyncio.CancelledError:
            if turn.cancelled():
                self._leave(beyond, turn)
            elif turn.result():
                self._give(1)
                self.go_on()
            raise
        if granted:
            self._give(1)  # the sender takes it before any other task runs ...
            loop.call_soon(self.go_on)  # ... or does not
        return granted

    def go_on(self) -> None:
        """Let senders continue while there are places. Those that may exceed the window furthest come first."""
        while self._lines:
            beyond = max(self._lines)
            if getattr(self._session, self._count) + beyond <= 0:
                return
            turn, _ = self._lines[beyond].popitem(last=False)
            if not self._lines[beyond]:
                del self._lines[beyond]
            if not turn.done():
                self._give(-1)
                turn.set_result(True)

    def dissolve(self) -> None:
        """Send all waiting senders to another link."""
        lines, self._lines = self._lines, {}
        for line in lines.values():
            for turn in line:
                if not turn.done():
                    turn.set_result(False)

    def waiting(self) -> tuple[int, float] | None:
        """The number of waiting senders, and when the first one started to wait. None: there are none."""
        if not self._lines:
            return None
        return sum(map(len, self._lines.values())), min(next(iter(line.values())) for line in self._lines.values())

    def _give(self, places: int) -> None:
        setattr(self._session, self._count, getattr(self._session, self._count) + places)

    def _leave(self, beyond: int, turn: asyncio.Future[bool]) -> None:
        line = self._lines.get(beyond)
        if line is not None and line.pop(turn, None) is not None and not line:
            del self._lines[beyond]
