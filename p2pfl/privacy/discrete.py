"""Privacy cost of sums of integers with discrete noise, of which each client adds a share: for secure aggregation.

N. Agarwal, P. Kairouz, Z. Liu: "The Skellam Mechanism for Differentially Private Federated Learning", NeurIPS 2021,
corollary 4.1, https://arxiv.org/abs/2110.04995. P. Kairouz, Z. Liu, T. Steinke: "The Distributed Discrete Gaussian
Mechanism for Federated Learning with Secure Aggregation", ICML 2021, for the rounding,
https://arxiv.org/abs/2102.06387.

All values are in the scaled domain: a vector of `dim` numbers is multiplied by `scale` and rounded at random, and
integer noise is added. Standard deviations are in that domain too, unless stated otherwise.
"""

import math

from p2pfl.privacy.rdp import Curve, curve

__all__ = ["BETA", "honest_clients", "honest_share", "rounded_sensitivity", "skellam"]

BETA = math.e**-0.5
"""Upper bound on the probability that a rounded vector is too long and is rounded again."""


def rounded_sensitivity(clip: float, scale: float, dim: int, beta: float = BETA) -> tuple[float, float]:
    """The largest L1 and L2 norms of a clipped vector after scaling and rounding.

    >>> round(rounded_sensitivity(1.0, 1000.0, 4096)[1] / 1000, 9)
    1.001027472
    """
    norm, root = clip * scale, math.sqrt(dim)
    likely = math.sqrt(norm**2 + dim / 4 + math.sqrt(2 * math.log(1 / beta)) * (norm + root / 2))
    l2 = min(norm + root, likely)
    return l2 * min(root, l2), l2


def skellam(l1: float, l2: float, variance: float) -> Curve:
    """The cost of one sum with Skellam noise, the difference of two Poisson numbers, of this total variance."""

    def cost(order: int) -> float:
        linear = ((2 * order - 1) * l2**2 + 6 * l1) / (4 * variance**2)
        return order * l2**2 / (2 * variance) + min(linear, 3 * l1 / (2 * variance))

    return curve(cost)


def honest_clients(clients: int, absent: float, dishonest: float) -> int:
    """The number of clients that are expected to add noise: neither absent nor dishonest, both given as shares. At
    least one of the clients present is assumed to be dishonest.

    >>> honest_clients(10, 0.25, 0.25), honest_clients(10, 0.0, 0.0)
    (5, 9)
    """
    present, honest = (math.ceil(share * clients - 1e-9) for share in (1 - absent, 1 - absent - dishonest))
    return min(honest, present - 1)  # 0.7 * 10 is a little more than 7


def honest_share(variance: float, clients: int, absent: float, dishonest: float) -> float:
    """The variance of each client's noise, so that the clients expected to add noise reach the total `variance`.

    >>> honest_share(10.0, 10, 0.25, 0.25)
    2.0
    """
    return variance / honest_clients(clients, absent, dishonest)
