"""`kmeans` with noise: a few steps of Lloyd's method, on rows that are pulled into a ball around their centre.

D. Su and others: "Differentially Private k-Means Clustering", CODASPY 2016, https://arxiv.org/abs/1504.05998, call it
DPLloyd. Deviation: a row adds its distance from its centre, which is shorter than the row, and so needs less noise.
"""

import math
from collections.abc import Generator, Sequence

import numpy as np

from p2pfl.data.site_table import Numbers
from p2pfl.errors import CourseError
from p2pfl.privacy.noisy_sums import CellTerms, NoisyTotal, RowTerms, SumNoise
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.tables.methods.noisy.public import ListedMethod, PublicColumns, PublicRows, RowQuestion
from p2pfl.tables.methods.noisy.survey import CLEAR, CountColumns, CountRows, surveyed
from p2pfl.tables.models.clusters import Clusters, first_centres, nearest, points_of
from p2pfl.tables.sums.noisy import NoisyQuestion
from p2pfl.tables.variables.design import Design

__all__ = ["NoisyLloyd"]

_SURVEY, _SEARCH, _LAST = 0.1, 0.5, 0.25  # shares of the budget; the rest is for the steps between
_SEARCH_STEPS, _OWN_STEPS = 6, 3  # of all starts, and then of the best one
FACTORS = np.sqrt([0.1, 0.1, 0.8])  # of a row's count, its squared distance and its distance


class SumClusters(RowQuestion):
    """Asks for the rows of each centre, their squared distances from it, and their distances, in units of `radius`."""

    design: Design
    centres: list[list[list[float]]]
    """For each start."""
    radius: float

    def terms(self, rows: PublicRows, history: Sequence[bytes]) -> RowTerms:
        points, found = points_of(self.design, rows.table), {}
        for start, centres in enumerate(np.array(self.centres)):
            places = nearest(points, centres)
            apart = (points - centres[places]) / self.radius
            squares = np.square(apart).sum(1, keepdims=True)
            parts = (np.ones_like(squares), np.minimum(squares, 1), apart / np.sqrt(np.maximum(squares, 1)))
            values = np.hstack([factor * part for factor, part in zip(FACTORS, parts, strict=True)])
            scaled = values * rows.used[:, None] / len(self.centres) ** 0.5
            found[str(start)] = CellTerms(len(centres), places, scaled)
        return found


class _Clustering:
    """The noisy sums of one start."""

    def __init__(self, asked: SumClusters, total: NoisyTotal, start: int) -> None:
        centres, factor = np.array(asked.centres[start]), math.sqrt(len(asked.centres))
        sums = total.sums[str(start)].reshape(len(centres), -1) * factor
        self.sizes = sums[:, 0] / FACTORS[0]
        self.clear = self.sizes > max(1.0, CLEAR * total.deviation * factor / FACTORS[0])
        moves = sums[:, 2:] * (asked.radius / FACTORS[2]) / np.maximum(self.sizes, 1)[:, None]
        self.centres: Numbers = centres + moves * self.clear[:, None]
        self.squares = math.fsum(sums[:, 1]) * asked.radius * asked.radius / float(FACTORS[1])
        self.between = math.fsum((np.square(self.centres) * (self.sizes * self.clear)[:, None]).ravel())
        """The larger, the better the centres fit."""


class NoisyLloyd(ListedMethod):
    """The method `kmeans` in a course with noise."""

    questions = CountRows | CountColumns | SumClusters
    result = Clusters

    def __init__(self, context: SeatContext) -> None:
        super().__init__(context, PublicColumns(context.data, context.seed, "none"))

    def steps(self, noise: SumNoise) -> Generator[NoisyQuestion, NoisyTotal, Clusters]:
        """Move all starts, and then only the best one."""
        design = (yield from surveyed(self, noise, _SURVEY)).design
        centres = first_centres(design, self.settings.starts, self.settings.clusters)
        between = [(1 - _SURVEY - _SEARCH - _LAST) / _OWN_STEPS] * _OWN_STEPS
        for number, share in enumerate([*[_SEARCH / _SEARCH_STEPS] * _SEARCH_STEPS, *between, _LAST], 1):
            radius = _radius(design, noise.deviation(share / len(centres)), self.settings.clusters)
            asked = SumClusters(design, centres, radius)
            total = yield NoisyQuestion(asked, share)
            found = [_Clustering(asked, total, start) for start in range(len(centres))]
            best = max(found, key=lambda each: each.between)
            centres = [each.centres.tolist() for each in (found if number < _SEARCH_STEPS else [best])]
        order = [at for at in np.argsort(-best.sizes, kind="stable").tolist() if best.clear[at]]
        if not order:
            raise CourseError("the noise drowns all clusters; lower course.clusters, or raise privacy.epsilon")
        hidden, sizes = self.settings.clusters - len(order), best.sizes[order]
        mean = np.cumsum(best.centres[order] * sizes[:, None], 0)[-1] / math.fsum(sizes)
        explained = max(0.0, best.between - math.fsum(sizes) * math.fsum(np.square(mean)))
        return Clusters(
            design=design,
            centres=best.centres[order].tolist(),
            sizes=[round(size) for size in sizes.tolist()],
            explained=explained / (explained + max(best.squares, 1e-9)),
            notes=[f"the noise drowns {hidden} of the clusters, which are left out"] * bool(hidden),
        )


def _radius(design: Design, deviation: float, clusters: int) -> float:
    """The distance at which rows are cut: that of a usual row, or more while the noise stays small beside the rows."""
    usual = math.sqrt(len(design.features))
    return max(1.5 * usual, math.sqrt(design.rows / clusters) / (2 * deviation))
