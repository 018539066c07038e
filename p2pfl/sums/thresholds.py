"""Plans secure aggregation: the number of neighbours of a client, and of shares that recover its secrets.

J. Bell, K. Bonawitz, A. Gascón, T. Lepoint, M. Raykova: "Secure Single-Server Aggregation with (Poly)Logarithmic
Overhead", CCS 2020, https://eprint.iacr.org/2020/704. The numbers are those of Google's production code
(google/federated-compute, Harary graphs), and its tests are used here, too.

Deviations. Up to 100 clients, all are neighbours of each other: in the sparse graph of 20 clients, two neighbours could
unmask a third. Above that, the numbers are always those against a server that breaks the protocol, so that more than
half of a client's neighbours are needed to unmask it.
"""

import math
from dataclasses import dataclass, replace
from functools import lru_cache

from p2pfl.errors import ConfigError, require

__all__ = [
    "FEWEST_MASKED", "MOST_COMPLETE", "Resilience", "ThresholdPlan", "complete_threshold", "hypergeometric_plan",
    "plan",
]  # fmt: skip

FEWEST_MASKED = 3
"""The members of any masked sum. Of two, each could subtract its own value."""
MOST_COMPLETE = 100
"""Up to this many clients, all are neighbours of each other."""
_SECURITY_BITS = 40
_CORRECTNESS_BITS = 20
_FEW = 20  # with fewer clients, a session may always try, whatever dropouts are expected
_MAX_TROUBLE = 0.9  # largest sum of the shares of adversaries and dropouts


@dataclass(frozen=True, slots=True)
class Resilience:
    """The faults that a secure aggregation must survive, as shares of its clients."""

    adversaries: float
    """Clients that may collude with each other and with the server."""
    dropouts: float
    """Clients that may drop out during a session."""
    active: bool
    """Whether the server may break the protocol, too."""


@dataclass(frozen=True, slots=True)
class ThresholdPlan:
    """Each client has `degree` neighbours, and `threshold` of the degree + 1 shares recover its secrets."""

    degree: int
    threshold: int


@lru_cache(maxsize=256)
def plan(n: int, resilience: Resilience) -> ThresholdPlan:
    """The plan for `n` clients, at least 2. Raises ConfigError if no plan is both private and likely to succeed.

    >>> plan(10, Resilience(0.05, 0.1, active=True))
    ThresholdPlan(degree=9, threshold=7)
    """
    require(n >= 2, f"a secure aggregation of {n} sites hides nothing; more must take part")
    if n > MOST_COMPLETE:
        return hypergeometric_plan(n, replace(resilience, active=True))
    if n >= _FEW:
        hypergeometric_plan(n, resilience)  # raises if no graph can survive these faults
    threshold = complete_threshold(n, resilience)
    require(threshold <= n, _infeasible(n, resilience))
    return ThresholdPlan(n - 1, threshold)


def complete_threshold(n: int, resilience: Resilience) -> int:
    """The threshold among `n` clients that are all neighbours.

    By default it exceeds two thirds. Never lower that: a leader could unmask one by naming different survivors to each.
    """
    gamma, staying = resilience.adversaries, math.ceil((1 - resilience.dropouts) * n)
    floor = math.ceil((n + gamma * n) / 2) if resilience.active else max(math.ceil(gamma * n), n // 2)
    return max(floor, min(2 * n // 3, staying - 1)) + 1


def hypergeometric_plan(n: int, resilience: Resilience) -> ThresholdPlan:
    """The plan with the smallest even degree that meets three conditions, whatever the number of clients.

    The graph of honest clients that stay is connected, except with probability 2^-40. No client has enough adversaries
    as neighbours to reveal its secrets, except with the same probability. Each client keeps enough neighbours, except
    with probability 2^-20.
    """
    trouble = resilience.adversaries + resilience.dropouts * (2 if resilience.active else 1)
    require(trouble <= _MAX_TROUBLE, _infeasible(n, resilience))
    logs = [math.lgamma(count + 1) for count in range(n + 1)]  # of factorials
    for degree in range(2, n, 2):
        if _is_connected(n, degree, resilience, logs) and (threshold := _threshold(n, degree, resilience, logs)):
            return ThresholdPlan(degree, threshold)
    raise ConfigError(_infeasible(n, resilience))


def _is_connected(n: int, degree: int, resilience: Resilience, logs: list[float]) -> bool:
    bad = math.floor(resilience.adversaries * n) + math.floor(resilience.dropouts * n)
    if degree > bad or degree >= n - 1:
        return True
    pairs = math.log(n * (n - degree - 1) / 2)
    cut_off = logs[bad] + logs[n - degree] - logs[n] - logs[bad - degree]
    return pairs + cut_off < -(_SECURITY_BITS + 1) * math.log(2)


def _threshold(n: int, degree: int, resilience: Resilience, logs: list[float]) -> int | None:
    """The number of shares that recover a secret; None if no number is both private and likely to succeed."""
    adversaries, staying = math.floor(resilience.adversaries * n), math.ceil((1 - resilience.dropouts) * n)
    least = _most_likely_above(n, adversaries, degree, 2.0 ** -(_SECURITY_BITS + 1) / n, logs)
    most = _most_likely_below(n, staying, degree, 2.0**-_CORRECTNESS_BITS / n, logs)
    if resilience.active:  # any two sets of neighbours that could each reveal have an honest client in common
        least = math.ceil((least + degree - 1.25) / 2)
    return max(least + 1, 2) if most > least else None


def _most_likely_above(n: int, marked: int, drawn: int, rare: float, logs: list[float]) -> int:
    """The smallest number that the count of marked items among the drawn ones exceeds with chance `rare` at most."""
    tail = 0.0
    for count in range(min(marked, drawn), -1, -1):
        tail += _probability(n, marked, drawn, count, logs)
        if tail > rare:
            return count
    return 0


def _most_likely_below(n: int, marked: int, drawn: int, rare: float, logs: list[float]) -> int:
    """The smallest number that the count of marked items among the drawn ones stays within with at least `rare`."""
    tail = 0.0
    for count in range(min(marked, drawn) + 1):
        tail += _probability(n, marked, drawn, count, logs)
        if tail >= rare:
            return count
    return min(marked, drawn)


def _probability(n: int, marked: int, drawn: int, count: int, logs: list[float]) -> float:
    """The probability that `drawn` out of `n` items contain exactly `count` of the `marked` ones."""
    if drawn - count > n - marked:
        return 0.0

    def ways(of: int, choose: int) -> float:
        return logs[of] - logs[choose] - logs[of - choose]

    return math.exp(ways(marked, count) + ways(n - marked, drawn - count) - ways(n, drawn))


def _infeasible(n: int, resilience: Resilience) -> str:
    which = " with consistency" if resilience.active else ""
    return (
        f"course.secagg.adversaries = {resilience.adversaries:g} and course.secagg.dropouts = {resilience.dropouts:g} "
        f"are too much for {n} sites{which}; lower them, or use more sites"
    )
