"""Gets the description of the data from the first seat that trains to a hub that has no data."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from p2pfl.course.hosting.joining.offers import CourseText, FetchDraft, ask_hub, later_state
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError, CourseError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Request
from p2pfl.wire.reveals import Reveals

__all__ = ["DescribeData", "DraftServer", "describe_data"]


class DescribeData(Request[CourseText], reveals=Reveals.DESCRIPTION):
    """My data are of this kind. Answer with the complete course, or with an outlined draft if sites take part."""

    kind: DataSchema
    pools: bool = False
    """Whether sites prepare such data together, by a sum."""
    only_classes: bool = False
    """Whether they agree on the classes of such data, without a sum."""


@dataclass(eq=False)
class DraftServer:
    """Sends the draft of a course to clients, and takes the description of the data.

    Only one seat may describe its data. So the same files give the same model, whichever client connects first.
    """

    course: CourseText
    """The course as far as it is known."""
    holders: Sequence[int]
    """The seats that train."""
    seat_of: Callable[[str], int | None]
    adopt: Callable[[DescribeData], Awaitable[CourseText]]
    """Makes the course, or the outlined draft, for data of this kind. Raises ConfigError if they have no model."""
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)

    @FetchDraft.handler
    async def fetch(self, request: FetchDraft, peer: Peer) -> CourseText:
        return self.course

    @DescribeData.handler
    async def describe(self, request: DescribeData, peer: Peer) -> CourseText:
        async with self._turn:
            if self.course.lacks_description:
                if self.seat_of(peer.id) != self.holders[0]:
                    raise CourseError("only the node in the first seat that trains describes its data")
                try:
                    request.kind.check()
                    self.course = await self.adopt(request)
                except ConfigError as error:
                    raise CourseError(
                        f"the course cannot begin with the data that this site described: {error}"
                    ) from error
                peer.node.notify_change()
            return self.course


async def describe_data(node: Node, draft: CourseText, ours: DescribeData) -> CourseText:
    """Describe this site's data to the hub, and return its answer; see DescribeData. Raises RunReplaced."""
    return await later_state(node, draft, await ask_hub(node, draft.hub, ours))
