"""The rule that tells one site's accident from the ordinary differences among sites. There is no I/O here.

A member's change is compared with the others' in the same round, since a comparison with the round before would stop
everybody in a warm-up. Parameters and float buffers have a norm each, so that neither hides the other.
docs/reference/groups.md has the limits as a table.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Literal, NamedTuple

__all__ = ["NO_NORMS", "Excess", "Norms", "Peaks", "WeightedChange", "coarse", "excess_of"]

Norms = tuple[float, float]
"""Euclidean norms of a change: that of the parameters, and that of the float buffers."""
NO_NORMS: Norms = (0.0, 0.0)

_PARTS: tuple[Literal["parameters", "buffers"], ...] = ("parameters", "buffers")
_HEAVIER = 1000  # the others no longer count in such a mean, whereas 100 to 1 occurs among real sites
_LONGER = 10  # healthy sites with the same number of steps stay well below this
_ABOVE_PEAK = 3  # a change that the group has seen before does no harm
_ROUNDING = 1e-6  # a shorter change is no scale: it is what a settled statistic, or changes that cancel, leave
_CLASSES = 4  # for each doubling of a norm; finer ones would show more of it, and coarser ones blunt the limits


class WeightedChange(NamedTuple):
    """One member's part in a mean. For several, it is their total weight and the weighted mean of their norms."""

    weight: float
    norms: Norms

    @classmethod
    def of(cls, totals: Sequence[float | Fraction]) -> WeightedChange:
        """The change with these totals: the weight, and the two weighted norms. Forged ones may give no change."""
        weight, parameters, buffers = map(float, totals)
        return cls(weight, (parameters / weight, buffers / weight)) if weight > 0 else cls(0.0, NO_NORMS)


@dataclass(frozen=True, slots=True)
class Excess:
    """The part that is too large, and its ratio to the one that it was compared with."""

    part: Literal["weight", "parameters", "buffers", "numbers"]
    """`numbers` are not finite, or too large to add."""
    ratio: float = 0.0


def excess_of(own: WeightedChange, others: WeightedChange, count: int, peak: Norms) -> Excess | None:
    """Judge whether a member is an outlier among `count` others. `peak`: their largest norms in earlier means.

    >>> others = WeightedChange(300, (1.0, 0.0))
    >>> excess_of(WeightedChange(100, (14.0, 1e12)), others, 3, NO_NORMS) is None
    True
    >>> excess_of(WeightedChange(100, (15.0, 0.0)), others, 3, NO_NORMS)
    Excess(part='parameters', ratio=15.0)
    """
    if not (own.weight and others.weight):
        return None
    if own.weight > _HEAVIER * others.weight:
        return Excess("weight", own.weight / others.weight)
    of_large_site = _LONGER * math.sqrt(2 * own.weight * count / others.weight)  # it may take more steps
    of_small_site = 2 * others.weight / own.weight  # once FedAvg has converged, it may balance all others
    return _longer(own.norms, others.norms, max(_LONGER, of_large_site, of_small_site), peak)


def _longer(norms: Norms, typical: Norms, limit: float, peak: Norms) -> Excess | None:
    for part, norm, usual, most in zip(_PARTS, norms, typical, peak, strict=True):
        has_scale = usual > 0 and max(usual, most) > _ROUNDING
        if has_scale and norm > max(limit * usual, _ABOVE_PEAK * most):
            return Excess(part, norm / usual)
    return None


def coarse(norm: float) -> float:
    """A norm, rounded up by less than a fifth. No answer of a member depends on the digits that this drops.

    >>> coarse(0.0), coarse(7.0), coarse(8.0)
    (0.0, 8.0, 8.0)
    """
    return math.pow(2, math.ceil(_CLASSES * math.log2(norm)) / _CLASSES) if norm else 0.0


@dataclass(slots=True)
class Peaks:
    """The largest norms so far, for each fragment of a model. The fragment None is all of it. msgspec can encode it."""

    norms: dict[int, Norms] = field(default_factory=dict)

    def of(self, fragment: int | None = None) -> Norms:
        if fragment is not None:
            return self.norms.get(fragment, NO_NORMS)
        peaks = self.norms.values()  # a loop with overlap ends with a mean of all fragments
        return math.hypot(*(each[0] for each in peaks)), math.hypot(*(each[1] for each in peaks))

    def note(self, norms: Norms, fragment: int | None = None) -> None:
        key = -1 if fragment is None else fragment
        before = self.norms.get(key, NO_NORMS)
        if math.isfinite(sum(norms)):  # otherwise there would never be a limit again
            self.norms[key] = max(before[0], norms[0]), max(before[1], norms[1])
