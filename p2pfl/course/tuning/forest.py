"""Proposes settings from earlier results, with a random forest that predicts their merit.

F. Hutter, H. Hoos, K. Leyton-Brown: "Sequential Model-Based Optimization for General Algorithm Configuration", LION
2011 (SMAC). The mean and the spread of the trees' predictions give the expected improvement of a point.

Deviations: the forest is scikit-learn's, with random splits, which predict smoother values from few results. It learns
ranks, so one diverged trial does not hide the differences between the others. The proposal is the best of 1,000 random
points, without SMAC's local search.
"""

from collections.abc import Sequence
from itertools import islice
from random import Random
from statistics import NormalDist
from typing import Any

import numpy as np

from p2pfl.course.tuning.space import Point, Space, coordinates, draws
from p2pfl.errors import needs_package

__all__ = ["ForestGuide", "expected_improvement"]

_CANDIDATES = 1000
_TREES = 30


class ForestGuide:
    """Proposes points of a space. A proposal depends only on the seed and on the reported results."""

    def __init__(self, space: Space, seed: int) -> None:
        """Raises MissingPackage without scikit-learn."""
        with needs_package("--scheduler forest", "scikit-learn"):
            from sklearn.ensemble import ExtraTreesRegressor  # noqa: PLC0415 - optional, and slow
        self._forest: Any = ExtraTreesRegressor
        self._space = space
        self._seed = seed

    def propose(self, trial: int, told: Sequence[tuple[Point, float | None]]) -> Point:
        """Propose the point of a trial; see `Guide`."""
        seed = Random(f"{self._seed}/tuning/{trial}").getrandbits(32)
        merits = np.array([-np.inf if merit is None else merit for _, merit in told])
        ranks = (merits[:, None] > merits).sum(1)
        tried = [point for point, _ in told]
        forest = self._forest(_TREES, random_state=seed).fit([coordinates(self._space, each) for each in tried], ranks)
        drawn = list(islice(draws(self._space, seed), _CANDIDATES))
        points = [point for point in drawn if point not in tried] or drawn
        places = np.array([coordinates(self._space, point) for point in points])
        guesses = np.array([tree.predict(places) for tree in forest.estimators_])
        beliefs = zip(guesses.mean(0), guesses.std(0), strict=True)
        best = float(ranks.max())
        return points[int(np.argmax([expected_improvement(mean, spread, best) for mean, spread in beliefs]))]


def expected_improvement(mean: float, spread: float, best: float) -> float:
    """The mean amount by which a normally distributed merit exceeds `best`.

    >>> round(expected_improvement(0.0, 1.0, 0.0), 4), expected_improvement(3.0, 0.0, 1.0)
    (0.3989, 2.0)
    """
    if not spread:
        return max(mean - best, 0.0)
    z, normal = (mean - best) / spread, NormalDist()
    return spread * (z * normal.cdf(z) + normal.pdf(z))
