"""D-PSGD, decentralized SGD: every node trains, sends its model to its neighbours, and mixes what it receives.

X. Lian, C. Zhang, H. Zhang, C.-J. Hsieh, W. Zhang, J. Liu: "Can Decentralized Algorithms Outperform Centralized
Algorithms? A Case Study for Decentralized Parallel Stochastic Gradient Descent", NeurIPS 2017,
https://arxiv.org/abs/1705.09056.

The default is adapt-then-combine with local epochs, as is usual in decentralized learning: x_i <- sum_j w_ij y_j, where
y_j is the result of training x_j. `order = "combine"` is the combine-then-adapt of the paper: x_i <- sum_j w_ij x_j +
(y_i - x_i).

If a model does not arrive, its weight goes to the receiver's own model or to all received models (`missing`). So every
row of the mixing matrix still sums to one. Messages that were lost with a link are sent again over the next one. A node
that is several rounds behind all its neighbours continues in the round of one of them, with that neighbour's model.
With `signed`, a node that sends different models to different neighbours is soon detected: see `equivocation`. With
`privacy`, nodes learn only the sum of their neighbours' models: see `rounds/secure/neighbourhood.py`.
"""

from dataclasses import replace
from functools import partial

from torch import Tensor

from p2pfl.learn.training.train import FitResult
from p2pfl.privacy.spec import GOSSIPING
from p2pfl.rounds.algorithm import Algorithm, SeatContext, Traits
from p2pfl.rounds.compatibility import check_seat
from p2pfl.rounds.compatibility_table import WITHOUT_GOAL
from p2pfl.rounds.gossip.assemble import connected, everybody, mixer_of
from p2pfl.rounds.gossip.equivocation_monitor import EquivocationMonitor
from p2pfl.rounds.gossip.node import neighborhood
from p2pfl.rounds.gossip.noisy import Pairing, noisy
from p2pfl.rounds.gossip.partial import keeping
from p2pfl.rounds.gossip.robust import check_robust_gossip
from p2pfl.rounds.gossip.settings import DpsgdSettings
from p2pfl.rounds.gossip.strategy import Adapt, CombineThenAdapt
from p2pfl.rounds.gossip.synchronous import Mixer
from p2pfl.rounds.layers import Layer, layered
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.privacy_names import HOOD
from p2pfl.rounds.requirement import SET, UNSET, Requirement, only
from p2pfl.rounds.secure.neighbourhood import SummingMixer, check_sums

__all__ = ["DPSGD"]


class GossipDitto(Adapt):
    """The mixing strategy of D-PSGD with a personal model. A node that catches up with others keeps this model.

    The model is pulled towards the one with which the node begins a round, and never leaves it. Ditto has a global
    model for that; see algorithms/personal/ditto.py. What the node sends is the same as without Ditto.
    """

    _remembered = ("personal",)
    personal: Tensor | None = None
    """None before the first training."""

    def __init__(self, learner: Learner, settings: DpsgdSettings) -> None:
        super().__init__(learner.parts, settings.missing)
        self._train = replace(learner.train, proximal=settings.pull)
        if settings.personal_epochs:
            self._train = replace(self._train, epochs=settings.personal_epochs, steps=0)

    async def fit(self, learner: Learner, params: Tensor, round: int) -> FitResult:
        own = params if self.personal is None else self.personal
        # The proximal term pulls towards the start of the training, and the drift moves that point to `params`.
        drift = (own - params).mul_(self._train.proximal)
        mine = await learner.fit(own, round, drift=drift, train=self._train, use="personal")
        fitted = await super().fit(learner, params, round)
        self.personal = mine.params
        return fitted


def _strategy(context: SeatContext) -> tuple[Adapt, Pairing | None]:
    """The mixing strategy, and the role that agrees on noise with neighbours. Raises ConfigError."""
    settings = context.settings
    kind = Adapt if settings.order == "adapt" else CombineThenAdapt
    steps: Adapt = kind(context.learner.parts, settings.missing)
    check_seat(context, DPSGD, DPSGD.traits)
    if settings.personal == "ditto":
        steps = GossipDitto(context.learner, settings)
    check_robust_gossip(context)
    pairing = Pairing(neighborhood(context.topology, context.seat)) if context.privacy.mode == "decor" else None
    noise = partial(noisy, pairing=pairing)
    return layered(steps, context, {Layer.NOISE: noise, Layer.PRIVATE_TENSORS: keeping}), pairing


def _check(context: SeatContext) -> None:
    _strategy(context)
    if context.settings.privacy != "plain":
        check_sums(context.settings, context.topology)


def _roles_of(context: SeatContext) -> tuple[object, ...]:
    steps, pairing = _strategy(context)
    neighbors = neighborhood(context.topology, context.seat)
    watch = EquivocationMonitor(context.seat, neighbors, context.journal) if context.settings.signed else None
    if context.settings.privacy != "plain":
        return (SummingMixer(context, steps),)
    mixer = mixer_of(context)(
        context.learner, context.settings, context.topology, context.stop, context.journal, watch, steps
    )
    return tuple(role for role in (mixer, watch, pairing) if role is not None)


_UNSEEN = Requirement(
    {"course.unseen": SET},
    {
        "topology.open": UNSET,
        "privacy": UNSET,
        "course.privacy": only("plain"),
        "course.weights": only("auto", "equal"),
        **WITHOUT_GOAL,
    },
    "these count on the training of every node, or on fixed seats",
)
DPSGD = Algorithm(
    "dpsgd",
    DpsgdSettings,
    (Mixer, EquivocationMonitor, Pairing),
    _roles_of,
    everybody,
    "ring",
    connected,
    others=lambda settings: (SummingMixer,) if settings.privacy == HOOD else (),
    privacy=GOSSIPING,
    traits=Traits(server=False, opens=True, weighs=True, invariants=("I10", "I12", "I12 in sum"), requires=(_UNSEEN,)),
    check=_check,
)
"""Nodes train, and average with their neighbours. The baseline. https://arxiv.org/abs/1705.09056"""
