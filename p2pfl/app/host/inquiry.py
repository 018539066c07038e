"""Completes a course whose data the hub cannot describe alone.

A hub without data gets a description from the client in the first seat that trains. Sites that prepare their data
together each offer theirs. Nothing here needs torch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from p2pfl.app.host.registrar import CourseText
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError, CourseError
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Request
from p2pfl.wire.reveals import Reveals

__all__ = ["DescribeData", "DraftServer", "FetchDraft", "Offer", "OfferData"]


class FetchDraft(Request[CourseText], reveals=Reveals.NOTHING):
    """Send me the draft of the course, as far as it is known without any data. See FetchCourse."""

    placeholders: bool = False


class DescribeData(Request[CourseText], reveals=Reveals.DESCRIPTION):
    """My data are of this kind. Answer with the complete course, or with an outlined draft if `pools`."""

    kind: DataSchema
    pools: bool = False
    """Whether sites prepare such data together."""


class OfferData(Request[CourseText], reveals=Reveals.DESCRIPTION):
    """My data are of this kind, and I add to the sum that prepares them. Answer with the complete course.

    A hub that stops answers with the draft.
    """

    kind: DataSchema | None
    """None: I have no data, or code of my own reads them."""


class Offer(NamedTuple):
    """The offer of one site."""

    peer: str
    kind: DataSchema | None


@dataclass(eq=False)
class DraftServer:
    """Sends the draft of a course to clients, and collects what they tell of their data.

    Only one seat may describe its data. So the same files give the same model, whichever client connects first.
    """

    course: CourseText
    """The course as far as it is known."""
    holders: Sequence[int]
    """The seats that train."""
    seat_of: Callable[[str], int | None]
    adopt: Callable[[DataSchema, bool], Awaitable[CourseText]]
    """Makes the course, or the outlined draft, for data of this kind. Raises ConfigError if they have no model."""
    offers: dict[int, Offer] = field(default_factory=dict)
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    """The hub sets it when the course is complete, or when it stops. Then all offers are answered."""
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def is_outlined(self) -> bool:
        """Whether the kind of the course's data is known."""
        return self.course.data is not None or not self.course.draft

    @FetchDraft.handler
    async def fetch(self, request: FetchDraft, peer: Peer) -> CourseText:
        return self.course.for_peer(placeholders=request.placeholders)

    @DescribeData.handler
    async def describe(self, request: DescribeData, peer: Peer) -> CourseText:
        async with self._turn:
            if self.course.draft and self.course.data is None:
                if self.seat_of(peer.id) != self.holders[0]:
                    raise CourseError("only the node in the first seat that trains describes its data")
                try:
                    request.kind.check()
                    self.course = await self.adopt(request.kind, request.pools)
                except ConfigError as error:
                    raise CourseError(
                        f"the course cannot begin with the data that this client described: {error}"
                    ) from error
                peer.node.notify_change()
            return self.course

    @OfferData.handler
    async def offer(self, request: OfferData, peer: Peer) -> CourseText:
        if (seat := self.seat_of(peer.id)) is None:
            raise CourseError("only a node with a seat offers its data")
        try:
            if request.kind is not None:
                request.kind.check()
        except ConfigError as error:
            raise CourseError(f"the data that this client described cannot be used: {error}") from error
        if seat in self.holders:
            self.offers[seat] = Offer(peer.id, request.kind)
            peer.node.notify_change()
        await self.ended.wait()
        return self.course
