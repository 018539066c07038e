"""CHOCO-SGD: nodes send only the compressed changes since their last messages.

A. Koloskova, S. U. Stich, M. Jaggi: "Decentralized Stochastic Optimization and Gossip Algorithms with Compressed
Communication", ICML 2019, https://arxiv.org/abs/1902.00340.

y is the result of training x. xhat is what others know of this node, and s is the weighted mean of what the node knows
of its neighbourhood:

    q <- Q(y - xhat), which is sent;   xhat <- xhat + q;   s <- s + sum over j of w_ij q_j;   x <- y + gamma (s - xhat)

[compress.up] sets the compression; without it, this is D-PSGD. Error feedback is not used, because whatever is not sent
remains in the next difference. The more Q leaves out, the smaller gamma must be to converge. It is chosen
automatically: see consensus_step.py. If the largest tenth of the numbers is sent, it is 0.2. For the largest three
tenths with four bits each, which need fewer bytes than that tenth in float32, it is 1. If nodes learn different things,
gamma decides the result: at 0.2, nodes mix so little that the accuracy is far below D-PSGD. So send enough bytes that
gamma is near 1.

Deviations: s and xhat start as the initial model, which all nodes know, and not as zeros as in the paper. So no bytes
are needed to send it. They start again every `restart_every` rounds, for links that lose messages at one end only. The
reported distance between nodes is that of the sent vectors, which is zero if the models are equal.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.learn.compression.entropy import ByteCount, codec
from p2pfl.learn.compression.fractions import CHOCO_FRACTIONS
from p2pfl.learn.compression.settings import UpSpec
from p2pfl.rounds.algorithm import RoleState, SeatContext, Traits, as_tensor, below, prefixed
from p2pfl.rounds.gossip.assemble import OWN_FORMAT, gossip_algorithm, require_fixed, symmetric
from p2pfl.rounds.gossip.consensus_step import step_of_differences
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.requirement import UNSET, Requirement
from p2pfl.rounds.server.wrappers.compressed import Squeezed

__all__ = ["CHOCO", "ChocoSettings", "Replicated"]

_CODEC = "codec."  # prefix for the state of the compression


@dataclass(frozen=True, slots=True)
class ChocoSettings(MixingSettings):
    """The settings of choco, in the table [course] of a course file."""

    name: str = "choco"
    uncompressed: ClassVar[str] = (
        "compress.up is not set, so choco sends as much as dpsgd and does the same; "
        'compress.up.values = "uniform" sends a quarter'
    )

    gamma: float = bounded(0.0, least=0, most=1)
    """The step of a node towards the mean of its neighbourhood. 1 is D-PSGD, if little is left out. 0: chosen to fit
    the compression.
    """
    restart_every: int = bounded(0, least=0)
    """After so many rounds, nodes forget what they know of each other, for links that lose messages; 0: never."""


class Replicated(Adapt):
    """One node's side of CHOCO-SGD."""

    def __init__(
        self, learner: Learner, spec: UpSpec, gamma: float, restart_every: int = 0, tally: ByteCount | None = None
    ) -> None:
        self._squeezed = Squeezed(learner.parts, learner.model, spec.contraction, codec(spec.entropy), tally)
        super().__init__(self._squeezed, restart_every=restart_every)
        self._gamma = gamma
        self._seed = learner.seed, learner.seat
        self._first = learner.model.initial
        self._known = self._mean = self._first  # xhat, s
        self._codec: RoleState = {}

    def give(self, params: Tensor, trained: Tensor) -> Tensor:
        seed = seed_of(*self._seed, "choco", self._round)
        given, self._codec = self._squeezed.squeeze(trained - self._known, self._codec, seed)
        self._known = self._known + given
        return given

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        self._mean = self._mean + mixed
        return trained + self._gamma * (self._mean - self._known)

    def restart(self) -> None:
        self._known = self._mean = self._first
        self._codec = {}

    def state(self) -> RoleState:
        return {"known": self._known, "mean": self._mean, **prefixed(_CODEC, self._codec)}

    def resume(self, state: RoleState) -> None:
        self._known, self._mean = as_tensor(state["known"]), as_tensor(state["mean"])
        self._codec = below(_CODEC, state)


def _steps(context: SeatContext) -> Replicated:
    settings = context.settings
    up = context.compress.for_gossip(*CHOCO_FRACTIONS).up
    require_fixed(context)
    return Replicated(
        context.learner, up, settings.gamma or step_of_differences(up), settings.restart_every, context.tally
    )


_UP = Requirement({}, {"compress.down": UNSET}, "there is no server that sends models down; set compress.up")
_TRAITS = Traits(splits=False, requires=(OWN_FORMAT, _UP))
CHOCO = gossip_algorithm("choco", ChocoSettings, _steps, symmetric, compresses=True, traits=_TRAITS)
"""Sends compressed differences. https://arxiv.org/abs/1902.00340"""
