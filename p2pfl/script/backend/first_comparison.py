"""Lets the site that gives a run's first weights compare them with the other sites' before they leave."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import NamedTuple

import msgspec

from p2pfl.crypto.equality import EqualityTest
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.script.backend.first_weights import FirstTensors
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.secagg import KEY_BYTES
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["FirstComparison"]

_ANSWER_SECONDS = 30.0  # no script has to act, so only a frozen site takes so long
_MOST_GUESSES = 16  # each answer confirms one guess at a buffer; honest sites ask again only after a restart

SiteAnswer = tuple[list[tuple[int, bytes]], list[tuple[int, bytes, bytes]]]
"""A site's `FirstTensors.marks`, and its point and proof for each buffer that was asked for."""


class FirstCompared(Message, reveals=Reveals.CALL):
    """The answer to CompareFirst, from each site that has such a model."""

    sites: bytes
    """A list of SiteAnswer as JSON, which may outgrow a head. None for a site that has got the run's model already."""


class CompareFirst(Request[FirstCompared], reveals=Reveals.CALL, task="compare the first weights"):
    """Compare your first weights with mine. `points`: of an `EqualityTest`, by the numbers of the buffers.

    An empty `layout` stands for any.
    """

    layout: str
    points: list[tuple[int, bytes]]
    is_for_all: bool = False
    """Whether the receiver is to ask the others, since the sites of a star have no links to each other."""


class Findings(NamedTuple):
    """The outcome of a comparison."""

    marks: list[dict[int, bytes]]
    """Those of each other site."""
    unequal: set[int]
    """The buffers that no other site has."""
    has_begun: bool = False
    """Whether a site says that the run has its first weights."""


class FirstComparison:
    """The role that asks and answers."""

    def __init__(self, node: Node, members: Callable[[], Collection[Peer]]) -> None:
        self.own: FirstTensors | None = None
        """This site's first weights, while it waits for the run's."""
        self.has_begun = False
        self._node = node
        self._members = members
        self._guesses: Counter[str] = Counter()  # by the id of the asker

    async def compare(self, buffers: Collection[int], hub: Peer | None = None) -> Findings:
        """Compare the parameters and these buffers, through `hub` or else directly."""
        own = self.own
        if own is None or not (own.marks or buffers):
            return Findings([], set())
        tests = {number: self._test(own, number) for number in buffers}
        request = CompareFirst(own.layout.digest, [(at, each.point) for at, each in tests.items()], hub is not None)
        # The hub has its own wait for the sites, which must end first.
        replies = await self._ask(self._members() if hub is None else [hub], request, 2 * _ANSWER_SECONDS)
        sites = [each for each in replies if each is not None]
        answers = (answer for _, proofs in sites for answer in proofs)
        equal = {at for at, point, proof in answers if at in tests and tests[at].proof(point) == proof}
        return Findings([dict(marks) for marks, _ in sites], tests.keys() - equal, None in replies)

    async def count_ready(self, hub: Peer | None) -> int:
        """The number of other sites that have reached their loops."""
        request = CompareFirst("", [], hub is not None)
        return len(await self._ask(self._members() if hub is None else [hub], request, 2 * _ANSWER_SECONDS))

    @CompareFirst.handler
    async def answer(self, request: CompareFirst, peer: Peer) -> FirstCompared:
        self._guesses[peer.id] += bool(request.points)
        if self._guesses[peer.id] > _MOST_GUESSES or peer not in self._members():
            return FirstCompared(b"[]")
        sites: list[SiteAnswer | None] = [None] if self.has_begun else []
        if self.own is not None and request.layout in ("", self.own.layout.digest):
            sites.append(([*self.own.marks.items()], self._proofs(self.own, dict(request.points))))
        if request.is_for_all:
            others = [each for each in self._members() if each is not peer]
            sites += await self._ask(others, CompareFirst(request.layout, request.points), _ANSWER_SECONDS)
        return FirstCompared(msgspec.json.encode(sites))

    def _proofs(self, own: FirstTensors, points: dict[int, bytes]) -> list[tuple[int, bytes, bytes]]:
        tests = {number: self._test(own, number) for number in own.buffers if number in points}
        return [(at, each.point, each.proof(points[at]) or b"") for at, each in tests.items()]

    def _test(self, own: FirstTensors, number: int) -> EqualityTest:
        return EqualityTest(own.rounded(number), signer_of(self._node).draw(KEY_BYTES))

    async def _ask(self, peers: Collection[Peer], request: CompareFirst, seconds: float) -> list[SiteAnswer | None]:
        sites: list[SiteAnswer | None] = []
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds), self._node.ask_all(peers, request) as replies:
                async for _, reply in replies:
                    with suppress(msgspec.DecodeError):  # A wrong answer counts as none.
                        sites += msgspec.json.decode(reply.sites, type=list[SiteAnswer | None])
        return sites
