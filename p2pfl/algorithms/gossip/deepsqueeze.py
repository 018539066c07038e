"""DeepSqueeze: D-PSGD with compressed models and error feedback.

H. Tang, X. Lian, S. Qiu, L. Yuan, C. Zhang, T. Zhang, J. Liu: "DeepSqueeze: Decentralization Meets Error-Compensated
Compression", 2019, https://arxiv.org/abs/1907.07346.

y is the result of training x. delta is the part that was not sent, which is zero at first:

    v <- y + delta;   c <- Q(v), which is sent;   delta <- v - c;   x <- y + gamma * sum over j of w_ij (c_j - c_i)

Nodes remember nothing of others between rounds, so graphs may change, and messages may be lost. [compress.up] sets the
compression; without it, this is D-PSGD. Whole models are compressed, not their changes. Four bits per number are as
good as sending everything. With fewer bits or fewer numbers, gamma must be small, so that nodes do not diverge. The
result is then far below D-PSGD if nodes have different examples. Use choco in this case, which allows a larger gamma.
DeepSqueeze helps on graphs that change, and if messages are lost.

Deviation: nodes send the differences of their models to the initial model, which all nodes know. It cancels in c_j -
c_i, and smaller vectors lose less in compression.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.learn.compression.entropy import ByteCount, codec
from p2pfl.learn.compression.fractions import DEEPSQUEEZE_FRACTIONS
from p2pfl.learn.compression.settings import UpSpec
from p2pfl.rounds.algorithm import RoleState, SeatContext, Traits, below, prefixed
from p2pfl.rounds.gossip.assemble import OWN_FORMAT, WITH_FEEDBACK, gossip_algorithm
from p2pfl.rounds.gossip.consensus_step import step_of_models
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.server.wrappers.compressed import Squeezed

__all__ = ["DEEPSQUEEZE", "DeepSqueezeSettings", "Squeezing"]

_WITHHELD = "withheld."  # prefix for the state of the compression


@dataclass(frozen=True, slots=True)
class DeepSqueezeSettings(MixingSettings):
    """The settings of deepsqueeze, in the table [course] of a course file."""

    name: str = "deepsqueeze"
    uncompressed: ClassVar[str] = (
        "compress.up is not set, so deepsqueeze sends as much as dpsgd and does the same; "
        'compress.up.values = "uniform" sends a quarter'
    )

    gamma: float = bounded(0.0, least=0, most=1)
    """The step of a node towards the mean of its neighbourhood. The stronger the compression, the smaller it must be.
    0: chosen to fit the compression.
    """


class Squeezing(Adapt):
    """One node's side of DeepSqueeze."""

    def __init__(self, learner: Learner, spec: UpSpec, gamma: float, tally: ByteCount | None = None) -> None:
        self._squeezed = Squeezed(learner.parts, learner.model, spec.transform, codec(spec.entropy), tally)
        super().__init__(self._squeezed)
        self._first = learner.model.initial
        self._gamma = gamma
        self._seed = learner.seed, learner.seat
        self._withheld: RoleState = {}
        self._given: Tensor | None = None  # c of the current round

    def give(self, params: Tensor, trained: Tensor) -> Tensor:
        seed = seed_of(*self._seed, "squeeze", self._round)
        self._given, self._withheld = self._squeezed.squeeze(trained - self._first, self._withheld, seed)
        return self._given

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        assert self._given is not None, "`give` must come before `take`"
        return mixed.sub_(self._given).mul_(self._gamma).add_(trained)

    def restart(self) -> None:
        self._withheld = {}

    def state(self) -> RoleState:
        return prefixed(_WITHHELD, self._withheld)

    def resume(self, state: RoleState) -> None:
        self._withheld = below(_WITHHELD, state)


def _steps(context: SeatContext) -> Squeezing:
    up = context.compress.for_gossip(*DEEPSQUEEZE_FRACTIONS).up
    gamma = context.settings.gamma or step_of_models(up)
    return Squeezing(context.learner, up, gamma, context.tally)


_TRAITS = Traits(splits=False, requires=(OWN_FORMAT, *WITH_FEEDBACK), invariants=("I10", "I12 in sum"))
DEEPSQUEEZE = gossip_algorithm("deepsqueeze", DeepSqueezeSettings, _steps, compresses=True, traits=_TRAITS)
"""Sends compressed models. https://arxiv.org/abs/1907.07346"""
