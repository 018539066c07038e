"""Reads the facts for the status from a prepared course."""

from __future__ import annotations

from collections.abc import Iterable

from p2pfl.app.course.build import Setup
from p2pfl.app.course.config import to_mapping
from p2pfl.app.status.facts import CourseFacts
from p2pfl.rounds.endless import planned_rounds
from p2pfl.rounds.server.settings import FedAvgSettings

__all__ = ["facts_of"]


def facts_of(setup: Setup, seat: int, roles: Iterable[object]) -> CourseFacts:
    """The facts at a seat that runs these roles."""
    settings, traits, graph = setup.config.course, setup.algorithm.traits, setup.topology.union
    facts = CourseFacts(
        tables=to_mapping(setup.config),
        seat=seat,
        seats=graph.n,
        learners=len(setup.algorithm.holders(graph, settings)),
        rounds=planned_rounds(settings.rounds),
        in_step=(traits is None or traits.rounds) and not setup.algorithm.rotates,
        rotates=setup.algorithm.rotates,
        topology=setup.topology,
        rules=settings.rules if isinstance(settings, FedAvgSettings) else None,
        account=None if setup.budgets is None else setup.budgets.accounts.get(seat),
    )
    if facts.shape.settings.is_elected:
        facts.view = "client"  # until one is elected
    elif len(setup.algorithm.learners(graph)) == graph.n and not setup.parts:
        facts.view, facts.below = "gossip", () if facts.is_open else graph.senders(seat)
        for role in roles:
            facts.mixing_weights = getattr(role, "mixing_weights", facts.mixing_weights)
            facts.in_step &= getattr(role, "in_step", True)
    elif edge_rounds := facts.shape.settings.edge_rounds:
        facts.above, facts.below = graph.parent(seat), graph.children(seat)
        facts.view = "server" if facts.above is None else "edge" if facts.below else "client"
        facts.rounds *= edge_rounds ** max(0, graph.distances(0)[seat] - 1)
    else:
        facts.follow(0)
    if facts.is_open:
        facts.seats, facts.learners, facts.below, facts.topology = 0, 0, (), None
    return facts
