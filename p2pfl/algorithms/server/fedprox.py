"""FedProx: a proximal term keeps clients near the received model, and slow clients may do less work.

T. Li, A. K. Sahu, M. Zaheer, M. Sanjabi, A. Talwalkar, V. Smith: "Federated Optimization in Heterogeneous Networks",
MLSys 2020, https://arxiv.org/abs/1812.06127.

    client    minimise F_k(w) + mu/2 |w - w_t|^2, from w_t, as far as its work allows

Deviations: cohorts are drawn uniformly and updates are weighted as in federated averaging. In the paper, an exact share
of each cohort are stragglers; here, each client draws by seed whether it is one. With mu = 0, this is federated
averaging that accepts the partial work of stragglers.
"""

from dataclasses import dataclass, replace
from functools import partial
from random import Random

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import require
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.user_function import own_function
from p2pfl.rounds.algorithm import AVERAGING, Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.requirement import Requirement, only
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training, sends_as_trained

__all__ = ["FEDPROX", "FedProxSettings"]


@dataclass(frozen=True, slots=True)
class FedProxSettings(FedAvgSettings):
    """The settings of fedprox, in the table [course] of a course file."""

    name: str = "fedprox"
    mu: float = bounded(0.01, least=0)
    """mu: the strength of the proximal term, which pulls towards the received model."""
    stragglers: float = bounded(0.0, least=0, most=1)
    """The share of clients that do less work in a round. Their work is drawn: 1 to train.epochs epochs, or 1 to
    train.steps steps.
    """


class ProximalTraining(Training):
    """The client's half: trains with the proximal term, and sometimes does less work."""

    def __init__(self, train: TrainSpec, stragglers: float) -> None:
        self._train = train
        self._stragglers = stragglers

    @sends_as_trained
    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        found = await learner.fit(received, round, train=self._work(learner, round))
        return Trained(found.params, found.num_examples, found.loss)

    def _work(self, learner: Learner, round: int) -> TrainSpec:
        """The training settings of this client in a round."""
        # The generator is made anew from the round and the seat, so a repeated round or a restart draws the same work.
        draw = Random(seed_of(learner.seed, "work", round, learner.seat))
        if draw.random() >= self._stragglers:
            return self._train
        # A user's own training function can do less work only if it is told how much.
        path = self._train.function
        if path and not learner.model.is_external:
            _, parameters = own_function(path)
            idle = f"course.stragglers has no effect, because train.function {path!r} has no parameter spec"
            require("spec" in parameters, f"{idle}; add it, and train for spec.epochs or spec.steps")
        if self._train.steps:
            return replace(self._train, steps=draw.randint(1, self._train.steps))
        return replace(self._train, epochs=draw.randint(1, self._train.epochs))


def _rule(learner: Learner, settings: FedProxSettings) -> Strategy:
    """Both halves of the algorithm. The server only averages, and any training applies the term by `proximal`."""
    train = replace(learner.train, proximal=settings.mu)
    return Strategy(learner.parts, learner.parts, Averaging, partial(ProximalTraining, train, settings.stragglers))


# `_rule` overwrites train.proximal with mu, so a value there would have no effect, and is refused.
_PULL = Requirement({}, {"train.proximal": only(0)}, "course.mu is the pull of this algorithm")
FEDPROX = server_algorithm("fedprox", FedProxSettings, _rule, traits=Traits(requires=(_PULL,), invariants=AVERAGING))
"""Keeps clients near the server's model. Stragglers may do less. https://arxiv.org/abs/1812.06127"""
