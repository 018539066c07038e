"""Adds up the privacy cost of any mechanisms and runs."""

import math
from dataclasses import dataclass
from itertools import zip_longest

from p2pfl.privacy import pld, rdp
from p2pfl.privacy.gaussian import epsilon_of

__all__ = ["Spent"]

_ROUNDING = 1 + 1e-9  # tolerance for a sum of many costs that should exactly reach a limit


@dataclass(frozen=True, slots=True)
class Spent:
    """A privacy cost: the sum of mu² for Gaussian mechanisms, the steps of DP-SGD, and a Rényi curve for others.

    >>> once = Spent(mu_squared=0.01)
    >>> round((once * 100).epsilon(1e-5), 4)
    4.3772
    """

    mu_squared: float = 0.0
    curve: rdp.Curve = ()
    steps: tuple[pld.Steps, ...] = ()

    def __post_init__(self) -> None:
        if not self.mu_squared >= 0 or not all(cost >= 0 for cost in self.curve):
            raise ValueError(f"the cost is {self.mu_squared} and {self.curve}; it must not be negative")
        if len(self.curve) not in (0, len(rdp.ORDERS)):
            raise ValueError(f"the curve has {len(self.curve)} costs; it must have {len(rdp.ORDERS)}")
        object.__setattr__(self, "steps", pld.merged(self.steps))

    def __add__(self, other: Spent) -> Spent:
        if self.curve and other.curve:
            curve = tuple(one + more for one, more in zip(self.curve, other.curve, strict=True))
        else:
            curve = self.curve or other.curve
        return Spent(self.mu_squared + other.mu_squared, curve, self.steps + other.steps)

    def __mul__(self, times: int) -> Spent:
        steps = tuple(each._replace(times=times * each.times) for each in self.steps)
        return Spent(times * self.mu_squared, tuple(times * cost for cost in self.curve), steps)

    def is_within(self, limit: Spent, delta: float) -> bool:
        """Whether this costs no more than `limit`, except for rounding.

        >>> (Spent(0.1) * 3).is_within(Spent(0.3), 1e-5), Spent(0.31).is_within(Spent(0.3), 1e-5)
        (True, False)
        """
        if self._is_part_of(limit):
            return True
        most = limit.epsilon(delta)  # with enough noise it is 0 for any number of steps, and would limit nothing
        return most > 0 and self.epsilon(delta) <= most * _ROUNDING

    def _is_part_of(self, whole: Spent) -> bool:
        """Whether each term is at most that of `whole`. This spares most comparisons the slow search for epsilon."""
        times = {(each.rate, each.multiplier): each.times for each in whole.steps}
        return (
            self.mu_squared <= whole.mu_squared * _ROUNDING
            and all(own <= most * _ROUNDING for own, most in zip_longest(self.curve, whole.curve, fillvalue=0.0))
            and all(each.times <= times.get((each.rate, each.multiplier), 0) for each in self.steps)
        )

    def epsilon(self, delta: float) -> float:
        """The epsilon for a delta in (0, 1)."""
        mu = math.sqrt(self.mu_squared)
        if self.curve:
            total = Spent(curve=rdp.gaussian(mu)) + Spent(curve=self.curve)
            for rate, multiplier, times in self.steps:
                total += Spent(curve=rdp.sampled_gaussian(rate, multiplier)) * times
            return rdp.epsilon(total.curve, delta)[0]
        if not self.steps or math.isinf(mu):
            return epsilon_of(mu, delta)
        return pld.epsilon([*self.steps, pld.Steps(1.0, 1 / mu, 1)] if mu else self.steps, delta)

    @property
    def accountant(self) -> str:
        """The method that computes the epsilon, for the report."""
        if self.curve:
            return "Rényi, orders 2 to 256"
        return "privacy loss distributions" if any(each.rate < 1 for each in self.steps) else "exact Gaussian"
