"""Weighs the sites of a script in synchronous gossip. A weight may change in every round, and may be 0.

The rule is that of row_counts.py, with the weights of the present round alone.

A site with the weight 0 has nothing to add, but its neighbours may have no other path to each other. So it is a bridge:
it waits for their models, and sends their mean in place of its own. In the mean of bridge z, site j has the weight
w_zj n_j, and j mixes that mean with the graph's weight w_jz. This keeps the weighted mean of all models exactly.

Bridges that are neighbours act as one: each sends the other the mean of all else that it has received. They do so only
along a spanning tree of the graph, since on a cycle they would wait for each other.
"""

from collections import defaultdict
from collections.abc import Mapping

from p2pfl.errors import ImpossibleValue
from p2pfl.topology.graph import Topology
from p2pfl.topology.weights import own_weight
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals

__all__ = ["MOST_WEIGHT", "ModelWeight", "RoundWeight", "RoundWeights", "check_weight", "tree_neighbors"]

MOST_WEIGHT = 1e300
"""A float holds any sum of such weights."""


def check_weight(weight: float) -> None:
    """Raise ImpossibleValue for a weight that no script can have."""
    if not 0 <= weight <= MOST_WEIGHT:
        raise ImpossibleValue(f"a weight is {weight}; it must be finite, and not negative")


class RoundWeight(Message, reveals=Reveals.ROW_COUNTS):
    """The sender has trained in this round (from 0), with this weight."""

    round: int
    weight: float

    def __post_init__(self) -> None:
        check_weight(self.weight)


class ModelWeight(Message, reveals=Reveals.ROW_COUNTS):
    """Says how to weigh the sender's model of this round (from 0), which follows."""

    round: int
    weight: float
    around: float = 0.0
    """The mean of the weights around the sender; 0 if it has no such mean."""
    carried: float = 0.0
    """From a bridge: the total weight of the mean that it sends."""
    seats: tuple[int, ...] = ()
    """From a bridge: the sites in that mean."""

    def __post_init__(self) -> None:
        for weight in (self.weight, self.around, self.carried):
            check_weight(weight)


class RoundWeights:
    """The weights of the neighbours, by round and seat."""

    def __init__(self) -> None:
        self.of_sites: defaultdict[int, dict[int, float]] = defaultdict(dict)
        self.of_models: defaultdict[int, dict[int, ModelWeight]] = defaultdict(dict)

    def begin(self, round: int, weight: float) -> RoundWeight:
        """Drop the weights of earlier rounds. Returns the message that tells this site's weight."""
        for old in [each for each in (*self.of_sites, *self.of_models) if each < round]:
            self.of_sites.pop(old, None)
            self.of_models.pop(old, None)
        return RoundWeight(round, weight)

    def label(self, round: int, weight: float, row: Mapping[int, float]) -> ModelWeight:
        """The message that goes before this site's model. `row`: see `RowCounts.fixed_row`."""
        return ModelWeight(round, weight, self._around(round, weight, row))

    def _around(self, round: int, weight: float, row: Mapping[int, float]) -> float:
        """The mean of this site's weight and those of its neighbours, without zeros. 0 unless all are known."""
        known = self.of_sites[round]
        if not row or not row.keys() <= known.keys():
            return 0.0
        terms = [(share, known[seat]) for seat, share in row.items() if known[seat]]
        terms.append((max(0.0, own_weight(row)), weight))
        shares = sum(share for share, _ in terms)
        return min(sum(share * each for share, each in terms) / shares, MOST_WEIGHT) if shares else 0.0

    def weighted(self, ours: ModelWeight, row: Mapping[int, float]) -> dict[int, float]:
        """The mixing weights by seat, from those of the graph. A link to a site with the weight 0 keeps its own."""
        found = dict(row)
        for seat, theirs in self.of_models[ours.round].items():
            if seat in row and ours.weight and theirs.weight:
                larger = max(ours.weight, theirs.weight)
                found[seat] = row[seat] * theirs.weight / max(ours.around or larger, theirs.around or larger)
        return found


def tree_neighbors(graph: Topology, seat: int) -> set[int]:
    """The neighbours of a seat in a spanning tree of its part of the graph. All seats find the same tree."""
    root = min(graph.distances(seat))
    depths = graph.distances(root)

    def parent(child: int) -> int | None:
        return min((other for other in graph.neighbors(child) if depths[other] < depths[child]), default=None)

    return {other for other in graph.neighbors(seat) if parent(other) == seat or parent(seat) == other}
