"""Tells from samples of a tensor whether an optimizer's own copy of it has undone a load.

That the weights return to the site's old ones proves nothing: near convergence, all healthy training does so. Each test
here therefore looks for a move that only a copy explains. In doubt, it finds nothing.
"""

from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

__all__ = ["FEWEST", "ROUNDING", "Sample", "SampledStep", "Trail"]

Sample = NDArray[np.float64]

FEWEST = 8  # fewer entries point in the same direction by chance
ROUNDING = 1e-6  # about ten ULPs of float32; a smaller relative change has no direction
_OVERSHOOT = 2.5  # times the way so far; a step that converges takes back less than twice that
_CLOSE = 0.1  # the part of a move that an explanation may leave over, as for the rounding of bfloat16


class SampledStep(NamedTuple):
    """A step of the optimizer that holds the tensor."""

    before: Sample
    after: Sample
    stale: dict[str, tuple[Sample, Sample]]
    """The tensors of its state that were still as before the load, each before and after the step."""


@dataclass
class Trail:
    """The same entries of a tensor around one load."""

    old: Sample
    points: list[Sample]
    """The loaded values, and those after each change."""
    earlier: list[Sample] = field(default_factory=list)
    """The values before the last steps of the round before."""
    longest_move: float = 0
    """The length of the longest step seen in this loop, apart from returns to old values."""
    gradient: Sample | None = None
    """At the loaded values."""
    has_master: bool = False
    """Whether an optimizer began the first step with a copy of the old values."""
    is_plain: bool = False
    """Whether a class of torch.optim holds the tensor itself. None of them writes a copy into it."""
    steps: list[SampledStep] = field(default_factory=list)

    def note(self, values: Sample) -> None:
        """Add the present values, if they have changed."""
        if move := _length(values - self.points[-1]):
            self.longest_move = max(self.longest_move, min(move, _length(values - self.old)))
            self.points.append(values)

    def undoing(self, now: Sample) -> str:
        """The words for the copy that has undone the load, or "". `now`: the values after the last of `steps`."""
        gap = self.old - self.points[0]
        if len(self.points) < 2 or _length(gap) <= ROUNDING * _length(self.old):
            return ""
        has_directions = np.count_nonzero(gap) >= FEWEST
        if self._returns() and (self.has_master or (has_directions and self._continues_old_path())):
            return "master weights"
        if not has_directions:
            return ""
        return self._pulling_state() or ("slow weights" if self._is_pulled_between_steps(now) else "")

    def overshoots(self) -> int:
        """The number of steps that are longer than the tensor, turn back, and dwarf all steps before them.

        Large targets, momentum and a warm-up make long steps too, but those go on in one direction.
        """
        loaded = self.points[0]
        points = [loaded, *(step.after for step in self.steps)] if self.steps else self.points
        moves = ((start - loaded, end - start) for start, end in pairwise(points[1:]))
        size = _length(loaded) or np.inf  # zeros have no scale
        return sum(_length(step) > max(size, _OVERSHOOT * _length(way)) for way, step in moves if step @ way < 0)

    def _returns(self) -> bool:
        """Whether the first step ends nearer to the old values than to the loaded ones, and not by its gradient."""
        loaded, first = self.points[:2]
        if self.is_plain or _length(first - self.old) >= _length(first - loaded):
            return False
        if self.gradient is None:
            return True
        return _share(loaded - first, self.gradient) <= 0

    def _continues_old_path(self) -> bool:
        """Whether the first step is an ordinary one if it is measured from the old values."""
        loaded, first = self.points[:2]
        step = _length(first - self.old)
        if step <= ROUNDING * _length(first):  # a solver finds the same optimum again
            return False
        if self.gradient is not None and _share(self.old - first, self.gradient, tolerance=0.005) > 0:
            return True  # with more tolerance, one step in a round with a high momentum would pass
        following = [_length(end - start) for start, end in pairwise(self.points[1:4])]
        is_steady = len(following) == 2 and all(step / 3 < each < step * 3 for each in following)
        # A method like Newton's also leaps and then crawls, but it has leapt as far before there was a mean.
        return is_steady and _length(first - loaded) > 2 * self.longest_move

    def _pulling_state(self) -> str:
        """The stale state towards which a step moves part of the way. A moving average has the share 1, or none."""
        last_move = np.zeros_like(self.old)
        for before, after, stale in self.steps:
            for key, (kept, renewed) in stale.items():
                if np.array_equal(renewed, after):  # as at the end of Lookahead's cycle
                    is_leap = 0 < 1.5 * _length(last_move) < _length(after - before)
                    pulls = is_leap and 0.15 < _share(after - before, kept - before, tolerance=0.5) < 0.9
                else:  # as in a schedule-free step, whose gradient also moves the copy
                    pulls = 0 < _share_beside(after - before, kept - before, renewed - kept) < 0.9
                if pulls and _length(after - before) > 10 * ROUNDING * _length(after):
                    return f"state[parameter][{key!r}]"
            last_move = after - before
        return ""

    def _is_pulled_between_steps(self, now: Sample) -> bool:
        """Whether a move between two steps heads straight for values from before the load, as Lookahead's does."""
        ends = [step.before for step in self.steps[1:]] + [now]
        moves = [(step.after, end) for step, end in zip(self.steps, ends, strict=False) if (end != step.after).any()]
        if not moves or len(moves) == len(self.steps):  # a projection or a penalty follows every step
            return False
        start, end = moves[0]
        if _share(end - start, self.points[0] - start) > 0 or np.count_nonzero(end - start) < FEWEST:
            return False
        shares = [_share(end - start, target - start) for target in (self.old, *self.earlier)]
        return 0.15 < max(shares) < 0.9


def _length(vector: Sample) -> float:
    return float(np.linalg.norm(vector))


def _factor(move: Sample, direction: Sample) -> float:
    return float(move @ direction) / (float(direction @ direction) or 1)


def _share(move: Sample, direction: Sample, tolerance: float = _CLOSE) -> float:
    """The multiple of a direction that a move is; 0 if it goes elsewhere."""
    factor = _factor(move, direction)
    return factor if _length(move - factor * direction) < tolerance * _length(move) else 0


def _share_beside(move: Sample, direction: Sample, other: Sample) -> float:
    """As `_share`, for what another direction leaves unexplained; 0 if the two cannot be told apart."""
    across = direction - _factor(direction, other) * other
    if not other.any() or _length(across) < _CLOSE * _length(direction):
        return 0
    return _share(move - _factor(move, other) * other, across)
