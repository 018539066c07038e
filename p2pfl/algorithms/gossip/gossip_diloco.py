"""Gossip DiLoCo: DiLoCo without a server. Each node has its own outer optimizer, and uses the mean of its neighbours.

A. Douillard et al.: "DiLoCo: Distributed Low-Communication Training of Language Models", 2023,
https://arxiv.org/abs/2311.08105, on a graph. J. Kolehmainen, N. Blagoev, J. Donaghy, O. Ersoy, C. Nies: "NoLoCo:
No-all-reduce Low Communication Training Method for Large Models", 2025, https://arxiv.org/abs/2506.10911, is similar.

    y_i <- theta_i after H steps of an optimizer whose state stays at the node
    delta_i <- theta_i - sum_j w_ij y_j;   v_i <- momentum v_i + delta_i
    theta_i <- theta_i - lr (delta_i + momentum v_i)

So delta contains both what was learned and the distance to the neighbours. If W is doubly stochastic, as with
Metropolis weights, the mean of all nodes moves exactly as DiLoCo's model does. On a full graph, this is DiLoCo. The
nodes reach agreement as long as lr (1 - the least eigenvalue of W) is below (2 + 2 momentum) / (1 + 2 momentum). With
the values of the paper, that eigenvalue must be above -0.93.

Deviations: NoLoCo has a separate term for the distance, with its own factor, and a random partner in each round. The
latter is the topology family `random-matching`. If a message is lost at only one end of a link, the mean of all models
moves a little. A node that continues with a neighbour's model starts with new optimizers.

With [compress.up] or course.fragments, nodes stream changes of one common model instead. Its parts are in
rounds/streaming/, and tests/benchmarks/README.md has the formulas, their sources and the deviations.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor

from p2pfl.aggregators.rules import STREAMS, rules_where
from p2pfl.aggregators.spec import RobustSpec
from p2pfl.bounds import bounded
from p2pfl.errors import require
from p2pfl.learn.compression.fractions import DILOCO_FRACTIONS
from p2pfl.learn.compression.settings import CompressSpec
from p2pfl.learn.training.train import FitResult
from p2pfl.rounds.algorithm import Algorithm, RoleState, SeatContext, Traits, as_tensor
from p2pfl.rounds.compatibility_table import WITHOUT_GOAL
from p2pfl.rounds.gossip.assemble import OWN_FORMAT, WITH_FEEDBACK, connected, everybody, gossip_algorithm
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.requirement import SET, UNSET, Requirement, Values, only
from p2pfl.rounds.server.wrappers.optimized import ServerDescent, momentum_sgd
from p2pfl.rounds.streaming.combination import needed_changes
from p2pfl.rounds.streaming.common_model import CommonModel
from p2pfl.rounds.streaming.exchange import ChangeExchange
from p2pfl.rounds.streaming.fragments import Fragments
from p2pfl.rounds.streaming.local_work import LocalWork
from p2pfl.rounds.streaming.streamer import Streamer

__all__ = ["GOSSIP_DILOCO", "GossipDilocoSettings", "Outer"]


@dataclass(frozen=True, slots=True)
class GossipDilocoSettings(MixingSettings):
    """The settings of gossip-diloco, in the table [course] of a course file."""

    name: str = "gossip-diloco"
    outer_lr: float = bounded(0.7, above=0)
    """The learning rate of the outer optimizer."""
    outer_momentum: float = bounded(0.9, least=0, below=1)
    """The Nesterov momentum of the outer optimizer. With 0 and an outer_lr of 1, this is dpsgd."""
    carry: bool = True
    """Whether each node's inner optimizer keeps its state between rounds."""
    fragments: int = bounded(1, least=1, most=256)
    """The number of parts of the model, of which each round sends one. Above 1, or with [compress.up], nodes stream
    their changes while they train, and have no outer optimizer."""
    retain: float = bounded(0.5, least=0, most=1)
    """When nodes stream: the share of the compression error that stays in a node's weights until it is sent. The node
    learns the rest again, which works like momentum."""
    gain: float = bounded(1.0, above=0, most=8)
    """When nodes stream: the factor of each round's mean change. Up to the number of nodes, and at most 8, helps if
    a round sends a few percent of the weights or less. Keep it below 2 if it sends more."""
    history: int = 32
    """When nodes stream: the number of rounds whose changes are kept. After a longer absence, a node needs a whole
    model. Training waits if the links are more than a quarter of this behind."""
    robust: RobustSpec = field(default_factory=RobustSpec)

    def __post_init__(self) -> None:
        MixingSettings.__post_init__(self)
        least = f"{4 * self.fragments}, which is four times course.fragments,"
        long = 4 * self.fragments <= self.history <= 1024
        require(long, f"course.history is {self.history}; it must lie between {least} and 1024")


