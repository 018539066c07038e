"""FedEx: tunes the settings of local training during the course.

Clients try several settings, and the server learns which are good.

M. Khodak, R. Tu, T. Li, L. Li, M.-F. Balcan, V. Smith, A. Talwalkar: "Federated Hyperparameter Tuning: Challenges,
Baselines, and Connections to Weight-Sharing", NeurIPS 2021, https://arxiv.org/abs/2106.04502: algorithm 2.

The server keeps a distribution theta over k configurations. In each round, client i draws a configuration c_i and
trains with it. s_i is the loss of the trained model on the client's held-out examples. The server changes theta by an
exponentiated gradient step:

    g[c]  = sum_i n_i (s_i - baseline) 1{c_i = c} / (theta[c] sum_i n_i)
    theta = theta * exp(-eta g), normalised,    eta = sqrt(2 log k) / max |g|

This is the aggressive step size of the paper. The baseline is the mean s of the previous round; the first round uses
its own mean.

Deviations: clients are weighted by their training examples, not by their held-out ones. If a client more than doubles
the loss, or the loss is not finite, it counts as doubled, and the client returns the model unchanged. Each client draws
its configuration by itself from the theta that it receives, and sends its part of the sums. With `personal`,
each client learns its theta by itself; FederatedScope trains a network that maps a random code of each client to it.

With `around`, the configurations are the paper's local perturbation of [train], so an outer search can wrap FedEx.

With `personal`, each client has its own theta, which begins as the server's. It takes the step above with its one
result: s is its loss relative to the loss before training, the baseline a running mean of its own s, and eta the
paper's adaptive step size.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import require
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.algorithm import AVERAGING, RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import Requirement, only
from p2pfl.rounds.server.arms import ArmSettings, Configuration, trained_by, try_arm
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training

__all__ = ["FEDEX", "FedExSettings"]

_LEAST = 1e-12  # the lowest probability to divide by
_DECADE = 10  # values that differ by this factor or more lie on a logarithmic scale
_MEMORY = 0.5  # of the running mean of a client's own gains


@dataclass(frozen=True, slots=True)
class FedExSettings(ArmSettings):
    """The settings of fedex, in the table [course] of a course file."""

    name: str = "fedex"
    around: float = bounded(0.0, least=0, most=1, kw_only=True)
    """Above 0: clients try the values of [train] and random ones near them. Each setting of `over` moves by at most
    this share of the range of its values, and stays in that range. For use with `p2pfl tune`."""
    arms: int = bounded(9, least=1, kw_only=True)
    """The number of configurations with `around`."""
    personal: bool = field(default=False, kw_only=True)
    """Each client learns its own distribution over the configurations."""

    def __post_init__(self) -> None:
        ArmSettings.__post_init__(self)
        unlimited = self.around and 0 in self.over.get("steps", ())
        require(not unlimited, "course.over.steps has 0, which means no limit and is no end of a range; leave it out")

    def near(self, train: TrainSpec, seed: int) -> list[Configuration]:
        """The configurations of `around`. The first has the values of [train]. Raises ConfigError."""
        centre = {name: getattr(train, name) for name in self.axes}
        for name, values in self.axes.items():
            inside = type(centre[name]) in (int, float) and min(values) <= centre[name] <= max(values)
            outside = f"train.{name} is {centre[name]}, but course.around needs a number within course.over.{name}"
            require(inside, f"{outside}, which is {min(values)} to {max(values)}; widen that range")
        draw = Random(seed_of(seed, "arms", 0, 0))
        moved = (
            {
                name: _moved(centre[name], values, draw.uniform(-self.around, self.around))
                for name, values in self.axes.items()
            }
            for _ in range(self.arms - 1)
        )
        return [centre, *moved]


def _moved(value: float, values: Sequence[float], share: float) -> float:
    """Move a value by a share of the range of `values`, and keep it in that range. An integer stays one.

    >>> round(_moved(0.1, (0.01, 1.0), 0.5), 6), _moved(4, (1, 9), -0.25), _moved(0.8, (0.0, 0.9), 0.5)
    (1.0, 2, 0.9)
    """
    low, high = min(values), max(values)
    moved = value * (high / low) ** share if 0 < _DECADE * low <= high else value + share * (high - low)
    kept = min(max(moved, low), high)
    return round(kept) if isinstance(value, int) else float(kept)


class Exploring(Training):
    """The client's half: trains with a random configuration, and reports its loss."""

    def __init__(self, down: Payload, up: Payload, trains: Sequence[TrainSpec]) -> None:
        self._down = down
        self._up = up
        self._trains = trains

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        params, theta = self._down.split(received).values()
        draw = Random(seed_of(learner.seed, "configuration", round, learner.seat))
        (which,) = draw.choices(range(len(theta)), self._chances(theta).tolist())
        result = await try_arm(learner, params, round, self._trains[which])
        self._learn(which, result.gain)
        tried = torch.zeros(len(theta))
        tried[which] = 1.0
        update = self._up.join(params=result.trained.vector, tried=tried, losses=tried * result.after)
        return result.trained._replace(vector=update)

    def _chances(self, theta: Tensor) -> Tensor:
        return theta

    def _learn(self, which: int, gain: float) -> None:
        return None


