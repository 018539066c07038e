"""Sites prepare their data together: each offers its data, adds to one sum if they need it, and awaits the course."""

import asyncio
import hashlib
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from p2pfl.course.hosting.joining.description import DraftServer
from p2pfl.course.hosting.joining.offers import CourseText, ask_hub, fetch_from_hub, later_state
from p2pfl.data.rating_ids import with_items
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError, CourseError, LinkClosed, RemoteError
from p2pfl.host.monitoring.words import counted
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.exact import Summand
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.wire.message import Request
from p2pfl.wire.reveals import Reveals

if TYPE_CHECKING:
    from p2pfl.course.config import Config
    from p2pfl.data.dataset import Dataset
    from p2pfl.data.pooled import Sums

__all__ = ["DataOffers", "JointPreparation", "Offer", "OfferData", "offer_data"]

_TOPIC = "preparation"
_PAUSE_SECONDS = 1.0


class OfferData(Request[CourseText], reveals=Reveals.DESCRIPTION, task="gather the statistics of all sites"):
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
class DataOffers:
    """Collects the offers of the seats that train, and answers all of them once the hub has set `ended`."""

    drafts: DraftServer
    offers: dict[int, Offer] = field(default_factory=dict)
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    @OfferData.handler
    async def offer(self, request: OfferData, peer: Peer) -> CourseText:
        if (seat := self.drafts.seat_of(peer.id)) is None:
            raise CourseError("only a node with a seat offers its data")
        try:
            if request.kind is not None:
                request.kind.check()
        except ConfigError as error:
            raise CourseError(f"the data that this site described cannot be used: {error}") from error
        if seat in self.drafts.holders:
            self.offers[seat] = Offer(peer.id, request.kind)
            peer.node.notify_change()
        await self.ended.wait()
        return self.drafts.course


async def offer_data(node: Node, draft: CourseText, kind: DataSchema | None) -> CourseText:
    """Offer data for the joint preparation, and wait for the hub's complete course. `kind`: see OfferData.

    Raises RunReplaced if the hub has begun another run, and RemoteError if it refuses.
    """
    with node.waiting("the other sites, to prepare the data together"):
        while (course := await _offered(node, draft, kind)).draft and course.run == draft.run:
            with suppress(TimeoutError):  # the hub stops, and may come back
                async with asyncio.timeout(_PAUSE_SECONDS):
                    await node.change()  # raises if this node is the one that stops
    return await later_state(node, draft, course)


async def _offered(node: Node, draft: CourseText, kind: DataSchema | None) -> CourseText:
    """The hub's answer to an offer; the draft itself if the hub has stopped."""
    with suppress(LinkClosed):
        try:
            return await ask_hub(node, draft.hub, OfferData(kind))
        except RemoteError:  # a restarted hub may be past this step, or have another run
            course = await fetch_from_hub(node, draft.hub, drafts=True)
            if course.draft and course.run == draft.run:
                raise
            return course
    return draft


@dataclass(frozen=True, slots=True)
class JointPreparation:
    """The sum of one run. `draft`: its course, with the outline of the data; `min_rows`: that of this site's policy.

    `is_masked`: whether the course hides the statistics of each site.
    """

    node: Node
    draft: CourseText
    min_rows: int
    is_masked: bool

    async def contribute(self, dataset: Dataset, journal: Journal, floors: SiteMinimums) -> None:
        """Answer the hub's sum from these data. Raises ConfigError if this site has answered from others."""
        if self.draft.only_classes:
            return
        from p2pfl.data.pooled import summand  # noqa: PLC0415 - only courses that pool need sums
        from p2pfl.sums.exact.contributor import Contributor, SumRules  # noqa: PLC0415 - the same

        sums = await asyncio.to_thread(summand, dataset, self.draft.kind, self.min_rows)

        async def answer(question: bytes) -> Summand:  # the outline fixes the sum, so the hub has nothing to steer
            return Summand(reals=sums)

        terms = msgspec.json.encode((self.draft.hash, sorted(self.draft.kind.dates))).decode()
        floors = replace(floors, needs_masks=self.is_masked, terms=terms)
        rules = SumRules(self.draft.hub.__eq__, floors=floors, rows=dataset.train.units)
        contributor = Contributor(self.draft.run, _TOPIC, self.node.transport.signer, rules, answer)
        table = msgspec.json.encode({name: list(map(str, each)) for name, each in sums.items()})
        contributor.remember_in(journal, table=hashlib.sha256(table).hexdigest())
        contributor.serve(self.node)

    async def agree(self, config: Config[Any], collected: DataOffers, own: Dataset | None) -> DataSchema:
        """Wait for the sites, add their sums, and return the description for all. Raises CourseError and ConfigError.

        `own`: the hub's data. They count only if no site that trains lets p2pfl read its own.
        """
        from p2pfl.course.building.preparation import agreed, agreed_classes  # noqa: PLC0415 - loads torch
        from p2pfl.data.pooled import is_total, summand  # noqa: PLC0415 - only courses that pool need sums
        from p2pfl.sums.exact.adder import SumAdder  # noqa: PLC0415 - the same

        offers, outline = await self._present(config, collected), self.draft.kind
        sites = {offer.peer: offer.kind for offer in offers if offer.kind is not None}
        if self.draft.only_classes and outline.items is not None:
            named = (name for kind in (outline, *sites.values()) for name in kind.items or ())
            return with_items(outline, config.data, named)
        if self.draft.only_classes:
            return await asyncio.to_thread(agreed_classes, outline, [kind.classes for kind in sites.values()])
        if self.is_masked and len(sites) < FEWEST_MASKED:
            raise CourseError(
                f"only {len(sites)} sites offer data, too few to hide their statistics; start with --fresh"
            )
        if sites:
            masked = len(sites) >= FEWEST_MASKED and self.node.transport.signer is not None
            total: Sums = (await SumAdder(self.node, self.draft.run, _TOPIC, sites, masked=masked).total(b"")).reals
        else:
            assert own is not None, "a hub without data has the outline from a site with data"
            total = await asyncio.to_thread(summand, own, outline, self.min_rows)
        if not is_total(total, outline):
            raise CourseError("the sites have answered for other columns; install the same p2pfl on all hosts")
        whole = len(sites) == len(offers)
        return await asyncio.to_thread(agreed, config, outline, list(sites.values()), total, whole=whole)

    async def _present(self, config: Config[Any], collected: DataOffers) -> list[Offer]:
        """Wait for the offers of as many linked sites as round 1 needs, and as a hidden sum needs."""
        node, spec, least = self.node, config.topology, config.shape.settings.min_clients
        holders = len(collected.drafts.holders)
        first = holders - spec.n + spec.least if spec.open else least or holders  # a server may not train
        has_hidden_sum = self.is_masked and not self.draft.only_classes
        least = max(first, least, FEWEST_MASKED if has_hidden_sum else 1)
        if config.shape.waits_for_sites:  # a total without a site, and the first sum of updates, would show its rows
            least = holders
        least = least if spec.open else min(holders, least)
        with node.waiting("sites") as reword:
            while True:
                offers = (offer for _, offer in sorted(collected.offers.items()))
                here = [offer for offer in offers if offer.peer == node.id or node.peer(offer.peer).connected]
                if len(here) >= least:
                    return here
                reword(f"{counted(least - len(here), 'more site')}, to prepare the data together")
                await node.change()
