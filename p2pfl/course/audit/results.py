"""The findings of attacks, for audits of every kind of course. No torch."""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["AttackResult", "Likenesses", "OutOfTime", "by_luck"]


class OutOfTime(Exception):
    """An attack has used up its time."""


class Likenesses(NamedTuple):
    """True examples beside what an attack has made of them, each (pairs, *input_shape)."""

    true: Tensor
    found: Tensor
    captions: Sequence[str]


class AttackResult(NamedTuple):
    """The finding of one attack."""

    attack: str
    outcome: Literal["succeeded", "failed", "does not apply", "ran out of time"]
    sentence: str
    score: float | None = None
    guessing: float | None = None
    """The score of an attacker who has received nothing."""
    pairs: Likenesses | None = None
    rows: Sequence[str] = ()
    """Some rows of a table that were recovered, in words."""


def by_luck(hits: int, trials: int, chance: float) -> float:
    """The probability of at least so many hits, for a `chance` between 0 and 1.

    >>> round(by_luck(2, 2, 0.5), 6)
    0.25
    """
    ways = (math.lgamma(trials + 1) - math.lgamma(k + 1) - math.lgamma(trials - k + 1) for k in range(hits, trials + 1))
    return sum(
        math.exp(log + k * math.log(chance) + (trials - k) * math.log1p(-chance)) for k, log in enumerate(ways, hits)
    )