class PersonalExploring(Exploring):
    """The client's half with `personal`: draws from a distribution of its own, which begins as the server's."""

    stateful = True

    def __init__(self, down: Payload, up: Payload, trains: Sequence[TrainSpec]) -> None:
        super().__init__(down, up, trains)
        self.logits: Tensor | None = None
        self._baseline: float | None = None
        self._squares = 0.0  # the sum over all gradients so far

    def _chances(self, theta: Tensor) -> Tensor:
        if self.logits is None:
            self.logits = theta.double().clamp_min(_LEAST).log()
        return self.logits.softmax(0)

    def _learn(self, which: int, gain: float) -> None:
        assert self.logits is not None, "the client has drawn from them"
        advantage = 0.0 if self._baseline is None else gain - self._baseline
        self._baseline = gain - _MEMORY * advantage
        slope = advantage / max(self.logits.softmax(0)[which].item(), _LEAST)
        self._squares += slope**2
        if slope:
            self.logits = self.logits.clone()
            self.logits[which] += math.sqrt(2 * math.log(len(self.logits)) / self._squares) * slope

    def state(self) -> RoleState:
        if self.logits is None or self._baseline is None:
            return {}
        return {"logits": self.logits, "baseline": self._baseline, "squares": self._squares}

    def resume(self, state: RoleState) -> None:
        self.logits = as_tensor(state["logits"]) if state else None
        self._baseline, self._squares = (float(state["baseline"]), float(state["squares"])) if state else (None, 0.0)


class Learning(Averaging):
    """The server's half: learns the distribution over configurations."""

    def __init__(
        self, down: Payload, up: Payload, configurations: Sequence[Configuration], *, personal: bool = False
    ) -> None:
        self._personal = personal
        self._down = down
        self._up = up
        self._configurations = configurations
        self._logits = torch.zeros(len(configurations), dtype=torch.float64)
        self._baseline: float | None = None

    @property
    def theta(self) -> Tensor:
        """The probability of each configuration."""
        return self._logits.softmax(0)

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        return self._down.join(params=params, theta=self.theta.float())

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        after, tried, losses = self._up.split(mean).values()
        loss = losses.sum().item()
        baseline = loss if self._baseline is None else self._baseline
        chances = tried.double() if self._personal else self.theta  # the clients' own are not known here
        gradient = (losses - baseline * tried).double() / chances.clamp_min(_LEAST)
        if (steepest := gradient.abs().max().item()) > 0:
            self._logits = self._logits - math.sqrt(2 * math.log(len(tried))) / steepest * gradient
        self._baseline = loss
        return after.clone()

    def figures(self) -> dict[str, float]:
        likely = int(self._logits.argmax())
        values = {f"likely_{name}": float(value) for name, value in self._configurations[likely].items()}
        return {**values, "likelihood": self.theta[likely].item()}

    def state(self) -> RoleState:
        return {"logits": self._logits, **({} if self._baseline is None else {"baseline": self._baseline})}

    def resume(self, state: RoleState) -> None:
        self._logits = as_tensor(state["logits"])
        self._baseline = float(state["baseline"]) if "baseline" in state else None


def _fedex(learner: Learner, settings: FedExSettings) -> Strategy:
    configurations = settings.near(learner.train, learner.seed) if settings.around else settings.configurations
    trains = [trained_by(learner.train, configuration) for configuration in configurations]
    count = len(configurations)
    down, up = Payload(learner.model, theta=count), Payload(learner.model, tried=count, losses=count)
    central = partial(Learning, down, up, configurations, personal=settings.personal)
    return Strategy(down, up, central, partial(PersonalExploring if settings.personal else Exploring, down, up, trains))


_PLAIN = Requirement({}, {"course.privacy": only("plain")}, "the sum for a setting that one client tries is its loss")
_TRAITS = Traits(only_fits=False, requires=(_PLAIN,), sends_extra_state=True, invariants=AVERAGING)
FEDEX = server_algorithm(
    "fedex", FedExSettings, _fedex, remembers=lambda settings: settings.personal, compresses=False, traits=_TRAITS
)
"""Tries several training settings during the course, and learns which are good. https://arxiv.org/abs/2106.04502"""
