"""Builds the roles of a seat in an open course among peers."""

from dataclasses import replace

from p2pfl.node.overlay.overlay import Overlay
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.gossip.live_graph import LiveGraph
from p2pfl.rounds.gossip.node import Gossiping
from p2pfl.rounds.seeds import seed_of
from p2pfl.topology.graph import OPEN

__all__ = ["on_overlay", "with_overlay"]


def on_overlay(context: SeatContext, degree: int, least: int) -> SeatContext:
    """The context with a new overlay in place of its topology."""
    overlay = Overlay(degree, least, seed_of(context.learner.seed, "overlay", context.seat))
    return replace(context, topology=LiveGraph(((),), family=OPEN, overlay=overlay))


def with_overlay(roles: tuple[object, ...], context: SeatContext) -> tuple[object, ...]:
    """The roles that were made for a context, and its overlay if it has one."""
    if not isinstance(context.topology, LiveGraph):
        return roles
    for role in roles:
        if isinstance(role, Gossiping):
            role.open(context.topology.overlay)
    return (*roles, context.topology.overlay)
