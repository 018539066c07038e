"""The graph networks `gcn`, `sage`, `gat`, `gin` and `gpr`, for nodes, links and whole graphs."""

from collections.abc import Sequence
from itertools import pairwise
from typing import ClassVar

import torch
from torch import Tensor, nn

from p2pfl.bounds import choose
from p2pfl.errors import require
from p2pfl.learn.models.graph_layers import GatLayer, GcnLayer, GinLayer, GprLayer, NodeDropout, NodeLinear, SageLayer
from p2pfl.learn.models.graph_matrices import SparseMatrix, adjacency_of, sparse_if_thin

__all__ = ["GRAPH_NETWORKS", "GraphNetwork"]

_WIDTH = 64


class GraphNetwork(nn.Module):
    """Graph layers with ReLU and dropout between them, in the parts `input`, `encoder` and `head`.

    `level` says what an example is. For `nodes`, the head is one more graph layer after those of `hidden`. For `links`,
    it is an MLP on the rows of both ends: side by side, or multiplied if `pair` is `product`. For `graphs`, the input
    is a linear layer, and the head is an MLP on the `pooling` of a graph's rows. The default is two graph layers.
    `nodes`: above 0, so many nodes have no features. Then `x` holds their numbers, and the input learns their vectors.
    """

    inner: ClassVar[type[nn.Module]]

    def __init__(  # noqa: PLR0913 - each is an option of the course file
        self,
        input_shape: Sequence[int],
        outputs: int,
        hidden: Sequence[int] = (),
        *,
        level: str = "graphs",
        nodes: int = 0,
        dropout: float = 0.5,
        pooling: str = "mean",
        pair: str = "concat",
    ) -> None:
        super().__init__()
        choose("model.parameters.level", level, ("nodes", "links", "graphs"))
        choose("model.parameters.pooling", pooling, ("mean", "sum", "max"))
        choose("model.parameters.pair", pair, ("concat", "product"))
        require(0 <= dropout < 1, f"model.parameters.dropout is {dropout}; it must lie in [0, 1)")
        self.level, self.pooling, self.pair = level, pooling, pair
        widths = list(hidden or [_WIDTH] * (1 if level == "nodes" else 2))
        self.input: nn.Module = nn.Identity()
        if nodes:
            self.input = nn.Embedding(nodes, widths[0])
        elif level == "graphs":
            self.input = nn.Linear(input_shape[-1], widths[0])
        first = input_shape[-1] if isinstance(self.input, nn.Identity) else widths[0]
        *inner, last = pairwise([first, *widths, outputs] if level == "nodes" else [first, *widths])
        layers = [*(self.inner(*each) for each in inner), self._last_layer(*last, dropout)]
        self.encoder = nn.ModuleList(layers[:-1] if level == "nodes" else layers)
        self.dropout = NodeDropout(dropout)
        self.head: nn.Module = layers[-1]
        if level != "nodes":
            width = widths[-1]
            joined = 2 * width if level == "links" and pair == "concat" else width
            self.head = nn.Sequential(
                nn.Linear(joined, width), nn.ReLU(), nn.Dropout(dropout), nn.Linear(width, outputs)
            )

    def _last_layer(self, before: int, after: int, dropout: float) -> nn.Module:
        return self.inner(before, after)

    def _features(self, x: Tensor) -> Tensor | SparseMatrix:
        """The rows that the first layer gets."""
        return sparse_if_thin(x) if isinstance(self.input, nn.Identity) else self.input(x)

    def forward(
        self,
        x: Tensor,
        edge_index: Tensor,
        batch: Tensor | None = None,
        edge_label_index: Tensor | None = None,
        degrees: Tensor | None = None,
    ) -> Tensor:
        """The outputs of all nodes, of the links `edge_label_index` (2, links), or of the graphs that `batch` numbers.

        `x`: (nodes, features). `edge_index`: (2, edges) senders and receivers. `batch`: (nodes,) each node's graph.
        `degrees`: (nodes,) for `gcn`, if `x` is S X already; later layers then use these degrees, as in FedGCN.
        """
        graph = adjacency_of(edge_index, len(x), degrees)
        first, *others = [*self.encoder, self.head] if self.level == "nodes" else self.encoder
        rows: Tensor = first(self._features(x), graph if degrees is None else None)
        for layer in others:
            rows = layer(self.dropout(rows.relu()), graph)
        if self.level == "nodes":
            return rows
        if self.level == "links":
            heads, tails = (
                rows.index_select(0, end) for end in (edge_index if edge_label_index is None else edge_label_index)
            )
            rows = heads * tails if self.pair == "product" else torch.cat([heads, tails], 1)
        else:
            rows = _pooled(rows, edge_index.new_zeros(len(rows)) if batch is None else batch, self.pooling)
        result: Tensor = self.head(rows)
        return result


def _pooled(rows: Tensor, batch: Tensor, pooling: str) -> Tensor:
    """(graphs, width) the mean, sum or maximum of each graph's rows."""
    sizes = torch.bincount(batch)
    empty = rows.new_zeros(len(sizes), rows.shape[1])
    if pooling == "max":
        return empty.scatter_reduce(0, batch[:, None].expand_as(rows), rows, "amax", include_self=False)
    sums = empty.index_add(0, batch, rows)
    return sums if pooling == "sum" else sums / sizes.clamp(min=1)[:, None]


class Gcn(GraphNetwork):
    """A graph convolutional network."""

    inner = GcnLayer


class Sage(GraphNetwork):
    """GraphSAGE with means."""

    inner = SageLayer


class Gat(GraphNetwork):
    """A graph attention network."""

    inner = GatLayer


class Gin(GraphNetwork):
    """A graph isomorphism network."""

    inner = GinLayer


class Gpr(GraphNetwork):
    """GPR-GNN: an MLP, whose outputs spread over the graph. Dropout also acts on the MLP's inputs and outputs."""

    inner = NodeLinear

    def _last_layer(self, before: int, after: int, dropout: float) -> nn.Module:
        return GprLayer(before, after, dropout)

    def _features(self, x: Tensor) -> Tensor | SparseMatrix:
        h = super()._features(x)
        return h.mapped(self.dropout) if isinstance(h, SparseMatrix) else self.dropout(h)


GRAPH_NETWORKS: dict[str, type[GraphNetwork]] = {"gcn": Gcn, "sage": Sage, "gat": Gat, "gin": Gin, "gpr": Gpr}
