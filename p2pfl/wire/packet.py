"""The data that a link transfers: an encoded message, as a JSON head and raw buffers."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import orjson

from p2pfl.errors import MessageError
from p2pfl.wire.reveals import Reveals

__all__ = ["BUILT_IN", "Body", "Incoming", "Packet"]

BUILT_IN = "p2pfl/"
"""On the wire, this comes before each built-in tag that could be the name of a class, and so of a program's message."""


@dataclass(slots=True, eq=False, repr=False)
class Incoming:
    """A received message before its type is known: JSON values, and the buffers of its tensors.

    Do not write to it. Within one process, all receivers of a message share it.
    """

    wire_tag: str
    """The tag as it travels; see BUILT_IN."""
    fields: dict[str, Any]
    buffers: tuple[memoryview, ...]
    long: Sequence[int] = ()
    """The numbers of the buffers that are a str or bytes. `fields` describe them as tensors."""
    decoded: object = None
    """The decoded message. Set only if it is immutable."""

    @property
    def tag(self) -> str:
        """The `tag` of its type, which a built-in type and one of the program may share."""
        return self.wire_tag.removeprefix(BUILT_IN)


class Body:
    """An encoded message. It can be sent to any number of peers."""

    __slots__ = ("_content", "_tail", "buffers", "bulk", "is_own", "json", "long", "reveals", "tag", "task", "wire_tag")

    def __init__(
        self,
        wire_tag: str,
        json: bytes,
        buffers: tuple[memoryview, ...],
        long: Sequence[int] = (),
        reveals: Reveals | None = None,
        task: str = "",
    ) -> None:
        """`long`: as for Incoming. `reveals`, `task`: the declarations of its type, which are not sent."""
        self.reveals = reveals
        self.task = task
        self.is_own = False  # whether a program has defined its type, and not p2pfl
        self.wire_tag = wire_tag
        self.tag = wire_tag.removeprefix(BUILT_IN)
        self.json = json
        self.buffers = buffers
        self.long = long
        self.bulk = sum([buffer.nbytes for buffer in buffers])
        """Total bytes of the buffers."""
        end = b",%b]" % orjson.dumps(long) if long else b"]"
        self._tail = b",%b,%b%b" % (orjson.dumps(wire_tag), json, end)  # the same for every head
        self._content: Incoming | None = None

    def reworded(self, wire_tag: str, json: bytes) -> Body:
        """A message that contains this one. It has the same buffers, and reveals the same."""
        body = Body(wire_tag, json, self.buffers, self.long, self.reveals)
        body.is_own = self.is_own
        return body

    def packet(self, kind: str, number: int) -> Packet:
        """Create a packet with the session's `kind` and id in its head."""
        return Packet(b'["%b",%d%b' % (kind.encode(), number, self._tail), self.buffers, (kind, number, self))

    @property
    def content(self) -> Incoming:
        """The message as its receivers see it. Created once for all receivers in the same process."""
        if self._content is None:
            self._content = Incoming(self.wire_tag, orjson.loads(self.json), self.buffers, self.long)
        return self._content

    @property
    def widest(self) -> str:
        """The name of the field with the longest JSON."""
        fields = self.content.fields
        return f"{self.tag}.{max(fields, key=lambda name: len(orjson.dumps(fields[name])), default='')}"


class Packet:
    """A head of at most 256 KiB, and any number of contiguous byte buffers.

    A link within the process passes the buffers by reference, so do not write to a buffer after sending it. Packets are
    compared by identity: sending the same bytes twice makes two packets.
    """

    __slots__ = ("buffers", "head", "refused", "said", "size")

    def __init__(
        self, head: bytes, buffers: tuple[memoryview, ...] = (), said: tuple[str, int, Body] | None = None
    ) -> None:
        """`said`: the kind, id and message of the head, so that a receiver in the same process need not parse it."""
        self.head = head
        self.buffers = buffers
        self.said = said
        self.refused: MessageError | None = None
        """The reason why the other end rejected it."""
        self.size = len(head) + (sum([buffer.nbytes for buffer in buffers]) if said is None else said[2].bulk)
        """Total bytes of the head and the buffers, before framing and encryption."""

    @property
    def is_reply(self) -> bool:
        """Whether it answers a request. Only other packets are repeated after they have arrived."""
        return self.head.startswith(b'["reply",')

    def __repr__(self) -> str:
        return f"<Packet {len(self.head)} B head, {len(self.buffers)} buffers, {self.size} B>"
