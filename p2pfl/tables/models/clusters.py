"""The result of k-means, and the space in which it measures distances. Needs no torch."""

from random import Random
from typing import ClassVar, Literal

import numpy as np

from p2pfl.data.site_table import Counts, Numbers, SiteTable
from p2pfl.host.monitoring.elements import TextTable
from p2pfl.tables.results.method_result import Sheet, TableModel
from p2pfl.tables.results.shown import ShownResult, worded
from p2pfl.tables.variables.design import Design

__all__ = ["Clusters", "first_centres", "nearest", "points_of", "term_scales"]

_SPREAD = 0.2  # of the first centres, in deviations
_BLOCK = 1 << 14  # rows


def term_scales(design: Design) -> tuple[Numbers, Numbers]:
    """The mean and the deviation of each term. Flags stay 0 and 1."""
    pairs = [(each.mean, each.deviation or 1.0) for each in design.features for _ in each.terms()]
    means, deviations = np.array(pairs).reshape(-1, 2).T
    return means, deviations


def points_of(design: Design, table: SiteTable) -> Numbers:
    """(rows, terms) The standardised rows. A missing number is at the mean."""
    means, deviations = term_scales(design)
    return np.nan_to_num((design.matrix(table) - means) / deviations, copy=False)


def first_centres(design: Design, starts: int, clusters: int) -> list[list[list[float]]]:
    """The seeded centres of each start. The flags of a column share a total of about 1."""
    draws = Random(design.seed)
    middle = [1 / len(each.values) if each.values else 0.0 for each in design.features for _ in each.terms()]
    return [[[at + _SPREAD * (draws.random() - 0.5) for at in middle] for _ in range(clusters)] for _ in range(starts)]


def nearest(points: Numbers, centres: Numbers) -> Counts:
    """(rows,) The place of the nearest centre."""
    halves = (centres**2).sum(1) / 2
    blocks = np.split(points, range(_BLOCK, len(points), _BLOCK))
    return np.concatenate([(halves - block @ centres.T).argmin(1) for block in blocks])


class Clusters(TableModel, kw_only=True):
    """The centres of k-means, the largest cluster first."""

    predicts: ClassVar[Literal["label", "risk", "cluster"]] = "cluster"
    design: Design
    centres: list[list[float]]
    """In the space of `points_of`."""
    sizes: list[int]
    explained: float
    """The share of the variance that lies between the clusters."""
    notes: list[str]

    def __post_init__(self) -> None:
        terms = len(self.design.terms())
        if not (0 < len(self.centres) == len(self.sizes) and {*map(len, self.centres)} == {terms}):
            raise ValueError("the centres do not fit the columns")

    def scores(self, table: SiteTable) -> Numbers:
        """The cluster of each row, counted from 1."""
        return nearest(points_of(self.design, table), np.array(self.centres)).astype(np.float64) + 1

    def _in_units(self) -> list[list[float]]:
        means, deviations = term_scales(self.design)
        found: list[list[float]] = (np.array(self.centres) * deviations + means).tolist()
        return found

    def shown(self) -> ShownResult:
        """A column for each cluster, with its means and its shares of categories."""
        design, numbers = self.design, range(1, len(self.sizes) + 1)
        rows = [[term, *map(worded, values)] for term, *values in zip(design.terms(), *self._in_units(), strict=True)]
        columns = ["", *(f"cluster {number}" for number in numbers)]
        return ShownResult(
            f"{design.rows:,} rows of {design.site_count} sites; clusters explain {self.explained:.0%} of the variance",
            "A number has its mean in the cluster, and a category its share.",
            [*design.notes, *self.notes],
            [TextTable("Centres", columns, [["rows", *(f"{size:,}" for size in self.sizes)], *rows])],
        )

    def sheets(self) -> dict[str, Sheet]:
        """The centres in the units of the columns."""
        rows = [[at + 1, self.sizes[at], *centre] for at, centre in enumerate(self._in_units())]
        return {"centres": (["cluster", "rows", *self.design.terms()], rows)}
