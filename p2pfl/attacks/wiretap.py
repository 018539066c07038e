"""An honest but curious node: it follows the protocol, and keeps the messages that it receives.

These are the messages on its links in the real protocol, so an attack on them is an attack on the real course.
"""

from typing import NamedTuple

from p2pfl.link.memory.network import MemoryLink
from p2pfl.wire.codec import decode, unpack
from p2pfl.wire.message import Message
from p2pfl.wire.packet import Packet

__all__ = ["Heard", "Wiretap"]


class Heard(NamedTuple):
    """A message that the curious node received."""

    sender: str
    """The peer id of the sender."""
    message: Message


class Wiretap:
    """The `watch` of a MemoryNetwork. Keeps messages of the given types that are sent to one peer.

    In a simulation: `world.memory.watch = Wiretap(world.peer_id(0), Update)` before it runs.
    """

    def __init__(self, peer_id: str, *kinds: type[Message]) -> None:
        self.heard: list[Heard] = []
        """The messages, in the order in which they were sent."""
        self._peer_id = peer_id
        self._kinds = {kind.tag: kind for kind in kinds}

    def __call__(self, link: MemoryLink, packet: Packet) -> None:
        """Record a packet on its way. Raises RemoteProtocolError for an invalid message."""
        if link.remote != self._peer_id:
            return
        _, _, content = unpack(packet)
        if (kind := self._kinds.get(content.tag)) is not None:
            self.heard.append(Heard(link.local, decode(kind, content)))

    def __repr__(self) -> str:
        return f"<Wiretap of {self._peer_id[:10]}: {len(self.heard)} messages>"
