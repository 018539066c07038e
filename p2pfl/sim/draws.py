"""Random numbers computed from a seed and names, so they do not depend on the order of the draws."""

import hashlib
from math import exp
from statistics import NormalDist

__all__ = ["lognormal", "uniform"]


def uniform(*what: object) -> float:
    """Draw a number between 0 and 1, both excluded. Equal arguments give equal numbers.

    >>> uniform(7, "latency", "a", "b") == uniform(7, "latency", "a", "b") != uniform(8, "latency", "a", "b")
    True
    """
    digest = hashlib.blake2b("/".join(map(str, what)).encode(), digest_size=8).digest()
    return ((int.from_bytes(digest) >> 12) + 0.5) / 2**52


def lognormal(deviation: float, *what: object) -> float:
    """Draw a factor whose logarithm has mean 0 and this standard deviation."""
    return exp(deviation * NormalDist().inv_cdf(uniform(*what))) if deviation else 1.0
