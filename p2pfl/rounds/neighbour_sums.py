"""FedGCN's exchange between hosts, before round 1: each site gets the sums of its nodes' foreign neighbours.

Seat 0 serves one site after the other. It asks the site for some ids, and counts the foreign terms of each by a masked
sum. For the ids with enough terms, it then adds the terms by further masked sums. The receiving site puts random
numbers of its own into these, so that only it can read the totals. This protects against nodes that keep to the
protocol: a site that works together with seat 0 can get sums of single terms.
"""

import asyncio
import hashlib
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import product
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor

from p2pfl.data.graphs.neighbour_sums import FEWEST_TERMS, ForeignSums, NeighbourTerms
from p2pfl.errors import CourseError, LinkError, RemoteProtocolError, RemoteUnready
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.sums.exact.adder import SumAdder
from p2pfl.sums.exact.contributor import Contributor, SumRules
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.exact import Summand
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["ADDER", "ListNodes", "NeighbourSite", "NodePage", "NodeSumsTaken", "TakeNodeSums", "serve_sites"]

ADDER = 0
"""The seat that adds."""
_TOPIC = "neighbours"
_PAGE, _NUMBERS = 1 << 11, 1 << 14  # ids in a page, and numbers in a sum: each fits into the head of a message
_RETRY_SECONDS = 0.2


class _NodeQuestion(msgspec.Struct, frozen=True):
    """A sum for the site in `seat`: of the features from `start` to `stop` of some nodes; if none, of their terms."""

    seat: int
    page: str
    ids: tuple[int, ...]
    start: int = 0
    stop: int = 0


class NodePage(Message, reveals=Reveals.NODE_IDS):
    """The ids of some nodes for which the site wants sums, under a name for this page. Without ids, it has all."""

    page: str
    ids: tuple[int, ...]


class ListNodes(Request[NodePage], reveals=Reveals.NOTHING):
    """Send me your next page. `done`: the page for which you have got all sums."""

    done: str


class NodeSumsTaken(Message, reveals=Reveals.NOTHING):
    """The answer to TakeNodeSums."""


class TakeNodeSums(Request[NodeSumsTaken], reveals=Reveals.POOLED):
    """This is the total of a question for you, as little-endian 64-bit integers."""

    question: bytes
    total: bytes


