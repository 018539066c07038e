"""The arithmetic of FedGCN: each site's terms of S X, and the graph that a site makes of their sums. There is no I/O.

Y. Yao et al.: "FedGCN: Convergence-Communication Tradeoffs in Federated Training of Graph Convolutional Networks",
NeurIPS 2023, https://arxiv.org/abs/2201.12433. A node's features, divided by the root of its degree, are one term for
itself and one for each neighbour. Terms are integers, so that hosts and a simulation get the same bits. Deviations: the
sums are masked and not encrypted, and a sum with a single foreign term is withheld, because it would be that term.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from p2pfl.data.stores.linked import LinkedStore
from p2pfl.errors import require

__all__ = ["FEWEST_TERMS", "ForeignSums", "NeighbourTerms", "exchanged"]

FEWEST_TERMS = 2
"""A sum with fewer foreign terms is withheld."""
_UNIT = 2.0**24  # the integer that stands for 1
_LARGEST = 2.0**16  # of a feature: leaves room for the sum, and for the numbers that hide it
_BLOCK = 1 << 16  # numbers that are gathered at once; they fit the processor's cache


class ForeignSums(NamedTuple):
    """The terms of all other sites, for each node that a site wants."""

    counts: Tensor  # (wanted,) int64
    sums: Tensor  # (wanted, features) int64; zeros where they are withheld


class NeighbourTerms:
    """The terms of one site. `wanted` has the sorted ids of the nodes for which it needs those of the others."""

    def __init__(self, store: LinkedStore, *, neighbours: bool) -> None:
        """`neighbours`: whether it wants the sums of foreign neighbours too. Raises ConfigError for huge features."""
        assert store.border is not None, "its nodes have ids"
        self._store, self._border, self._neighbours = store, store.border, neighbours
        border, (senders, receivers), own = store.border, store.edge_index, torch.arange(len(store.x))
        sentence = f"partition.edges adds up features, which must stay below {_LARGEST:g}; scale them in the data"
        require(bool((store.x.abs() < _LARGEST).all()), sentence)
        self._sources = torch.cat([own, senders, border.rows])
        self._targets = torch.cat([border.ids, border.ids[receivers], border.others])
        self._scales = _UNIT * torch.bincount(self._sources).double().rsqrt()
        self._foreign = torch.unique(border.others) if neighbours else border.others[:0]
        self.wanted: Tensor = torch.unique(torch.cat([border.ids[border.rows], self._foreign]))
        self.width = store.x.shape[1]

    def digest(self) -> str:
        """A hash of all that its terms depend on."""
        parts = (self._store.x, self._sources, self._targets)
        return hashlib.sha256(b"".join(part.numpy().tobytes() for part in parts)).hexdigest()

    def counts(self, ids: Tensor) -> Tensor:
        """(ids,) the number of its terms for each of these nodes. `ids` must be sorted."""
        return torch.bincount(self._matched(ids)[0], minlength=len(ids))

    def sums(self, ids: Tensor, columns: slice = slice(None)) -> Tensor:
        """(ids, features) the sum of its terms for each of these nodes. `ids` must be sorted."""
        x = self._store.x[:, columns]
        total, step = torch.zeros(len(ids), x.shape[1], dtype=torch.int64), max(1, _BLOCK // self.width)
        places, sources = self._matched(ids)
        for at, rows in zip(torch.split(places, step), torch.split(sources, step), strict=True):
            total.index_add_(0, at, x.index_select(0, rows).double().mul_(self._scales[rows, None]).round_().long())
        return total

    def _matched(self, ids: Tensor) -> tuple[Tensor, Tensor]:
        """For each term of one of these nodes: the node's place in `ids`, and the own row that gives the term."""
        among = torch.isin(self._targets, ids)
        return torch.searchsorted(ids, self._targets[among]), self._sources[among]

    def completed(self, foreign: ForeignSums) -> LinkedStore:
        """The site's graph with S X in place of X. Foreign neighbours, if it wants them, follow its own nodes."""
        border, edge_index, own = self._border, self._store.edge_index, len(self._store.x)
        ids, order = torch.cat([border.ids, self._foreign]).sort()
        places, back = torch.searchsorted(ids, self.wanted), order.argsort()
        degrees = self.counts(ids).index_add_(0, places, foreign.counts)[back]
        total = self.sums(ids).index_add_(0, places, foreign.sums)[back]
        x = (total.double() / _UNIT * degrees.double().rsqrt()[:, None]).float()
        if self._neighbours:
            inward = torch.stack([own + torch.searchsorted(self._foreign, border.others.contiguous()), border.rows])
            edge_index = torch.cat([edge_index, inward], 1)
        else:  # later layers have only the site's own edges
            degrees = 1 + torch.bincount(edge_index[1], minlength=own)
        return replace(self._store, x=x, edge_index=edge_index, degrees=degrees, border=None)


def exchanged(stores: Sequence[LinkedStore], *, neighbours: bool, fewest: int = FEWEST_TERMS) -> list[LinkedStore]:
    """The graphs of all sites as they are after the exchange that hosts carry out."""
    sites, found = [NeighbourTerms(store, neighbours=neighbours) for store in stores], []
    for site in sites:
        others = [other for other in sites if other is not site]
        counts = sum((other.counts(site.wanted) for other in others), torch.zeros_like(site.wanted))
        sums = torch.zeros(len(site.wanted), site.width, dtype=torch.int64)
        for other in others:
            sums += other.sums(site.wanted)
        sums[counts < fewest] = 0
        found.append(site.completed(ForeignSums(counts, sums)))
    return found
