"""The one sum by which hosts prepare their data together: the side of the hub, and that of each site."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import msgspec

from p2pfl.app.course.building.preparation import agreed
from p2pfl.app.course.building.seats import hides_figures
from p2pfl.app.course.config import Config
from p2pfl.app.host.inquiry import Offer
from p2pfl.app.host.registrar import CourseText
from p2pfl.app.terminal.words import counted
from p2pfl.data.dataset import Dataset
from p2pfl.data.pooled import Sums, is_total, summand
from p2pfl.data.schema import DataSchema
from p2pfl.errors import CourseError
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node
from p2pfl.privacy.minimums import SiteMinimums
from p2pfl.privacy.policy import Policy
from p2pfl.privacy.protocols.exact import MIN_MASKED, Summand

__all__ = ["JointPreparation"]

_TOPIC = "preparation"


@dataclass(frozen=True, slots=True)
class JointPreparation:
    """The joint preparation of one run. `draft`: its course, with the outline of the data."""

    node: Node
    config: Config[Any]
    policy: Policy
    draft: CourseText

    async def contribute(self, dataset: Dataset, journal: Journal, floors: SiteMinimums) -> None:
        """Answer the hub's sum from these data. Raises ConfigError if this site has answered from others."""
        from p2pfl.rounds.sums.contributor import Contributor, SumRules  # noqa: PLC0415 - only courses that pool need sums

        sums = await asyncio.to_thread(summand, dataset, self.draft.kind, self.policy.rows)

        async def answer(question: bytes) -> Summand:  # the outline fixes the sum, so the hub has nothing to steer
            return Summand(reals=sums)

        floors = replace(floors, needs_masks=hides_figures(self.config))
        rules = SumRules(self.draft.registrar.__eq__, floors=floors, rows=dataset.train.units)
        contributor = Contributor(self.draft.run, _TOPIC, self.node.transport.signer, rules, answer)
        contributor.remember_in(journal, table=_digest(sums))
        contributor.serve(self.node)

    async def present(self, offers: Mapping[int, Offer], holders: int) -> dict[int, Offer]:
        """Wait for the offers of as many linked sites as round 1 needs, and as a hidden sum needs."""
        node, spec, least = self.node, self.config.topology, getattr(self.config.course, "min_clients", 0)
        first = holders - spec.n + spec.least if spec.open else least or holders  # a server may not train
        least = max(first, least, MIN_MASKED if hides_figures(self.config) else 1)
        least = least if spec.open else min(holders, least)
        with node.waiting("sites") as reword:
            while True:
                here = {
                    at: each for at, each in offers.items() if each.peer == node.id or node.peer(each.peer).connected
                }
                if len(here) >= least:
                    return here
                reword(f"{counted(least - len(here), 'more site')}, to prepare the data together")
                await node.change()

    async def agree(self, offers: Mapping[int, Offer], own: Dataset | None) -> DataSchema:
        """Add the sums of the sites, and return the description for all. Raises CourseError and ConfigError.

        `own`: the hub's data. They count only if no site that trains lets p2pfl read its own.
        """
        outline = self.draft.kind
        sites = {offer.peer: offer.kind for _, offer in sorted(offers.items()) if offer.kind is not None}
        if hides_figures(self.config) and len(sites) < MIN_MASKED:
            raise CourseError(
                f"only {len(sites)} sites offer data, too few to hide their statistics; start with --fresh"
            )
        if sites:
            from p2pfl.rounds.sums.adder import SumAdder  # noqa: PLC0415 - only courses that pool need sums

            masked = len(sites) >= MIN_MASKED and self.node.transport.signer is not None
            total: Sums = (await SumAdder(self.node, self.draft.run, _TOPIC, sites, masked=masked).total(b"")).reals
        else:
            assert own is not None, "a hub without data has the outline from a site with data"
            total = await asyncio.to_thread(summand, own, outline, self.policy.rows)
        if not is_total(total, outline):
            raise CourseError("the sites have answered for other columns; install the same p2pfl on all hosts")
        whole = len(sites) == len(offers)
        return await asyncio.to_thread(agreed, self.config, outline, list(sites.values()), total, whole=whole)


def _digest(sums: Sums) -> str:
    return hashlib.sha256(msgspec.json.encode({name: list(map(str, each)) for name, each in sums.items()})).hexdigest()