class Outer(Adapt):
    """One node's side of gossip DiLoCo."""

    _descent: ServerDescent
    _memory: Tensor | None  # the state of the inner optimizer, if it is kept

    def __init__(self, learner: Learner, settings: GossipDilocoSettings) -> None:
        super().__init__(learner.parts)
        self._settings = settings
        self._trainable = learner.model.layout.trainable_numel
        self._carries = settings.carry and learner.has_optimizer_state
        self.restart()

    async def fit(self, learner: Learner, params: Tensor, round: int) -> FitResult:
        fitted = await learner.fit(params, round, memory=self._memory)
        if fitted.memory is not None:
            self._memory = fitted.memory
        return fitted

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        return self._descent.absorb(params, mixed, 1.0, 0)

    def restart(self) -> None:
        lr, momentum = self._settings.outer_lr, self._settings.outer_momentum
        self._descent = ServerDescent(self._trainable, momentum_sgd(momentum, nesterov=True), lambda round: lr)
        self._memory = torch.empty(0) if self._carries else None

    def state(self) -> RoleState:
        inner = {} if self._memory is None else {"memory": self._memory}
        return {**inner, **self._descent.state()}

    def resume(self, state: RoleState) -> None:
        if self._carries:
            self._memory = as_tensor(state["memory"])
        self._descent.resume({"v": state["v"]} if "v" in state else {})


def _steps(context: SeatContext) -> Outer:
    return Outer(context.learner, context.settings)


def _streams(settings: GossipDilocoSettings, compress: CompressSpec) -> bool:
    return settings.fragments > 1 or not compress.plain


def _fragments(context: SeatContext) -> Fragments | None:
    """The fragments of the model if nodes stream. Raises ConfigError if they cannot."""
    if not _streams(context.settings, context.compress):
        return None
    one_way = "the topology has one-way links, but nodes that stream fetch changes from each other"
    require(context.topology.union.is_symmetric, f"{one_way}; take a family such as full, ring or random-matching")
    if not context.seat and (liars := context.settings.robust.liars):  # seat 0 checks for all
        graph = context.topology.union
        fewest, needed = min(map(graph.degree, range(graph.n))), needed_changes(context.settings.robust) - 1
        few = f"course.robust.byzantine is {liars}, so each node needs {needed} neighbours, but one has {fewest}"
        require(fewest >= needed, f"{few}; lower it, or take a topology with more links")
    up = context.compress.for_gossip(*DILOCO_FRACTIONS).up
    return Fragments(context.learner.model, context.settings.fragments, up)


def _roles_of(context: SeatContext) -> tuple[object, ...]:
    settings, fragments = context.settings, _fragments(context)
    if fragments is None:
        return _MIXING.play(context)
    common = CommonModel.initial(fragments, settings.gain, settings.robust)
    exchange = ChangeExchange(common, context.topology, context.seat, settings.rounds, settings.history)
    work = LocalWork(context.learner, fragments, settings.retain, carry=settings.carry)
    return Streamer(context, exchange, work), exchange


_NEEDS = {
    "nodes that stream have no outer optimizer": {"course.outer_lr": only(0.7), "course.outer_momentum": only(0.9)},
    "nodes that stream share one model, and wait for nobody": {
        "course.private": UNSET,
        "course.deadline_seconds": UNSET,
        **WITHOUT_GOAL,
    },
    "nodes that stream weigh each change by the training behind it": {"course.weights": only("auto", "equal")},
    "each node that streams keeps the changes of all others": {"topology.open": UNSET},
    "nodes that stream must compute the same bits": {
        "course.robust.rule": only(*rules_where(lambda rule: STREAMS in rule.places)),
        "course.robust.before": UNSET,
    },
    OWN_FORMAT.why: OWN_FORMAT.needs,
}
_STREAMS = ({"compress": SET}, {"course.fragments": Values(lambda count: count > 1, "above 1")})
_REQUIRES = (
    *(Requirement(when, _NEEDS[why], why) for when in _STREAMS for why in _NEEDS),
    *WITH_FEEDBACK,
    Requirement(
        {"compress.up.select": only("top-k", "random-k")},
        {"course.robust.rule": only(*rules_where(lambda rule: STREAMS in rule.places and rule.sparse))},
        "most changes leave out any one weight, so a rule for single weights would find no change",
    ),
    Requirement({}, {"compress.up.select": only("all", "top-k", "random-k")}, "a fragment has no matrices"),
)
_MIXING = gossip_algorithm(
    "gossip-diloco", GossipDilocoSettings, _steps, compresses=True, traits=Traits(opens=True, requires=_REQUIRES)
)
GOSSIP_DILOCO = Algorithm(
    "gossip-diloco", GossipDilocoSettings, (*_MIXING.roles, Streamer, ChangeExchange), _roles_of, everybody, "ring",
    connected, compresses=True, traits=_MIXING.traits, streams=_streams,
    check=lambda context: _fragments(context) or _MIXING.check(context),
)  # fmt: skip
"""`diloco` between neighbours, also with compression for slow links. https://arxiv.org/abs/2506.10911"""
