"""Makes the baselines of a simulated script from the records of groups with a single member."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Sequence

from p2pfl.app.runs.rehearsals import Baseline
from p2pfl.app.simulation.scripts.record import GroupRecord
from p2pfl.group.status.pooled import MEAN, PooledNumber

__all__ = ["ROWS_TOGETHER", "alone_baseline", "pooled_baseline"]

ROWS_TOGETHER = "the group's model, measured at each site on the rows that the script gives it, and pooled"
_ROWS_ALONE = "each site's own model, measured only on the rows that the script gives that site, and pooled alike"
_ROWS_POOLED = "one model, measured on the rows that the script loads with index 0 and size 1"
_WEIGHT_TOLERANCE = 0.02  # a script may drop a remainder when it splits its rows


def alone_baseline(records: Sequence[GroupRecord], failure: str) -> Baseline:
    """Pool the numbers that all sites have, as their calls would in a group. `failure`: that of a script, if any."""
    if failure:
        return Baseline("alone", [], _ROWS_ALONE, failure)
    places: defaultdict[object, list[tuple[PooledNumber, float | None]]] = defaultdict(list)
    for record in records:
        seen: Counter[object] = Counter()
        for number in _measured(record):
            place = (number["loop"], number["round"], number["name"])
            seen[place] += 1
            places[place, seen[place]].append((number, record.sites[0].weights[number["step"]]))
    return Baseline("alone", [_pooled(each) for each in places.values() if len(each) == len(records)], _ROWS_ALONE)


def _pooled(parts: Sequence[tuple[PooledNumber, float | None]]) -> PooledNumber:
    """`parts`: each site's number with its weight, which is None in a sum."""
    pooled = parts[0][0].copy()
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
