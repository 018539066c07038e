"""The relay's part of a tunnel: it forwards messages unchanged, and limits the memory for them.

Each end may send `window` bytes, and one message more, before the other end reports that it has read them. So no more
than that waits here for a slow end. A node that sends more breaks the protocol.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from p2pfl.errors import ImpossibleValue, LinkClosed, LinkError, RemoteProtocolError
from p2pfl.link.base import CloseCode
from p2pfl.link.tunnel import MAX_CARRIED, cost
from p2pfl.wire.codec import encode
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, TensorSpec

if TYPE_CHECKING:
    from p2pfl.node.connection import Connection
    from p2pfl.node.peer import Peer
    from p2pfl.node.services import Services

__all__ = ["Cargo", "RoomMade", "Route", "TunnelEnded", "straight", "wrapped"]


class Cargo(Message, tag="relay/cargo", reveals=Reveals.NOTHING):
    """A message in a tunnel. Raises ValueError if it is too large."""

    tunnel: int
    onward: bool  # True: from the relay to an end. False: from an end to the relay.
    number: int
    data: Tensors

    def __post_init__(self) -> None:
        if len(self.data.buffers) != 1 or self.data.nbytes > MAX_CARRIED:
            raise ImpossibleValue(f"a tunnel message must have one buffer of at most {MAX_CARRIED} bytes")


class RoomMade(Message, tag="relay/room", reveals=Reveals.NOTHING):
    """The other end has read `size` more bytes, so as many may be sent."""

    tunnel: int
    onward: bool
    size: int


class TunnelEnded(Message, tag="relay/ended", reveals=Reveals.NOTHING):
    """The tunnel with this number has ended; `code` is a CloseCode."""

    tunnel: int
    onward: bool
    code: int


def wrapped(data: bytes | bytearray) -> Tensors:
    """Wrap bytes as tensors, so that a message carries them without a copy."""
    return Tensors((TensorSpec("", "u8", (len(data),)),), (memoryview(data),))


def straight(peer: Peer) -> Connection:
    """The direct connection to a peer. Raises LinkError if the peer is relayed itself: tunnels cannot be nested."""
    connection = peer.connection()
    if connection.link.relay:
        raise LinkClosed(f"{peer.label} has no direct link, only one through another node")
    return connection


class Route:
    """One tunnel that this node relays. It counts until both ends know that it has ended, or are lost."""

    pause: Callable[[str, int], float] | None = None  # the seconds for which so many bytes from this id must wait

    def __init__(
        self, node: Services, number: int, ends: tuple[Peer, Peer], window: int, forget: Callable[[int], object]
    ) -> None:
        """`forget` is called with the tunnel's number once nothing is left to do."""
        self.number = number
        self.ends = ends
        self.open = True
        self.window = window
        self._outlets = {peer: _Outlet(node, peer, number, self._left) for peer in ends}
        self._forget = forget

    def other(self, peer: Peer) -> Peer:
        """The peer at the other end."""
        return self.ends[peer is self.ends[0]]

    def carry(self, source: Peer, cargo: Cargo) -> None:
        """Forward a message. Raises RemoteProtocolError if the sender has exceeded its window."""
        if not self.open:
            return
        outlet = self._outlets[self.other(source)]
        if outlet.under_way >= self.window:
            self.end(source, CloseCode.PROTOCOL)
            raise RemoteProtocolError(f"a tunnel's window of {self.window} bytes was exceeded")
        outlet.put(replace(cargo, onward=True), self.pause and partial(self.pause, source.id))

    def make_room(self, source: Peer, size: int) -> None:
        """Let the other end send more, because `source` has read `size` bytes.

        Raises RemoteProtocolError if it cannot have.
        """
        if not self.open:
            return
        outlet = self._outlets[source]
        if not 0 < size <= outlet.under_way:
            self.end(source, CloseCode.PROTOCOL)
            raise RemoteProtocolError("more bytes of a tunnel were reported as read than were sent")
        outlet.under_way -= size
        self._outlets[self.other(source)].make_room(size)

    def end(self, source: Peer, code: int) -> None:
        """End the tunnel because one end has left or is lost.

        Waiting messages are dropped, and the other end is told.
        """
        self.open = False
        self._outlets.pop(source, None)
        for outlet in tuple(self._outlets.values()):
            outlet.end(code)
        if not self._outlets:
            self._forget(self.number)

    def _left(self, peer: Peer) -> None:
        self.end(peer, CloseCode.GONE)


class _Outlet:
    """The messages to one end of a tunnel.

    `left` is called when the end knows that the tunnel has ended, or cannot be reached.
    """

    __slots__ = (
        "_code",
        "_held",
        "_left",
        "_node",
        "_number",
        "_peer",
        "_queue",
        "_room",
        "_told",
        "_waiting",
        "under_way",
    )

    def __init__(self, node: Services, peer: Peer, number: int, left: Callable[[Peer], None]) -> None:
        self.under_way = 0  # bytes sent to this end that it has not read yet
        self._node = node
        self._peer = peer
        self._number = number
        self._left = left
        self._queue: deque[Cargo] = deque()
        self._held: deque[Cargo] = deque()  # messages that wait because of their sender's rate
        self._room = 0  # additional bytes that this end may send, and does not know of yet
        self._code: int | None = None  # set when the tunnel has ended
        self._told = False  # whether this end knows that the tunnel has ended
        self._waiting = False  # for permission to send

    def put(self, cargo: Cargo, pause: Callable[[int], float] | None) -> None:
        self.under_way += cost(cargo.data.buffers[0])
        if pause is not None and not self._held:
            self._node.spawn(self._release(pause))
        (self._queue if pause is None else self._held).append(cargo)
        self._flush()

    async def _release(self, pause: Callable[[int], float]) -> None:
        """Let the held messages go one by one, so that the tunnels of one sender take turns."""
        while self._held and self._code is None:
            await asyncio.sleep(pause(cost(self._held[0].data.buffers[0])))
            if self._code is None:
                self._queue.append(self._held.popleft())
                self._flush()

    def make_room(self, size: int) -> None:
        self._room += size
        self._flush()

    def end(self, code: int) -> None:
        if self._code is None:
            self._code = code
            self._queue.clear()
            self._room = 0
            self._flush()

    def _flush(self) -> None:
        """Send as much as possible now, and the rest later."""
        if self._waiting:
            return
        try:
            connection = straight(self._peer)
            while (behind := self._behind) and connection.may_tell():
                connection.tell(encode(self._next()))
        except LinkError:
            self._left(self._peer)
            return
        if behind:
            self._waiting = True
            self._node.spawn(self._flush_later())
        elif self._code is not None:
            self._left(self._peer)

    @property
    def _behind(self) -> bool:
        """Whether there is something to send to this end."""
        return bool(self._queue or self._room or (self._code is not None and not self._told))

    def _next(self) -> Message:
        if self._code is not None:
            self._told = True
            return TunnelEnded(self._number, True, self._code)
        if self._room:
            room, self._room = self._room, 0
            return RoomMade(self._number, True, room)
        return self._queue.popleft()

    async def _flush_later(self) -> None:
        with suppress(LinkError):
            await self._peer.room_to_tell()
        self._waiting = False
        self._flush()