class NeighbourSite:
    """The role of a site with nodes. It gives its terms for as long as it runs, and receives its sums once."""

    def __init__(
        self,
        node: Node,
        journal: Journal,
        terms: NeighbourTerms,
        seat: int,
        holders: Sequence[int],
        floors: SiteMinimums | None = None,
    ) -> None:
        """Raises ConfigError if the site's graph has changed since it gave terms in this run."""
        self._node, self._journal, self._terms, self._seat, self._holders = node, journal, terms, seat, holders
        self._secret = secrets.token_bytes(32)
        self._next = 0  # the place in `terms.wanted` at which the present page begins
        self._complete = asyncio.Event()
        self._found = ForeignSums(
            torch.zeros_like(terms.wanted), torch.zeros(len(terms.wanted), terms.width, dtype=torch.int64)
        )
        floors = replace(floors or SiteMinimums(), needs_masks=True)
        rules = SumRules(lambda peer_id: node.members.seat_of(peer_id) == ADDER, self._check, floors)
        contributor = Contributor(journal.run, _TOPIC, node.transport.signer, rules, self._answer)
        contributor.remember_in(journal, terms.digest())
        if (kept := journal.intact(JournalEntry.NEIGHBOUR_SUMS)) is not None:
            self._found = ForeignSums(*(torch.as_tensor(kept[name]) for name in ForeignSums._fields))
            self._complete.set()
        contributor.serve(node)
        node.add(self)

    async def sums(self) -> ForeignSums:
        """Wait until this site has all its sums."""
        with self._node.waiting("the sums of its nodes' neighbours, which need all sites"):
            await self._complete.wait()
        return self._found

    # -- giving terms ------------------------------------------------------------------------------------------------

    async def _check(self, sites: tuple[str, ...], masked: bool) -> None:
        if len(sites) != len(self._holders):
            raise CourseError("this site adds the features of its nodes only to a masked sum of all sites")

    async def _answer(self, question: bytes) -> Summand:
        asked, ids = self._read(question)
        width = asked.stop - asked.start
        if asked.seat == self._seat:
            numbers = self._pad(question, len(ids) * width) if width else torch.zeros_like(ids)
        else:
            numbers = self._terms.sums(ids, slice(asked.start, asked.stop)) if width else self._terms.counts(ids)
        return Summand(counts={_TOPIC: numbers.flatten().numpy()})

    def _read(self, question: bytes) -> tuple[_NodeQuestion, Tensor]:
        try:
            asked = msgspec.msgpack.decode(question, type=_NodeQuestion)
            ids = torch.tensor(asked.ids, dtype=torch.int64)
        except (msgspec.DecodeError, RuntimeError, ValueError) as error:
            raise CourseError("the question for sums of neighbours is malformed") from error
        fits = 0 <= asked.start <= asked.stop <= self._terms.width and bool((ids.diff() > 0).all())
        if not fits or asked.seat not in self._holders or len(ids) * max(1, asked.stop - asked.start) > _NUMBERS:
            raise CourseError("the question for sums of neighbours does not fit this site's graph or the course")
        return asked, ids

    def _pad(self, question: bytes, size: int) -> Tensor:
        """Random numbers that hide a total from the adder. They are as large as a sum of all sites allows."""
        drawn = np.frombuffer(hashlib.shake_256(self._secret + question).digest(8 * size), "<i8")
        return torch.from_numpy(drawn >> len(self._holders).bit_length())

    # -- receiving sums ----------------------------------------------------------------------------------------------

    @property
    def _page(self) -> str:
        """The name of the present page. It changes with a restart, which loses the secret."""
        return f"{hashlib.sha256(self._secret).hexdigest()[:16]} {self._next}"

    @ListNodes.handler
    async def listed(self, ask: ListNodes, peer: Peer | None) -> NodePage:
        if peer is not None:
            require_seat(peer, ADDER)
        if ask.done == self._page:
            self._next += _PAGE
        ids = () if self._complete.is_set() else tuple(self._terms.wanted[self._next : self._next + _PAGE].tolist())
        if not ids and not self._complete.is_set():
            await self._journal.keep(JournalEntry.NEIGHBOUR_SUMS, self._found._asdict())
            self._complete.set()
        return NodePage(self._page, ids)

    @TakeNodeSums.handler
    async def take(self, ask: TakeNodeSums, peer: Peer | None) -> NodeSumsTaken:
        if peer is not None:
            require_seat(peer, ADDER)
        asked, ids = self._read(ask.question)
        if asked.page != self._page or self._complete.is_set():
            return NodeSumsTaken()
        width, wanted = asked.stop - asked.start, self._terms.wanted
        if len(ask.total) != 8 * len(ids) * max(1, width) or not bool(torch.isin(ids, wanted).all()):
            raise RemoteProtocolError("the sums of neighbours are not those that this site has asked for")
        total, places = torch.from_numpy(np.frombuffer(ask.total, "<i8").copy()), torch.searchsorted(wanted, ids)
        if width:
            total -= self._pad(ask.question, len(total))
            self._found.sums[places, asked.start : asked.stop] = total.view(-1, width)
        else:
            self._found.counts[places] = total.clamp(0, 1 << 40)
        return NodeSumsTaken()


async def serve_sites(
    node: Node, journal: Journal, holders: Sequence[int], width: int, own: NeighbourSite | None
) -> None:
    """Give all sites their sums of `width` features, unless that is done. A lost site is awaited. Raises CourseError.

    `own`: the role of this node, if it has nodes too.
    """
    if journal.intact(JournalEntry.NEIGHBOURS_SERVED) is not None:
        return
    ids = [peer.id for peer in await node.meet(seat for seat in holders if seat != ADDER)]
    adder = SumAdder(node, journal.run, _TOPIC, [*ids, *[node.id] * (own is not None)], masked=True)

    async def ask(seat: int, request: ListNodes | TakeNodeSums) -> Any:
        if own is not None and seat == ADDER:
            return await (own.listed(request, None) if isinstance(request, ListNodes) else own.take(request, None))
        while True:
            (peer,) = await node.meet([seat])
            with suppress(LinkError, RemoteUnready):
                return await peer.ask(request)
            await asyncio.sleep(_RETRY_SECONDS)

    async def added(asked: _NodeQuestion) -> list[int]:
        question = msgspec.msgpack.encode(asked)
        total = (await adder.total(question)).counts.get(_TOPIC)
        if total is None or len(total) != len(asked.ids) * max(1, asked.stop - asked.start):
            raise CourseError("the sites have answered for other nodes than they were asked about")
        await ask(asked.seat, TakeNodeSums(question, total.tobytes()))
        return list(total)

    step = max(1, _NUMBERS // width)
    for seat in holders:
        page = NodePage("", ())
        while (page := await ask(seat, ListNodes(page.page))).ids:
            counts = await added(_NodeQuestion(seat, page.page, page.ids))
            given = tuple(each for each, count in zip(page.ids, counts, strict=True) if count >= FEWEST_TERMS)
            for at, start in product(range(0, len(given), step), range(0, width, _NUMBERS)):
                await added(_NodeQuestion(seat, page.page, given[at : at + step], start, min(width, start + _NUMBERS)))
    await journal.keep(JournalEntry.NEIGHBOURS_SERVED, {"sites": len(holders)})
