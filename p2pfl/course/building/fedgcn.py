"""Completes the graph of a host with FedGCN's sums, before its first round."""

import asyncio
from dataclasses import replace

from p2pfl.course.building.seats import training_seats
from p2pfl.course.building.setup import Setup
from p2pfl.data.graphs.neighbour_sums import NeighbourTerms
from p2pfl.data.stores.linked import LinkedStore
from p2pfl.errors import require
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node
from p2pfl.rounds.neighbour_sums import ADDER, NeighbourSite, serve_sites
from p2pfl.sums.minimums import SiteMinimums

__all__ = ["with_neighbour_sums"]


async def with_neighbour_sums(
    node: Node, setup: Setup, seat: int, journal: Journal, floors: SiteMinimums | None = None
) -> Setup:
    """The course of a host that has announced its seat, after the exchange. Raises ConfigError and CourseError."""
    config, shard = setup.config, setup.shards.get(seat)
    holders, site, terms = training_seats(config, setup.topology.union), None, None
    sentence = f"partition.edges is {config.partition.edges}, but this node does not know the graphs' features"
    require(not setup.has_external_model, f"{sentence}; let p2pfl read the data, or leave it out")
    if shard is not None:
        store = shard.dataset.store
        assert isinstance(store, LinkedStore), "`uses_graph` has checked it"
        terms = await asyncio.to_thread(NeighbourTerms, store, neighbours=config.partition.edges == "neighbours")
        site = NeighbourSite(node, journal, terms, seat, holders, floors)
    if seat == ADDER:
        await serve_sites(node, journal, holders, setup.dataset.input_shape[0], site)
    if site is None or terms is None:
        return setup
    dataset = replace(setup.dataset, store=await asyncio.to_thread(terms.completed, await site.sums()))
    tests = dict.fromkeys(setup.tests, dataset.test)
    return replace(setup, dataset=dataset, shards={seat: dataset.train}, tests=tests)
