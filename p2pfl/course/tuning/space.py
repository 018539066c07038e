"""The search space of `p2pfl tune`: a range of numbers or a list of values for each setting."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from random import Random
from typing import Any, Protocol

from p2pfl.errors import ConfigError

__all__ = ["Choices", "Guide", "Point", "Range", "Space", "coordinates", "draws", "grid"]

Point = Mapping[str, Any]
"""One value for each setting of a space."""

_DECADE = 10  # a range whose ends differ by this factor or more has a logarithmic scale
_DIGITS = 4  # of a drawn number, for readability


@dataclass(frozen=True, slots=True)
class Range:
    """Numbers from `low` to `high`, both included. If both are integers, all numbers are integers."""

    low: float
    high: float

    @property
    def is_log(self) -> bool:
        """Whether the range has a logarithmic scale: its ends are positive and differ by a factor of ten or more."""
        return self.low > 0 and self.high >= _DECADE * self.low

    @property
    def is_whole(self) -> bool:
        return isinstance(self.low, int) and isinstance(self.high, int)

    def at(self, share: float) -> float:
        """The number at this share of the range, in [0, 1).

        >>> Range(0.01, 1.0).at(0.5), Range(1, 5).at(0.5), Range(0.2, 0.8).at(0.5)
        (0.1, 3, 0.5)
        """
        low, high = self.low, self.high + self.is_whole
        return self.rounded(low * (high / low) ** share if self.is_log else low + share * (high - low))

    def share(self, value: float) -> float:
        """The place of a number in the range, from 0 to 1.

        >>> round(Range(0.01, 1.0).share(0.1), 6), Range(1, 5).share(2)
        (0.5, 0.25)
        """
        if self.is_log:
            return math.log(value / self.low) / math.log(self.high / self.low)
        return (value - self.low) / (self.high - self.low)

    def rounded(self, value: float) -> float:
        """Round a number to an integer or to a few digits, and limit it to the range."""
        known = math.floor(value) if self.is_whole else float(f"{value:.{_DIGITS}g}")
        return min(max(known, self.low), self.high)

    def __str__(self) -> str:
        return f"{self.low}..{self.high}"


@dataclass(frozen=True, slots=True)
class Choices:
    """A list of values, all equally likely."""

    values: tuple[Any, ...]

    def at(self, share: float) -> Any:
        """The value at this share of the list, in [0, 1)."""
        return self.values[int(share * len(self.values))]

    def __str__(self) -> str:
        return ",".join(map(str, self.values))


Space = Mapping[str, Range | Choices]


class Guide(Protocol):
    """Proposes points of a space from earlier results."""

    def propose(self, trial: int, told: Sequence[tuple[Point, float | None]]) -> Point:
        """Propose the point of a trial.

        `told`: earlier points with their merits; higher is better, None: the trial failed.
        """


def coordinates(space: Space, point: Point) -> list[float]:
    """A point as numbers: one for a range, and one for each listed value. A range that the point lacks gives -1.

    >>> coordinates({"a": Range(1, 5), "b": Choices(("x", "y")), "c": Range(1, 2)}, {"a": 2, "b": "y"})
    [0.25, 0.0, 1.0, -1.0]
    """
    found: list[float] = []
    for name, some in space.items():
        if isinstance(some, Choices):
            found += (float(point.get(name) == value) for value in some.values)
        else:
            found.append(some.share(point[name]) if name in point else -1.0)
    return found


def draws(space: Space, seed: int) -> Iterator[Point]:
    """Draw random points without end. Equal seeds give equal points."""
    rng = Random(f"{seed}/tuning")
    while True:
        yield {name: some.at(rng.random()) for name, some in space.items()}


def grid(space: Space) -> list[Point]:
    """All combinations of listed values. Raises ConfigError for a range, which has infinitely many values.

    >>> grid({"a": Choices((1, 2)), "b": Choices((3,))})
    [{'a': 1, 'b': 3}, {'a': 2, 'b': 3}]
    """
    axes = []
    for name, some in space.items():
        if isinstance(some, Range):
            raise ConfigError(
                f"--over {name}={some} is a range, but a grid needs a list, such as {some.low},{some.high}"
            )
        axes.append(some.values)
    return [dict(zip(space, values, strict=True)) for values in product(*axes)]
