"""Plans the privacy cost of a course before its first round: the amount of noise, and the charge for each round."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from p2pfl.errors import require
from p2pfl.privacy import pld
from p2pfl.privacy.gaussian import mu_for
from p2pfl.privacy.spec import PrivacySpec
from p2pfl.privacy.spent import Spent

__all__ = ["Plan", "Sampling", "example_plan", "plan_of", "sensitivity_squared", "shared_plan"]

_FINER = 1.01  # factor between two noise multipliers that are tried
_MAX_EXCESS = 4.0  # largest noise multiplier to try, as a multiple of that of Gaussian noise


@dataclass(frozen=True, slots=True)
class Sampling:
    """The DP-SGD of one node in one round: `steps` steps, each with `batch` of its `examples` on average."""

    examples: int
    """The number of examples that the node states. It counts as public."""
    batch: int
    steps: int
    present: float = 1.0
    """The examples or persons that really train, as a share of `examples`. It stays at the node."""

    @property
    def rate(self) -> float:
        """The probability that a step draws an example."""
        return min(1.0, self.batch / self.examples)


@dataclass(frozen=True, slots=True)
class Plan:
    """The plan of one node. `unit` has the mu² that each round costs with a noise multiplier of 1."""

    spec: PrivacySpec
    multiplier: float
    delta: float
    unit: tuple[float, ...]
    participations: int
    """The largest number of rounds that the node takes part in."""
    each: Spent | None = None
    """The cost of every round, if it cannot be given as mu²; then `unit` is not used."""
    sampling: Sampling | None = None
    """The steps of a round, if the unit is the example and this host has the node's examples."""

    def cost(self, round: int, before: int) -> Spent:
        """The cost of a round (from 0) for a node that has taken part `before` times in this run.

        With the tree mechanism, rounds share the tree's nodes: the first round pays for all participations.
        """
        if self.spec.mechanism == "tree":
            return self.total if before == 0 else Spent()
        if self.each is not None:
            return self.each
        return Spent(self.unit[round] / self.multiplier**2)

    @property
    def total(self) -> Spent:
        """The largest cost of the whole run."""
        if self.each is not None:
            return self.each * self.participations
        return Spent(_dearest(self.spec, self.unit, self.participations) / self.multiplier**2)


def plan_of(spec: PrivacySpec, nodes: int, units: Sequence[tuple[float, ...]]) -> list[Plan]:
    """The plans of all nodes. They share one noise multiplier, with which even the worst case is within the budget.

    `nodes`: the number of nodes with data; `units`: for each node and round, the mu² with a noise multiplier of 1.

    Raises ConfigError if no amount of noise is enough, or if the budget is too small.
    """
    delta = _delta(spec, nodes)
    rounds = len(units[0])
    participations = min(spec.participations or rounds, rounds)
    worst = max(_dearest(spec, unit, participations) for unit in units)
    multiplier = spec.noise_multiplier or math.sqrt(worst) / mu_for(spec.epsilon, delta)
    plans = [Plan(spec, multiplier, delta, unit, participations) for unit in units]
    _check_total(spec, Spent(worst / multiplier**2), participations, delta)
    return plans


def example_plan(spec: PrivacySpec, nodes: int, rounds: int, sampling: Sampling | None) -> Plan:
    """The plan of a node that trains by DP-SGD, with a noise multiplier of its own. Raises ConfigError like `plan_of`.

    Without `sampling`, the node's examples are elsewhere, and the plan has no cost.
    """
    delta, participations = _delta(spec, nodes), min(spec.participations or rounds, rounds)
    if sampling is None:
        return Plan(spec, spec.noise_multiplier, delta, (), participations, Spent())
    rate, steps = sampling.rate, sampling.steps
    multiplier = spec.noise_multiplier or pld.noise_multiplier(spec.epsilon, delta, rate, steps * participations)
    each = Spent(steps=(pld.Steps(rate, multiplier, steps),))
    _check_total(spec, each * participations, participations, delta)
    return Plan(spec, multiplier, delta, (), participations, each, sampling)


class SharedNoise(Protocol):
    """Noise of which each member of a sum adds a share."""

    def cost(self, sensitivity: float = 1.0) -> Spent:
        """The cost of one sum to each member."""


def shared_plan(spec: PrivacySpec, nodes: int, rounds: int, noise: Callable[[float], SharedNoise]) -> Plan:
    """The plan of every node if all add shares of noise to a sum. `noise` makes the encoding for a noise multiplier.

    The multiplier is found to 1 percent and rounded to 6 digits, so that all hosts get the same. Raises ConfigError in
    the same cases as `plan_of` and `noise`.
    """
    delta, participations = _delta(spec, nodes), min(spec.participations or rounds, rounds)

    def whole(multiplier: float) -> Plan:
        each = noise(multiplier).cost(spec.sensitivity)
        return Plan(spec, multiplier, delta, (), participations, each)

    if spec.noise_multiplier:
        found = whole(spec.noise_multiplier)
    else:  # discrete noise costs at least as much as Gaussian noise
        found = whole(_six_digits(spec.sensitivity * math.sqrt(participations) / mu_for(spec.epsilon, delta)))
        most = _MAX_EXCESS * found.multiplier
        while found.total.epsilon(delta) > spec.epsilon:
            found = whole(_six_digits(found.multiplier * _FINER))
            require(
                found.multiplier < most,
                f"privacy.epsilon is {spec.epsilon:g}, but rounding alone costs more; raise course.secagg.bits",
            )
    _check_total(spec, found.total, participations, delta)
    return found


def _six_digits(number: float) -> float:
    return float(f"{number:.5e}")


def _delta(spec: PrivacySpec, nodes: int) -> float:
    delta = spec.delta_of(nodes)
    small = f"privacy.delta is {delta:g}; it must be less than 1 / {nodes}, for {nodes} nodes"
    require(delta < 1 / nodes, small)
    return delta


def _check_total(spec: PrivacySpec, total: Spent, participations: int, delta: float) -> None:
    """Raise ConfigError if all rounds together cost more than is allowed."""
    epsilon = total.epsilon(delta)
    require(
        not spec.epsilon_max or epsilon <= spec.epsilon_max * (1 + 1e-9),
        f"privacy.epsilon_max is {spec.epsilon_max:g}, but {participations} rounds would make epsilon {epsilon:.4g} at "
        f"delta {delta:.3g}; add noise, take part in fewer rounds, or raise it",
    )


def _dearest(spec: PrivacySpec, unit: tuple[float, ...], participations: int) -> float:
    """The cost of the most expensive `participations` rounds, with a noise multiplier of 1."""
    if spec.mechanism == "tree":
        return spec.sensitivity**2 * sensitivity_squared(len(unit), participations)
    return math.fsum(sorted(unit, reverse=True)[:participations])


def sensitivity_squared(rounds: int, participations: int = 1, apart: int = 1) -> float:
    """The squared change of all nodes of a `Tree` together by a client with updates of norm 1: an upper bound.

    The client takes part at most `participations` times, at least `apart` rounds apart. The worst case in a level is
    that as many of these rounds as possible belong to the same node.

    >>> sensitivity_squared(1000)
    10.0
    """
    total = 0.0
    for level in range(math.ceil(math.log2(rounds + 1))):
        most = min(participations, math.ceil(2**level / apart))
        nodes, rest = divmod(min(participations, math.ceil(rounds / apart)), most)
        total += nodes * most**2 + rest**2
    return total
