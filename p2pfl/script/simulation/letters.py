"""What a simulation and the processes of its members tell each other. No peer can write to their pipes."""

from collections.abc import Callable
from typing import Any

from msgspec import Struct

from p2pfl.errors import LinkError

__all__ = [
    "BULK_BYTES", "REST_SECONDS",
    "BulkComing",
    "BulkPassed",
    "LinkEnding",
    "LinkKey",
    "LinkLetter",
    "LinkOpening",
    "PacketCopy",
    "Post",
    "RecordCall",
    "ScriptEnding",
    "TimeWindow",
    "WindowReport",
]  # fmt: skip

BULK_BYTES = 16_384  # a smaller packet passes too quickly for either end to follow its progress
REST_SECONDS = 2.5  # two intervals of pings; a link that has been idle for longer rests

LinkKey = tuple[int, int, int]
"""The index of the member that has dialled, and the numbers of its start and of the dial."""


class LinkLetter(Struct):
    """News about one link."""

    link: LinkKey


class LinkOpening(LinkLetter):
    """A dial, or its answer, which has no address."""

    peer_id: str
    caps: dict[str, object]
    address: str | None = None


class PacketCopy(LinkLetter):
    """A packet, with its size on the wire."""

    head: bytes
    buffers: list[bytes]
    size: int
    is_keepalive: bool


class BulkComing(LinkLetter):
    """The first bytes of a large packet reach the receiver."""

    size: int
    due: float


class BulkPassed(LinkLetter):
    """A large packet has arrived, so its sender has room for more."""

    size: int


class LinkEnding(LinkLetter):
    """The end of a link, or the refusal of a dial."""

    error: LinkError


class RecordCall(Struct):
    """A method of the GroupRecord, and the arguments that follow the site."""

    method: Callable[..., None]
    arguments: tuple[Any, ...]


Post = tuple[float, LinkLetter | RecordCall]
"""What a member has sent, with the virtual time."""


class TimeWindow(Struct):
    """Lets a member run until a virtual time. It has all letters that arrive until then, in their order."""

    horizon: float
    mail: list[tuple[float, LinkLetter]]
    calm_until: float
    """Nothing else happens before this time, so the member may run on until then, as long as it posts nothing."""
    hosts: frozenset[str]
    """The names of the members that run."""


class ScriptEnding(Struct):
    """The end of a script. All fields are empty after a success."""

    traceback: str = ""
    errors: tuple[bytes, ...] = ()
    """The pickled error, and then plainer ones in case that the caller lacks its class."""
    refusal: str = ""
    """The line that a command shows in place of the traceback, if the error is an expected one."""


class WindowReport(Struct):
    """A member's answer to a window."""

    posts: list[Post]
    wakes_at: float
    """The time of its next timer, or of its end."""
    ending: ScriptEnding | None = None
    memory: tuple[int, int] | None = None
    """The bytes of the process and of its model, if it has just measured them."""
