"""Lets the hub of a course start without data: a client describes its data to it.

This is the client in the first seat that trains. Nothing here needs torch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from p2pfl.app.host.registrar import CourseText
from p2pfl.data.schema import DataKind
from p2pfl.errors import ConfigError, CourseError
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Request
from p2pfl.wire.reveals import Reveals

__all__ = ["DescribeData", "FetchDraft", "Inquiry"]


class FetchDraft(Request[CourseText], reveals=Reveals.NOTHING):
    """Send me the draft of the course, as far as it is known without any data. See FetchCourse."""

    placeholders: bool = False


class DescribeData(Request[CourseText], reveals=Reveals.DESCRIPTION):
    """My data are of this kind. Answer with the complete course."""

    kind: DataKind


@dataclass(eq=False)
class Inquiry:
    """Sends the draft of a course to clients, and completes the course when a client describes its data.

    Only one seat may describe its data. So the same files give the same model, whichever client connects first.
    """

    draft: CourseText
    describes: Callable[[str], bool]
    """Tells whether the peer with this id has the seat that describes its data."""
    adopt: Callable[[DataKind], Awaitable[CourseText]]
    """Makes the course for data of this kind. Raises ConfigError if there is no model for them."""
    _whole: CourseText | None = None
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)

    @FetchDraft.handler
    async def fetch(self, request: FetchDraft, peer: Peer) -> CourseText:
        return (self._whole or self.draft).for_peer(placeholders=request.placeholders)

    @DescribeData.handler
    async def describe(self, request: DescribeData, peer: Peer) -> CourseText:
        async with self._turn:
            if self._whole is None:
                if not self.describes(peer.id):
                    raise CourseError("only the node in the first seat that trains describes its data")
                try:
                    request.kind.check()
                    self._whole = await self.adopt(request.kind)
                except ConfigError as error:
                    raise CourseError(
                        f"the course cannot begin with the data that this client described: {error}"
                    ) from error
            return self._whole
