"""FedPer, FedBN and LG-FedAvg: a part of the model never leaves its client, and the server averages the rest.

- FedBN: X. Li, M. Jiang, X. Zhang, M. Kamp, Q. Dou: "FedBN: Federated Learning on Non-IID Features via Local Batch
  Normalization", ICLR 2021, https://arxiv.org/abs/2102.07623. Normalisation layers and their statistics stay.
- FedPer: M. G. Arivazhagan, V. Aggarwal, A. K. Singh, S. Choudhary: "Federated Learning with Personalization Layers",
  2019, https://arxiv.org/abs/1912.00818. The last layers stay; all layers are trained together.
- LG-FedAvg: P. P. Liang, T. Liu, Z. Liu, N. B. Allen, R. P. Auerbach, D. Brent, R. Salakhutdinov, L.-P. Morency: "Think
  Locally, Act Globally: Federated Learning with Local and Global Representations", NeurIPS 2019 workshop on federated
  learning, https://arxiv.org/abs/2001.01523. The first layers stay.

Deviations: FedBN keeps all kinds of normalisation layers in torch, not only batch normalisation. FedPer and LG-FedAvg
count layers in the order in which the module declares them. LG-FedAvg starts from the initial model, not from one that
was trained with federated averaging.

The private part starts with the values of the initial model. The server's model keeps these values and is of little use
by itself, so clients evaluate. A client that has never trained first fine-tunes this model; see `finetuned`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from p2pfl.bounds import bounded
from p2pfl.learn.model import Model
from p2pfl.learn.subset import layers_of
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.gossip.partial import private_of
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.strategy import Strategy
from p2pfl.rounds.server.wrappers.partial import PartialSettings, shared

__all__ = ["FEDBN", "FEDPER", "LGFEDAVG", "FedBnSettings", "FedPerSettings", "LgFedAvgSettings"]


@dataclass(frozen=True, slots=True)
class FedBnSettings(PartialSettings):
    """The settings of fedbn, in the table [course] of a course file."""

    name: str = "fedbn"


@dataclass(frozen=True, slots=True)
class FedPerSettings(PartialSettings):
    """The settings of fedper, in the table [course] of a course file."""

    name: str = "fedper"
    layers: int = bounded(1, least=1)
    """The number of last layers that stay at the clients."""


@dataclass(frozen=True, slots=True)
class LgFedAvgSettings(FedPerSettings):
    """The settings of lgfedavg, in the table [course] of a course file."""

    name: str = "lgfedavg"
    layers: int = 1
    """The number of first layers that stay at the clients."""


def last_layers(model: Model, count: int) -> frozenset[str]:
    """The names of all entries in the last `count` layers."""
    return frozenset().union(*list(layers_of(model.layout).values())[-count:])


def _normalising(model: Model, settings: FedBnSettings) -> frozenset[str]:
    layers = model.normalisation_layers()
    names = [entry.name for entry in model.layout.entries if entry.name.rpartition(".")[0] in layers]
    return private_of(model, settings.name, settings.private, names)


def head_of(model: Model, settings: Any) -> frozenset[str]:
    """The names of the tensors in `course.private`, or else of those in the last `course.layers` layers."""
    return private_of(model, settings.name, settings.private, last_layers(model, settings.layers))


def _first(model: Model, settings: LgFedAvgSettings) -> frozenset[str]:
    names = frozenset[str]().union(*list(layers_of(model.layout).values())[: settings.layers])
    return private_of(model, settings.name, settings.private, names)


def _keeping(kept: Callable[[Model, Any], frozenset[str]], learner: Learner, settings: PartialSettings) -> Strategy:
    return shared(learner.model, kept(learner.model, settings))


_HOLD = ("I1", "I2", "I10", "I12")  # I12 is about the shared part
_BN = Traits(whole=False, kept=_normalising, invariants=_HOLD)
FEDBN = server_algorithm("fedbn", FedBnSettings, partial(_keeping, _normalising), remembers=True, traits=_BN)
"""Normalisation layers stay at the client. Helps if features have different scales. https://arxiv.org/abs/2102.07623"""
_PER = Traits(whole=False, kept=head_of, invariants=_HOLD)
FEDPER = server_algorithm("fedper", FedPerSettings, partial(_keeping, head_of), remembers=True, traits=_PER)
"""The last layers stay at the client. https://arxiv.org/abs/1912.00818"""
_LG = Traits(whole=False, kept=_first)
LGFEDAVG = server_algorithm("lgfedavg", LgFedAvgSettings, partial(_keeping, _first), remembers=True, traits=_LG)
"""The first layers stay at the client. https://arxiv.org/abs/2001.01523"""
