"""What a simulation and the processes of its members tell each other. No peer can write to their pipes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import Struct

from p2pfl.errors import LinkError

__all__ = [
    "BULK_BYTES", "BulkComing", "BulkPassed", "Letter", "LinkEnding", "LinkKey", "LinkOpening", "PacketCopy", "Post",
    "RecordCall", "ScriptEnding", "Window", "WindowReport",
]  # fmt: skip

BULK_BYTES = 16_384  # a smaller packet passes too quickly for either end to follow its progress

LinkKey = tuple[int, int, int]
"""The index of the member that has dialled, and the numbers of its start and of the dial."""


class Letter(Struct):
    """News about one link."""

    link: LinkKey


class LinkOpening(Letter):
    """A dial, or its answer, which has no address."""

    peer_id: str
    caps: dict[str, object]
    address: str | None = None


class PacketCopy(Letter):
    """A packet, with its size on the wire."""

    head: bytes
    buffers: list[bytes]
    size: int
    is_keepalive: bool


class BulkComing(Letter):
    """The first bytes of a large packet reach the receiver."""

    size: int
    due: float


class BulkPassed(Letter):
    """A large packet has arrived, so its sender has room for more."""

    size: int


class LinkEnding(Letter):
    """The end of a link, or the refusal of a dial."""

    error: LinkError


class RecordCall(Struct):
    """A method of the GroupRecord, and the arguments that follow the site."""

    method: Callable[..., None]
    arguments: tuple[Any, ...]


Post = tuple[float, Letter | RecordCall]
"""What a member has sent, with the virtual time."""


class Window(Struct):
    """Lets a member run until a virtual time. It has all letters that arrive until then, in their order."""

    horizon: float
    mail: list[tuple[float, Letter]]


class ScriptEnding(Struct):
    """The end of a script. Both fields are empty after a success."""

    traceback: str = ""
    errors: tuple[bytes, ...] = ()
    """The pickled error, and then plainer ones in case that the caller lacks its class."""


class WindowReport(Struct):
    """A member's answer to a window."""

    posts: list[Post]
    wakes_at: float
    """The time of its next timer, or of its end."""
    ending: ScriptEnding | None = None
    memory: tuple[int, int] | None = None
    """The bytes of the process and of its model, if it has just measured them."""
