"""FedOpt: the server treats the mean movement of the clients as a gradient, and applies an optimizer to it.

S. Reddi, Z. Charles, M. Zaheer, Z. Garrett, K. Rush, J. Konečný, S. Kumar, H. B. McMahan: "Adaptive Federated
Optimization", ICLR 2021, https://arxiv.org/abs/2003.00295: algorithm 2, with FedAdagrad, FedAdam and FedYogi.

T.-M. H. Hsu, H. Qi, M. Brown: "Measuring the Effects of Non-Identical Data Distribution for Federated Visual
Classification", 2019, https://arxiv.org/abs/1909.06335: FedAvgM, which is gradient descent with momentum.

As in the papers, moments have no bias correction, and v starts at tau squared. FedAvgM uses Nesterov momentum, as in
the experiments of its paper.

Deviations: clients send models instead of differences; the mean is the same. Running statistics of a model have no
gradient and are averaged. The server's learning rate may change over the rounds. A part of the model may stay at the
clients, as in `fedper`.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Literal

from p2pfl.bounds import bounded
from p2pfl.errors import require
from p2pfl.learn.subset import Pieces
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.gossip.partial import private_of
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.requirement import SET, Requirement, only
from p2pfl.rounds.server.optimizer_settings import DEFAULTS, OptimizerSpec, RateSchedule
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Strategy, Training
from p2pfl.rounds.server.wrappers.optimized import ServerDescent, optimizer_of
from p2pfl.rounds.server.wrappers.partial import shared

__all__ = ["FEDAVGM", "FEDOPT", "PARTIAL", "FedAvgMSettings", "FedOptSettings", "descending"]


@dataclass(frozen=True, slots=True)
class FedAvgMSettings(FedAvgSettings):
    """The table [course] of a course file: the settings of FedAvg, and those of the server's optimizer."""

    name: str = "fedavgm"
    server_lr: float = bounded(1.0, above=0)
    """The server's learning rate in the first round."""
    server_schedule: RateSchedule = "constant"
    server_schedule_rounds: int = 10
    server_schedule_factor: float = 0.1
    server_momentum: float = 0.9
    """The share of the last direction that is kept in the next one: beta of FedAvgM, beta_1 of the adaptive
    optimizers.
    """
    server_nesterov: bool = True
    """Whether to use Nesterov momentum, or else heavy-ball momentum."""
    private: tuple[str, ...] = ()
    """Tensors of the model that never leave a client, as patterns of their names, such as `["user.*"]`; empty: none."""
    server_optimizer: Literal["sgd"] = field(default="sgd", kw_only=True, repr=False)
    """Always `sgd`; `fedopt` has the others."""

    def optimizer_spec(self) -> OptimizerSpec:
        return OptimizerSpec(**{name: getattr(self, name) for name in DEFAULTS})

    def rate(self, round: int) -> float:
        """The server's learning rate in a round (from 0)."""
        return self.optimizer_spec().rate(round)

    @property
    def momentum(self) -> float:
        """The momentum that the server uses."""
        return self.optimizer_spec().momentum


@dataclass(frozen=True, slots=True)
class FedOptSettings(FedAvgMSettings):
    """The settings of fedopt, in the table [course] of a course file."""

    name: str = "fedopt"
    server_lr: float = 0.1
    server_optimizer: Literal["sgd", "adagrad", "adam", "yogi"] = "adam"  # type: ignore[assignment]  # more choices
    """The server's optimizer: `sgd`, `adagrad`, `adam` or `yogi`."""
    server_momentum: float = -1.0
    """The share of the last direction that is kept in the next one. -1: as in the paper, 0 for adagrad and 0.9 for the
    others.
    """
    server_nesterov: bool = False
    """Whether to use Nesterov momentum; only for sgd."""
    server_beta2: float = 0.99
    tau: float = bounded(1e-3, above=0)
    """Another name for `server_tau`."""

    def optimizer_spec(self) -> OptimizerSpec:
        spec, usual = FedAvgMSettings.optimizer_spec(self), DEFAULTS["server_tau"]
        require(usual in (self.tau, self.server_tau), "course.tau is another name for course.server_tau; give only one")
        return spec if self.tau == usual else replace(spec, server_tau=self.tau)


def descending(learner: Learner, settings: FedAvgMSettings, local: Callable[[], Training] = Training) -> Strategy:
    """A strategy whose server applies the optimizer of the settings, and whose clients use `local`.

    The private part of the model stays at the clients.
    """
    layout, names = learner.model.layout, settings.private
    private = private_of(learner.model, settings.name, names) if names else frozenset[str]()
    trained = {entry.name for entry in layout.entries[: layout.trainable]}
    trainable = Pieces(layout, trained - private).numel

    central = partial(ServerDescent, trainable, optimizer_of(settings.optimizer_spec()), settings.rate)
    if private:
        return shared(learner.model, private, local, central)
    return Strategy(learner.parts, learner.parts, central, local)


PARTIAL = Requirement(
    {"course.private": SET}, {"course.evaluate": only("clients", "none")}, "the server does not have the whole model"
)
_NESTEROV = Requirement({"course.server_nesterov": SET}, {"course.server_optimizer": only("sgd")}, "others have none")
FEDOPT = server_algorithm("fedopt", FedOptSettings, descending, traits=Traits(requires=(PARTIAL, _NESTEROV)))
"""The server uses Adam, Yogi, Adagrad or SGD. Often the fastest on skewed data. https://arxiv.org/abs/2003.00295"""
FEDAVGM = server_algorithm("fedavgm", FedAvgMSettings, descending, traits=Traits(requires=(PARTIAL,)))
"""The server uses momentum. https://arxiv.org/abs/1909.06335"""
