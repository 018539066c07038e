"""One end of a tunnel: a socket whose messages go through a relay, with a limit on the memory at the relay.

Each end may send `window` bytes, and one message more, before the other end has read them. The other end reports how
much it has read. So a slow reader stops its writer, and the messages that wait at the relay are limited.
"""

import asyncio
from typing import Protocol

from p2pfl.errors import LinkError, LinkTruncated
from p2pfl.link.base import CloseCode

__all__ = ["MAX_CARRIED", "MAX_WINDOW", "MESSAGE_COST", "TunnelSocket", "Way", "cost"]

MAX_CARRIED = 256 * 1024  # bytes of one message; a sealed link's messages have 100,000 bytes and up to one more record
MESSAGE_COST = 1024  # bytes added to the size of each message, for the memory that it needs besides
MAX_WINDOW = 1 << 24  # bytes; larger offers of a relay are rejected
# Read bytes count against the window until they are reported. Reports at each half of a wide one would cost a quarter
# of the rate.
_REPORT_BYTES = 1 << 19


def cost(message: bytes | bytearray | memoryview) -> int:
    """The share of the window that a message uses.

    >>> cost(b"abc")
    1027
    """
    return len(message) + MESSAGE_COST


class Way(Protocol):
    """Sends messages of a tunnel to its relay. All methods raise LinkError if the relay is no longer linked."""

    async def carry(self, number: int, message: bytes | bytearray) -> None:
        """Send message `number` to the other end. Waits while the relay is busy."""

    async def make_room(self, size: int) -> None:
        """Tell the other end that `size` more bytes were read."""

    async def end(self, code: CloseCode) -> None:
        """Tell the other end that the tunnel has ended."""


class TunnelSocket:
    """A MessageSocket over a tunnel. Messages are numbered, because short ones may overtake long ones on a link."""

    arriving = 0  # messages arrive complete
    here = False  # whether the other end is on this host, according to a relay on this host

    def __init__(self, way: Way, window: int) -> None:
        self._way = way
        self._window = window
        self._under_way = 0  # bytes that were sent but not read yet
        self._sent = 0  # number of messages
        self._arrived: dict[int, memoryview] = {}  # by number
        self._held = 0  # bytes of these, and of read messages that were not reported yet
        self._taken = 0  # bytes of read messages that were not reported yet
        self._next = 0  # number of the next message to receive
        self._error: LinkError | None = None  # set when the tunnel has ended
        self._changed = asyncio.Event()

    async def send(self, message: bytes | bytearray) -> None:
        """Send one message. Waits while the window is full; see MessageSocket."""
        while self._under_way >= self._window and self._error is None:
            await self._change()
        if self._error is not None:
            raise self._error
        number, self._sent = self._sent, self._sent + 1
        self._under_way += cost(message)
        await self._way.carry(number, message)

    async def receive(self) -> memoryview:
        """Receive the next message; see MessageSocket."""
        while self._next not in self._arrived:
            if self._error is not None:
                raise self._error
            await self._change()
        message = self._arrived.pop(self._next)
        self._next += 1
        self._taken += cost(message)
        if self._taken >= min(self._window / 2, _REPORT_BYTES) and self._error is None:
            taken, self._taken = self._taken, 0
            self._held -= taken
            await self._way.make_room(taken)
        return message

    async def close(self, code: CloseCode) -> None:
        """End the tunnel; see MessageSocket."""
        if self._error is None:
            self.ended(LinkTruncated("the tunnel was closed at this end"))
            await self._way.end(code)

    def cut(self) -> None:
        """Do nothing, because no messages wait here; see MessageSocket."""

    # -- for the node, when something has come over the way ---------------------------------------------------------

    def arrived(self, number: int, message: memoryview) -> None:
        """Add a message from the other end. A repeated one, or one beyond the window, ends the tunnel."""
        if number < self._next or number in self._arrived or self._held >= self._window:
            self.ended(LinkTruncated("a tunnel message was repeated, or exceeded the window"))
        if self._error is None:
            self._arrived[number] = message
            self._held += cost(message)
            self._changed.set()

    def room_made(self, size: int) -> None:
        """Note that the other end has read `size` more bytes."""
        self._under_way = max(0, self._under_way - size)
        self._changed.set()

    def ended(self, error: LinkError) -> None:
        """End the tunnel. Messages that have arrived can still be received."""
        if self._error is None:
            self._error = error
            self._changed.set()

    async def _change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def __repr__(self) -> str:
        state = "open" if self._error is None else type(self._error).__name__
        return f"<TunnelSocket {state}, {self._sent} sent, {self._next} received>"
