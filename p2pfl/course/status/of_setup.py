"""Reads the facts for the status from a prepared course."""

from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING

from p2pfl.course.build import Setup
from p2pfl.course.building.own_algorithm import bare_replies
from p2pfl.course.config import to_mapping
from p2pfl.course.status.census import PeerWatch
from p2pfl.course.status.facts import CourseFacts
from p2pfl.node.node import Node
from p2pfl.node.seats import peer_at, was_linked
from p2pfl.peer_protocol.status.census import PeerCensus
from p2pfl.rounds.endless import planned_rounds
from p2pfl.rounds.server.settings import FedAvgSettings

if TYPE_CHECKING:
    from p2pfl.rounds.election.training_peer import TrainingPeer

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
        voided_by=bare_replies(setup.own_halves),
    )
    if facts.shape.settings.is_elected:
        facts.view = "client"  # until one is elected
        if setup.kind.trains:
            _add_peers(facts, settings, roles)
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


def _add_peers(facts: CourseFacts, settings: FedAvgSettings, roles: Iterable[object]) -> None:
    from p2pfl.rounds.election.local_meter import LocalMeter  # noqa: PLC0415 - loads torch
    from p2pfl.rounds.election.training_peer import TrainingPeer  # noqa: PLC0415 - the same

    for role in roles:
        if isinstance(role, TrainingPeer):
            facts.peers = PeerWatch(partial(_census, role, settings))
        facts.measures_here |= isinstance(role, LocalMeter)


def _census(peer: TrainingPeer, settings: FedAvgSettings, node: Node) -> PeerCensus:
    consensus = peer.consensus
    seats = (node.seat, *(each.seat for each in node.peers))
    alive = frozenset(seat for seat in seats if seat is not None and (seat == node.seat or node.at(seat)))
    voters = frozenset(consensus.voters)
    contributions = () if consensus.committed is None else consensus.committed.contributions
    return PeerCensus(
        leader=consensus.shown_leader,
        voters=voters,
        trainers=frozenset(seat for seat in voters | alive if seat or settings.server_trains),
        alive=alive,
        fewest=peer.fewest_updates,
        is_masked=settings.privacy != "plain",
        last_sum=frozenset(each.seat for each in contributions),
        strangers=frozenset(seat for seat in voters - alive if not was_linked(peer_at(node, seat))),
    )
