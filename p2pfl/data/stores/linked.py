"""The store of one graph, as far as its holder knows it. The examples are its nodes, or its links."""

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import cached_property

import torch
from torch import Tensor

from p2pfl.data.dataset import Batch, Border, Shard, widened
from p2pfl.data.given_edges import GivenEdges, both_ways
from p2pfl.data.schema import EDGE_VALUES, EDGES, NO_LINK, PAIRS, FieldKind, level_of
from p2pfl.data.stores.fields import Uneven

__all__ = ["NO_LINK", "LinkedStore", "both_ways"]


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
    given: GivenEdges | None = None  # the origin of `edge_index`, unless that is a plain list of undirected edges
    tested: GivenEdges | None = None  # the edges for the test links, if the source gives them edges of their own
    complete_from: int | None = None  # the examples from this one on come with their non-links, so none are drawn
    lines: Tensor | None = None  # (links,) the place of each in its source, if they have been sorted
    node_hash: str = ""  # see `DataSchema`

    @classmethod
    def blank(cls, fields: Sequence[FieldKind]) -> LinkedStore:
        """Two linked nodes with these fields, and two examples."""
        edges, (width,) = torch.tensor([[0, 1], [1, 0]]), fields[0].shape
        pairs = edges if level_of(fields) == "links" else None
        values = {
            each.name: torch.ones(2, *each.shape[1:])
            if each.holds == "numbers"
            else torch.zeros(2, *each.shape[1:], dtype=torch.int64)
            for each in fields
            if each.name in EDGE_VALUES
        }
        store = cls(torch.zeros(2, width), edges, pairs=pairs, given=GivenEdges(edges, values))
        return replace(store, x=torch.zeros(2, dtype=torch.int64), nodes=width) if fields[0].holds == "codes" else store

    @property
    def fields(self) -> tuple[FieldKind, ...]:
        """See `Store`. For nodes without features, the width of `x` is their number, as if they were one-hot."""
        x = FieldKind("x", "codes", (self.nodes,)) if self.nodes else FieldKind("x", "numbers", (self.x.shape[1],))
        values = () if self.given is None else self.given.fields
        return (x, EDGES, *values) if self.pairs is None else (x, EDGES, PAIRS, *values)

    def with_edges(self, given: GivenEdges, tested: GivenEdges | None = None) -> LinkedStore:
        """The same nodes and examples with these edges."""
        return replace(self, edge_index=given.edge_index, given=given, tested=tested)

    def with_links(self, rows: Tensor) -> LinkedStore:
        """The graph in which, of all its examples, only these carry messages. Drawn non-links never do."""
        assert self.pairs is not None, "its examples are links"
        if self.given is not None:
            return self.with_edges(self.given.of_links(rows), self.tested and self.tested.of_links(rows))
        links = self.pairs.shape[1] // (1 + self.negatives)
        return replace(self, edge_index=both_ways(self.pairs[:, rows[rows < links]]))

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        """See `Store`."""
        numbers, targets = shard.dataset.x[rows].cpu(), widened(shard.dataset.y[rows])
        x, places = self.x, numbers if self.pairs is None else self.pairs[:, numbers]
        edge_index, values = self._edges_for(shard, rows)
        if self.neighbours and seed is not None:
            reached, drawn = self._drawn(torch.unique(places), torch.Generator().manual_seed(seed))
            edge_index, values = self.edge_index[:, drawn], {name: each[drawn] for name, each in values.items()}
            x, edge_index, places = (
                x[reached],
                *(torch.searchsorted(reached, each.contiguous()) for each in (edge_index, places)),
            )
        inputs = {"x": x, "edge_index": edge_index, **values}
        inputs |= {} if self.degrees is None else {"degrees": self.degrees}
        if self.pairs is None:
            return Batch(inputs, targets, len(rows), places=places, graph=True)
        return Batch(inputs | {PAIRS.name: places}, targets, len(rows), graph=True)

    def _edges_for(self, shard: Shard, rows: Tensor) -> tuple[Tensor, dict[str, Tensor]]:
        """The edges that carry messages for some rows, which are all of one part, and the values of these edges."""
        dataset, given = shard.dataset, self.given
        if self.tested is not None and bool(torch.isin(rows[:1].cpu(), dataset.test_indices.cpu()).any()):
            return self.tested.edge_index, dict(self.tested.values)
        if given is None:
            return self.edge_index, {}
        values = dict(given.values)
        if "edge_type" in values and given.links is not None and self.tested is None:
            # These are the classes, which are numbered anew when sites agree on them.
            values["edge_type"] = dataset.y.cpu()[given.links] - int(dataset.classes[0] == NO_LINK)
        return self.edge_index, values

    @cached_property
    def _incoming(self) -> Uneven:
        """The numbers of the edges that end at each node."""
        receivers = self.edge_index[1]
        offsets = torch.bincount(receivers + 1, minlength=len(self.x) + 1).cumsum(0)
        return Uneven(receivers.argsort(stable=True), offsets)

    def _drawn(self, reached: Tensor, generator: torch.Generator) -> tuple[Tensor, Tensor]:
        """The sorted nodes and the numbers of the edges that are reached from some nodes. Each node draws once."""
        fresh, edges = reached, []
        for most in self.neighbours:
            counts, incoming = self._incoming.lengths(fresh), self._incoming.joined(fresh)
            receivers, order = fresh.repeat_interleave(counts), torch.randperm(len(incoming), generator=generator)
            order = order[receivers[order].argsort(stable=True)]
            kept = order[torch.arange(len(order)) - (counts.cumsum(0) - counts).repeat_interleave(counts) < most]
            edges.append(incoming[kept])
            fresh = torch.unique(self.edge_index[0, incoming[kept]])
            fresh = fresh[~torch.isin(fresh, reached)]
            reached = torch.cat([reached, fresh])
        return reached.sort().values, torch.cat(edges)
