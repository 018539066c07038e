"""Reduces the weight of late updates.

This is s(t) of C. Xie, S. Koyejo, I. Gupta: "Asynchronous Federated Optimization", 2019,
https://arxiv.org/abs/1903.03934.
"""

import math
from dataclasses import dataclass
from typing import Literal

__all__ = ["Discount", "Staleness"]

Discount = Literal["polynomial", "hinge", "exponential", "constant"]


@dataclass(frozen=True, slots=True)
class Staleness:
    """The share of its weight that a model or an update keeps when it is some versions old.

    >>> Staleness("polynomial", a=0.5)(3), Staleness("hinge", a=10, b=4)(4), Staleness("hinge", a=10, b=4)(5)
    (0.5, 1.0, 0.09090909090909091)
    """

    kind: str = "polynomial"
    """`polynomial`: (1 + t)^-a. `hinge`: the full weight until t = b, then 1 / (a (t - b) + 1). `exponential`: e^(-a
    t). `constant`: always the full weight.
    """
    a: float = 0.5
    b: float = 4.0

    def __call__(self, versions: int) -> float:
        match self.kind:
            case "polynomial":
                return float((1 + versions) ** -self.a)
            case "hinge":
                return 1.0 if versions <= self.b else 1 / (self.a * (versions - self.b) + 1)
            case "exponential":
                return math.exp(-self.a * versions)
        return 1.0
