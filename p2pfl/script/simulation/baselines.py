"""Makes the baselines of a simulated script from the records of groups with a single member."""

import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from p2pfl.course.runs.rehearsals import Baseline
from p2pfl.peer_protocol.status.pooled import MEAN, PooledNumber
from p2pfl.script.simulation.record import GroupRecord

__all__ = ["ROWS_IN_GOSSIP", "ROWS_TOGETHER", "alone_baseline", "pooled_baseline"]

ROWS_TOGETHER = "the group's model, measured on the rows that the script gives each site, and then added or averaged"
ROWS_IN_GOSSIP = (
    "each site's own model within rounds, and its final model after them, measured on the rows that the script gives "
    "that site, and then added or averaged"
)
_ROWS_ALONE = (
    "each site's own model, measured only on the rows that the script gives that site, and then added or averaged"
)
_ROWS_POOLED = "one model, measured on the rows that the script loads with index 0 and size 1"
_WEIGHT_TOLERANCE = 0.02  # a script may drop a remainder when it splits its rows


class _Place(NamedTuple):
    """Says which numbers of different sites belong together."""

    stage: int
    """See `Position.stage`."""
    round: int
    """Outside of rounds, it counts the numbers of this name."""
    name: str

    @property
    def curve(self) -> tuple[int, str]:
        return self.stage, self.name


class _Part(NamedTuple):
    """One site's number."""

    number: PooledNumber
    weight: float | None
    """None in a sum."""


def alone_baseline(records: Sequence[GroupRecord], failure: str) -> Baseline:
    """Add or average the sites' numbers. A site that has stopped early counts on with its last ones.

    `failure`: that of a script, if any.
    """
    if failure:
        return Baseline("alone", [], _ROWS_ALONE, failure)
    sites = [_by_place(record) for record in records]
    latest: list[dict[object, _Part]] = [{} for _ in sites]  # by curve
    history = []
    places = {place: None for site in sites for place in site}
    for place in sorted(places, key=lambda place: (place.stage, place.round)):
        for site, own in zip(sites, latest, strict=True):
            if place in site:
                own[place.curve] = site[place]
        if all(place.curve in own for own in latest):
            history.append(_pooled([own[place.curve] for own in latest]))
    return Baseline("alone", history, _ROWS_ALONE)


def _by_place(record: GroupRecord) -> dict[_Place, _Part]:
    parts = {}
    stage = 0
    repeats: Counter[tuple[int, str]] = Counter()
    for number in record.history:
        stage = 2 * number["loop"] - 1 if number["loop"] else stage + stage % 2
        repeats[stage, number["name"]] += 1
        if number["name"] != MEAN:
            place = _Place(stage, number["round"] or repeats[stage, number["name"]], number["name"])
            parts[place] = _Part(number, record.sites[0].weights[number["step"]])
    return parts


def _pooled(parts: Sequence[_Part]) -> PooledNumber:
    pooled = max((part.number for part in parts), key=lambda number: (number["round"] or 0, number["step"])).copy()
    pooled["counted"] = [name for number, _ in parts for name in number["counted"]]
    weighted = [(number["value"], weight) for number, weight in parts if weight is not None]
    if weighted:
        pooled["value"] = math.fsum(value * weight for value, weight in weighted) / sum(each for _, each in weighted)
    else:
        pooled["value"] = sum(number["value"] for number, _ in parts)
    return pooled


def pooled_baseline(record: GroupRecord, failure: str, together: GroupRecord) -> Baseline:
    """Refuse it unless its weight is the sites' total. With size 1, a script may still read only one site's file."""
    own = record.sites[0].first_weight or 0.0
    total = sum(site.first_weight or 0.0 for site in together.sites)
    if not failure and not (total and math.isclose(own, total, rel_tol=_WEIGHT_TOLERANCE)):
        failure = (
            f"with size 1, the script's weight is {own:,g}, but the sites' total is {total:,g}; let it load all rows "
            "then, and pass their number as weight="
        )
    return Baseline("pooled", [] if failure else _measured(record), _ROWS_POOLED, failure)


def _measured(record: GroupRecord) -> list[PooledNumber]:
    return [number for number in record.history if number["name"] != MEAN]
