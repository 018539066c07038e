"""k-means on standardised columns. In each round, sites add up the rows that are nearest to each centre.

S. Lloyd: "Least squares quantization in PCM", IEEE Transactions on Information Theory 28, 1982. Deviations: the first
centres are drawn around the mean, as no row may serve as one. A centre with fewer than `min_rows` rows does not move.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec
import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from p2pfl.bounds import bounded
from p2pfl.data.site_table import SiteTable
from p2pfl.errors import CourseError
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.tables.methods.noisy.clusters import NoisyLloyd
from p2pfl.tables.methods.preparing import TableLearner, Wanted, learning_algorithm
from p2pfl.tables.models.clusters import Clusters, first_centres, nearest, points_of
from p2pfl.tables.sums.method import Question, TableSettings
from p2pfl.tables.variables.design import Design, Feature
from p2pfl.tables.variables.persons import persons_at
from p2pfl.tables.variables.products import exact_squares

__all__ = ["KMEANS", "KmeansSettings", "Lloyd"]

_UNIT = 2.0**-32  # sums count in these steps, so that their order does not matter


@dataclass(frozen=True, slots=True, kw_only=True)
class KmeansSettings(TableSettings):
    """The settings of `kmeans` (table [course])."""

    name: str = "kmeans"
    rounds: int = 300
    """The most steps. It ends earlier when no centre moves."""
    clusters: int = bounded(3, least=1, most=1000)
    """The number of clusters."""
    starts: int = bounded(5, least=1, most=100)
    """So many sets of centres move in the same sums. The best one is kept."""


class _Centres(Struct):
    """The question, and all that whoever adds knows."""

    design: Design
    centres: list[list[list[float]]]  # for each start
    round: int = 1

    def question(self) -> Question:
        content = msgspec.msgpack.encode(self)
        return Question(content, content)


@dataclass(frozen=True)
class Lloyd(TableLearner):
    """The method `kmeans`."""

    settings: KmeansSettings
    result = Clusters
    wanted = Wanted(label="none", fills=True)

    def begin(self, design: Design, counts: Mapping[str, list[int]]) -> Question:
        """Draw the first centres."""
        return _Centres(design, first_centres(design, self.settings.starts, self.settings.clusters)).question()

    def answer(self, question: bytes, table: SiteTable, history: Sequence[bytes] = ()) -> Summand:
        """For each centre, the number and the sum of its rows."""
        asked = msgspec.msgpack.decode(question, type=_Centres)
        lengths = {len(centre) for start in asked.centres for centre in start}
        starts = [self.settings.clusters] * self.settings.starts
        if [*map(len, asked.centres)] != starts or lengths != {len(asked.design.terms())}:
            raise CourseError("the centres in the question do not fit the course")
        table, clusters = table.take(asked.design.kept(table)), self.settings.clusters
        points = points_of(asked.design, table)
        steps = np.column_stack([np.ones(len(points)), np.rint(points / _UNIT)]).astype(np.int64)
        chosen = [nearest(points, np.array(start)) for start in asked.centres]
        counts = {
            "centres": np.concatenate([steps[places == at].sum(0) for places in chosen for at in range(clusters)])
        }
        if table.persons is not None:
            counts["persons"] = np.concatenate([persons_at(table.persons, places, clusters) for places in chosen])
        return Summand(counts, {"squares": [exact_squares(points.ravel(), "squares")]})

    def advance(self, state: bytes, total: Total) -> Question | bytes:
        """Move each centre to the mean of its rows."""
        known = msgspec.msgpack.decode(state, type=_Centres)
        design, least = known.design, max(1, known.design.min_rows)
        totals = total.counts["centres"].reshape(self.settings.starts, self.settings.clusters, -1)
        sizes, sums = totals[..., :1], totals[..., 1:] * _UNIT
        large = total.counts.get("persons", sizes).reshape(sizes.shape) >= least
        moved = np.where(large, sums / sizes.clip(1), known.centres)
        settled = (moved == known.centres).all((1, 2))
        if not settled.all() and known.round < self.settings.rounds:
            return _Centres(design, moved.tolist(), known.round + 1).question()
        between = [math.fsum(each.ravel()) for each in sums**2 / sizes.clip(1)]
        best = between.index(max(between))
        design = replace(design.changed(Feature.unbounded), rows=int(sizes[best].sum()))
        of_mean = math.fsum((totals[best, :, 1:].sum(0) * _UNIT) ** 2) / design.rows
        order = [at for at in np.argsort(-sizes[best, :, 0], kind="stable") if large[best, at, 0]]
        if not order:
            raise CourseError(f"no cluster has {least} rows", remedy="lower course.clusters")
        notes = [f"the centres still moved in round {known.round}; raise course.rounds"] * (not settled[best])
        if hidden := self.settings.clusters - len(order):
            notes.append(f"{hidden} of the clusters have fewer than {least} rows, and are left out")
        result = Clusters(
            design=design,
            centres=moved[best, order].tolist(),
            sizes=sizes[best, order, 0].tolist(),
            explained=(between[best] - of_mean) / (float(total.reals["squares"][0]) - of_mean),
            notes=notes,
        )
        return msgspec.json.encode(result if sum(result.sizes) == design.rows else _without_trace(result))


def _rough(deviation: float) -> float:
    """Round to three binary digits."""
    fraction, power = math.frexp(deviation)
    return math.ldexp(round(8 * fraction) / 8, power)


def _without_trace(result: Clusters) -> Clusters:
    """The same centres, measured from their own mean. That of all rows would give the rows of hidden clusters away."""
    centres, features, at, rows = np.array(result.centres), [], 0, sum(result.sizes)
    for each in result.design.features:
        if each.values is None:
            values, scale = each.mean + each.deviation * centres[:, at], _rough(each.deviation)
            mean = math.fsum(values * result.sizes) / rows
            centres[:, at] = (values - mean) / scale
        features.append(each if each.values else replace(each, mean=mean, deviation=scale))
        at += len(each.terms())
    design = replace(result.design, features=features, rows=rows)
    return replace(result, design=design, centres=centres.tolist(), explained=round(result.explained, 2))


KMEANS = learning_algorithm("kmeans", KmeansSettings, Lloyd, NoisyLloyd)
"""Divides the rows of all sites into clusters by k-means, as if the rows were in one place."""
