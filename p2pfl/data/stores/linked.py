"""The store of one graph, as far as its holder knows it. The examples are its nodes, or its links."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from functools import cached_property

import torch
from torch import Tensor

from p2pfl.data.dataset import Batch, Border, Shard, widened
from p2pfl.data.schema import EDGES, PAIRS, FieldKind, level_of
from p2pfl.data.stores.fields import Uneven

__all__ = ["NO_LINK", "LinkedStore", "both_ways"]

NO_LINK = "(no link)"
"""The name of the class of drawn non-links. It is the first one."""


def both_ways(edges: Tensor) -> Tensor:
    """(2, edges) each edge once in each direction, without loops, sorted.

    >>> both_ways(torch.tensor([[0, 1, 2], [1, 0, 2]])).tolist()
    [[0, 1], [1, 0]]
    """
    nodes = int(edges.max()) + 1 if edges.numel() else 1
    one, other = edges[:, edges[0] != edges[1]]
    numbers = torch.unique(torch.cat([one * nodes + other, other * nodes + one]))
    return torch.stack([numbers // nodes, numbers % nodes])


@dataclass(frozen=True, eq=False)
class LinkedStore:
    """A graph. Every batch has the same tensors unless neighbours are drawn, so a model can keep what it derives."""

    x: Tensor  # (nodes, features) float32; or (nodes,) their numbers, if they have no features
    edge_index: Tensor  # (2, edges) senders and receivers of messages
    _: KW_ONLY
    pairs: Tensor | None = None  # (2, examples) the ends of each example, if examples are links
    negatives: int = 0  # non-links for each link; they follow all links, in the same order
    nodes: int = 0  # the number of all nodes at all holders, if they have no features
    listed: bool = True  # whether the source lists the nodes; if not, their numbers follow from its links
    border: Border | None = None  # the edges to the nodes of others
    degrees: Tensor | None = None  # (nodes,) with FedGCN, for the later layers; then x holds S X
    neighbours: tuple[int, ...] = ()  # for each layer, the neighbours that a training step draws; empty: it uses all

    @classmethod
    def blank(cls, fields: Sequence[FieldKind]) -> LinkedStore:
        """Two linked nodes with these fields, and two examples."""
        edges, (width,) = torch.tensor([[0, 1], [1, 0]]), fields[0].shape
        pairs = edges if level_of(fields) == "links" else None
        if fields[0].holds == "codes":
            return cls(torch.zeros(2, dtype=torch.int64), edges, pairs=pairs, nodes=width)
        return cls(torch.zeros(2, width), edges, pairs=pairs)

    @property
    def fields(self) -> tuple[FieldKind, ...]:
        """See `Store`. For nodes without features, the width of `x` is their number, as if they were one-hot."""
        x = FieldKind("x", "codes", (self.nodes,)) if self.nodes else FieldKind("x", "numbers", (self.x.shape[1],))
        return (x, EDGES) if self.pairs is None else (x, EDGES, PAIRS)

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        """See `Store`."""
        numbers, targets = shard.dataset.x[rows].cpu(), widened(shard.dataset.y[rows])
        x, edge_index, places = self.x, self.edge_index, numbers if self.pairs is None else self.pairs[:, numbers]
        if self.neighbours and seed is not None:
            reached, edge_index = self._drawn(torch.unique(places), torch.Generator().manual_seed(seed))
            x, edge_index, places = (
                x[reached],
                *(torch.searchsorted(reached, each.contiguous()) for each in (edge_index, places)),
            )
        inputs = {"x": x, "edge_index": edge_index} | ({} if self.degrees is None else {"degrees": self.degrees})
        if self.pairs is None:
            return Batch(inputs, targets, len(rows), places=places, graph=True)
        return Batch(inputs | {PAIRS.name: places}, targets, len(rows), graph=True)

    @cached_property
    def _senders(self) -> Uneven:
        """The neighbours of each node."""
        senders, receivers = self.edge_index
        offsets = torch.bincount(receivers + 1, minlength=len(self.x) + 1).cumsum(0)
        return Uneven(senders[receivers.argsort(stable=True)], offsets)

    def _drawn(self, reached: Tensor, generator: torch.Generator) -> tuple[Tensor, Tensor]:
        """The sorted nodes and the edges that are reached from some nodes. Each node draws once, without repeats."""
        fresh, edges = reached, []
        for most in self.neighbours:
            counts, senders = self._senders.lengths(fresh), self._senders.joined(fresh)
            receivers, order = fresh.repeat_interleave(counts), torch.randperm(len(senders), generator=generator)
            order = order[receivers[order].argsort(stable=True)]
            kept = order[torch.arange(len(order)) - (counts.cumsum(0) - counts).repeat_interleave(counts) < most]
            edges.append(torch.stack([senders[kept], receivers[kept]]))
            fresh = torch.unique(senders[kept])
            fresh = fresh[~torch.isin(fresh, reached)]
            reached = torch.cat([reached, fresh])
        return reached.sort().values, torch.cat(edges, 1)
