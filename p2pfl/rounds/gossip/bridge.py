"""The round of a script's site with the weight 0, which passes on its neighbours' models; see round_weights.py."""

from collections.abc import Collection, Mapping

from torch import Tensor

from p2pfl.learn.params import is_finite
from p2pfl.rounds.gossip.round_weights import MOST_WEIGHT, ModelWeight, RoundWeights, tree_neighbors
from p2pfl.rounds.gossip.strategy import averaged
from p2pfl.topology.graph import Topology

__all__ = ["Bridge"]


class Bridge:
    """Decides what a bridge sends to whom, and when. No clock, no I/O."""

    def __init__(self, weights: RoundWeights, round: int, graph: Topology, seat: int, row: Mapping[int, float]) -> None:
        """`row`: the graph's mixing weights of the neighbours."""
        self._round = round
        self._of_sites = weights.of_sites[round]
        self._of_models = weights.of_models[round]
        self._tree = tree_neighbors(graph, seat)
        self._row = row

    def sources(self, receiver: int) -> set[int]:
        """The neighbours whose models are in the mean for this one, so that it has to wait for them."""
        if self._of_sites.get(receiver) != 0:
            return set(self._row)
        return self._row.keys() - {receiver} if receiver in self._tree else set()

    def mean(self, own: Tensor, heard: Mapping[int, Tensor], sources: Collection[int]) -> tuple[ModelWeight, Tensor]:
        """The mean of the finite models of these neighbours. If none has a weight, it is `own`, and carries nothing."""
        weights: dict[int, float] = {}
        seats: set[int] = set()
        for seat in sorted(sources):
            told = self._of_models.get(seat)
            if told is None or seat not in heard or not is_finite(heard[seat]):
                continue
            if weight := self._row[seat] * told.weight:
                weights[seat] = weight
                seats.add(seat)
            elif told.carried:
                weights[seat] = told.carried
                seats.update(told.seats)
        carried = min(sum(weights.values(), 0.0), MOST_WEIGHT)
        label = ModelWeight(self._round, 0.0, carried=carried, seats=tuple(sorted(seats)))
        if not weights:
            return label, own.clone()
        last, weight = weights.popitem()
        return label, averaged(heard[last], weight, weights, heard)
