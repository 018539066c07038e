"""Builds the role of an algorithm without a server from its mixing strategy and the features that wrap it."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pfl.errors import ConfigError, require
from p2pfl.learn.model import Model
from p2pfl.rounds.algorithm import Algorithm, SeatContext, Traits
from p2pfl.rounds.compatibility import check_seat
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.layers import Layer, layered
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import UNSET, Requirement, only
from p2pfl.topology.graph import Topology

if TYPE_CHECKING:
    from p2pfl.rounds.gossip.synchronous import Mixer

__all__ = [
    "OWN_FORMAT", "WITH_FEEDBACK", "connected", "everybody", "gossip_algorithm", "mixer_of", "require_fixed",
    "symmetric", "traits_of", "weighing",
]  # fmt: skip

OWN_FORMAT = Requirement({}, {"model.wire": only("float32")}, "it compresses models in its own way")
"""The requirement of algorithms that encode their messages themselves."""

WITH_FEEDBACK = (
    Requirement({}, {"compress.down": UNSET}, "there is no server that sends models down; set compress.up"),
    Requirement(
        {},
        {"compress.up.feedback": only(True), "compress.up.memory": only("error")},
        "nodes must send later what they left out",
    ),
)
"""The requirements of algorithms that use [compress.up] with error feedback."""


def mixer_of(context: SeatContext) -> type[Mixer]:
    from p2pfl.rounds.gossip.live_graph import LiveGraph  # noqa: PLC0415 - see gossip_algorithm
    from p2pfl.rounds.gossip.robust import RobustMixer  # noqa: PLC0415 - the same
    from p2pfl.rounds.gossip.synchronous import Mixer  # noqa: PLC0415 - the same

    if isinstance(context.topology, LiveGraph):
        from p2pfl.rounds.gossip.open_mixer import OpenMixer, OpenRobustMixer  # noqa: PLC0415 - loads what few need

        return OpenMixer if context.settings.defence.plain else OpenRobustMixer
    return Mixer if context.settings.defence.plain else RobustMixer


def traits_of(steps: Adapt, model: Model, declared: Traits | None) -> Traits:
    """The traits of an algorithm once its strategy is known, which may give other things than was declared."""
    plain = type(steps.parts) is Payload and set(steps.parts.sizes.values()) == {model.layout.numel}
    return replace(declared or Traits(server=False), splits=plain and not steps.apart)


def connected(topology: Topology) -> str | None:
    """Why nodes cannot reach agreement on this graph, or None."""
    return None if topology.is_connected else "the graph must be connected"


def symmetric(topology: Topology, why: str = "; otherwise mixing changes the mean of all models") -> str | None:
    """Why the mean of all models would change on this graph, or None. `why`: another reason for two-way links."""
    return connected(topology) if topology.is_symmetric else f"links must go both ways{why}"


def require_fixed(context: SeatContext, advice: str = "choose a family that does not") -> None:
    """Raise ConfigError if the graph changes from round to round."""
    graphs, name = context.topology, context.settings.name
    require(graphs.period == 1, f"topology: {name} cannot run on {graphs!r}, which changes; {advice}")


def gossip_algorithm(
    name: str,
    settings: type[MixingSettings],
    steps: Callable[[SeatContext], Adapt],
    needs: Callable[[Topology], str | None] = connected,
    family: str = "ring",
    *,
    compresses: bool = False,
    traits: Traits | None = None,
) -> Algorithm:
    """Declare an algorithm in which nodes train and mix in rounds. `steps(context)` creates the mixing strategy.

    `steps` raises ConfigError if the settings and the graph conflict. `traits`: see `server_algorithm`. The default
    invariant is I10. An algorithm that needs a `symmetric` graph must also keep the sum of all models.
    """
    from p2pfl.rounds.gossip.partial import keeping  # noqa: PLC0415 - algorithms with a server load this module too
    from p2pfl.rounds.gossip.robust import check_robust_gossip  # noqa: PLC0415 - the same
    from p2pfl.rounds.gossip.synchronous import Mixer  # noqa: PLC0415 - the same

    def strategy(context: SeatContext) -> Adapt:
        found = steps(context)
        # The default weights are chosen before a user's strategy exists.
        own_weights = f"{name} has weights of its own, so it cannot weigh by rows; set course.weights to 'equal'"
        require(found.averages or context.settings.weights != "examples", own_weights)
        check_seat(context, algorithm, traits_of(found, context.learner.model, algorithm.traits))
        check_robust_gossip(context)
        return layered(found, context, {Layer.PRIVATE_TENSORS: keeping})

    def roles_of(context: SeatContext) -> tuple[object, ...]:
        kept = strategy(context)
        return (
            mixer_of(context)(
                context.learner, context.settings, context.topology, context.stop, context.journal, steps=kept
            ),
        )

    declared = replace(traits or Traits(), server=False, weighs=True)
    if declared.invariants is None:
        declared = replace(declared, invariants=("I10", "I12 in sum") if needs is symmetric else ("I10",))
    algorithm = Algorithm(
        name,
        settings,
        (Mixer,),
        roles_of,
        everybody,
        family,
        needs,
        compresses=compresses,
        traits=declared,
        check=strategy,
        halves=lambda context: [type(steps(context))],
    )
    return algorithm


def weighing(roles: tuple[object, ...], context: SeatContext) -> tuple[object, ...]:
    """The roles of a seat, and the one by which they weigh models by their rows. Raises ConfigError if they cannot."""
    from p2pfl.rounds.gossip.node import Gossiping  # noqa: PLC0415 - see gossip_algorithm
    from p2pfl.rounds.gossip.row_counts import RowCounts  # noqa: PLC0415 - the same

    gossip = next((role for role in roles if isinstance(role, Gossiping)), None)
    if gossip is None:
        raise ConfigError("course.weights is given, but the algorithm has no role derived from Gossiping; leave it out")
    row_counts = RowCounts(context, lambda: gossip.neighbors, in_step=gossip.mixes_in_step)
    gossip.weigh_by(row_counts)
    return *roles, row_counts


def everybody(topology: Topology) -> Sequence[int]:
    """All seats."""
    return range(topology.n)
