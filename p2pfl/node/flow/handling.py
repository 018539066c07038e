"""Tracks a running handler: how far it may exceed a link's window, and whether it waits for another node.

Handlers that send messages can block each other in a circle: each waits until another node has room for its message,
and that node's handlers wait in the same way. Two rules prevent this.

- A handler that waits for another node lets the next message start meanwhile.
- A handler may send beyond the window of a link, by one message more than the message that it handles did. So the last
  places in a window are taken by messages that have come a long way, and these need not be passed on. Application code
  outside handlers keeps to the window, which slows down the source of the messages. This is the structured buffer pool
  of K. D. Günther, Prevention of deadlocks in packet-switched data transport systems, IEEE Transactions on
  Communications 29 (4), 1981.

A handler exceeds the window by at most its size, so a chain of messages can be as long as the window. A longer chain,
or handlers that ask each other in a circle, can still block. Then `Waiting` events report it.
"""

from collections.abc import Awaitable
from contextvars import ContextVar
from typing import Protocol

__all__ = ["Handling", "begin", "beyond", "patiently", "work_for_nobody"]


class _Owner(Protocol):
    """The connection on which the message arrived."""

    def paused(self, handling: Handling) -> None:
        """The handler waits for another node."""

    def resumed(self, handling: Handling) -> None:
        """The handler has stopped waiting, or has ended."""


class Handling:
    """One message of a peer, from its arrival until its handler has ended."""

    __slots__ = ("_owner", "_pauses", "beyond", "heavy", "is_own", "number")

    def __init__(self, owner: _Owner, number: int | None, beyond: int, *, heavy: bool, is_own: bool = False) -> None:
        self.number = number
        """The number of the request; None for a statement."""
        self.beyond = beyond
        """The number of messages that the peer had sent beyond its window when this one came."""
        self.heavy = heavy
        """Whether the message or its reply has tensors; the number of such handlers is limited."""
        self.is_own = is_own
        """Whether the message's type is one of the program's own."""
        self._owner: _Owner | None = owner
        self._pauses = 0  # a handler may wait in several tasks at once

    def pause(self) -> None:
        """Start to wait for another node."""
        self._pauses += 1
        if self._pauses == 1 and self._owner is not None:
            self._owner.paused(self)

    def resume(self) -> None:
        """Stop waiting; ends one call of `pause`."""
        self._pauses -= 1
        if self._pauses == 0 and self._owner is not None:
            self._owner.resumed(self)

    def end(self) -> None:
        """Mark the handler as ended. Tasks that it has left behind no longer count as part of it."""
        if self._pauses and self._owner is not None:
            self._owner.resumed(self)
        self._owner = None

    @property
    def ended(self) -> bool:
        """Whether the handler has ended."""
        return self._owner is None


_current: ContextVar[Handling | None] = ContextVar("p2pfl_handling", default=None)


def begin(handling: Handling) -> None:
    """Mark this task as the handler of a message."""
    _current.set(handling)


def work_for_nobody() -> None:
    """Mark this context as outside any handler."""
    _current.set(None)


def beyond() -> int:
    """The number of messages that the caller may send beyond the window of a link."""
    handling = _current.get()
    return 0 if handling is None or handling.ended else handling.beyond + 1


async def patiently[ResultT](awaited: Awaitable[ResultT]) -> ResultT:
    """Wait for another node. If the caller is a handler, the next message may start meanwhile."""
    handling = _current.get()
    if handling is None:
        return await awaited
    handling.pause()
    try:
        return await awaited
    finally:
        handling.resume()
