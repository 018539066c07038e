"""The graph networks `gcn`, `sage`, `gat`, `gin` and `gpr`, for nodes, links and whole graphs.

Each of their layers maps the rows of all nodes and their adjacency to new rows.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import ClassVar

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.bounds import choose
from p2pfl.errors import require
from p2pfl.learn.models.graph_matrices import Adjacency, SparseMatrix, adjacency_of, projected, sparse_if_thin

__all__ = ["GRAPH_NETWORKS", "GatLayer", "GcnLayer", "GinLayer", "GprLayer", "GraphNetwork", "SageLayer"]

_WIDTH = 64
_STEPS, _TELEPORT = 10, 0.1  # of GPR-GNN


class GcnLayer(nn.Module):
    """S H W + b. T. Kipf, M. Welling: "Semi-Supervised Classification with Graph Convolutional Networks", ICLR 2017,
    https://arxiv.org/abs/1609.02907.
    """

    def __init__(self, before: int, after: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(before, after))  # a sparse product would copy it from (after, before)
        self.bias = nn.Parameter(torch.empty(after))
        self.reset_parameters()

    def reset_parameters(self) -> None:
        """Draw new weights."""
        nn.init.xavier_uniform_(self.weight)
        nn.init.zeros_(self.bias)

    def forward(self, h: Tensor | SparseMatrix, graph: Adjacency | None) -> Tensor:
        """(nodes, after). Without a graph, `h` is S H already."""
        rows = h @ self.weight
        return (rows if graph is None else graph.normalised @ rows) + self.bias


class SageLayer(nn.Module):
    """H W1 + (mean of the neighbours) W2 + b. W. Hamilton, R. Ying, J. Leskovec: "Inductive Representation Learning on
    Large Graphs", NeurIPS 2017, https://arxiv.org/abs/1706.02216. Deviation: rows are not scaled to length one.
    """

    def __init__(self, before: int, after: int) -> None:
        super().__init__()
        self.own = nn.Linear(before, after)
        self.neighbours = nn.Linear(before, after, bias=False)

    def forward(self, h: Tensor | SparseMatrix, graph: Adjacency) -> Tensor:
        """(nodes, after)"""
        return projected(h, self.own) + graph.mean @ projected(h, self.neighbours)


class GatLayer(nn.Module):
    """A sum of H W over a node and its neighbours, weighted by one head of attention. P. Veličković et al.: "Graph
    Attention Networks", ICLR 2018, https://arxiv.org/abs/1710.10903.
    """

    def __init__(self, before: int, after: int) -> None:
        super().__init__()
        self.linear = _Glorot(before, after, bias=False)
        self.attention = _Glorot(after, 2, bias=False)  # a node's score as a sender, and as a receiver
        self.bias = nn.Parameter(torch.zeros(after))

    def forward(self, h: Tensor | SparseMatrix, graph: Adjacency) -> Tensor:
        """(nodes, after)"""
        senders, receivers = graph.looped
        rows = projected(h, self.linear)
        sending, receiving = self.attention(rows).unbind(1)
        scores = functional.leaky_relu(sending.index_select(0, senders) + receiving.index_select(0, receivers), 0.2)
        highest = scores.new_full((graph.nodes,), -math.inf).scatter_reduce(0, receivers, scores.detach(), "amax")
        weights = (scores - highest[receivers]).exp()
        messages = rows.index_select(0, senders) * weights[:, None]
        sums = messages.new_zeros(rows.shape).index_add(0, receivers, messages)
        return sums / weights.new_zeros(graph.nodes).index_add(0, receivers, weights)[:, None] + self.bias


class GinLayer(nn.Module):
    """Linear, batch norm, ReLU and linear, applied to H + the sum of the neighbours. K. Xu et al.: "How Powerful are
    Graph Neural Networks?", ICLR 2019, https://arxiv.org/abs/1810.00826.
    """

    def __init__(self, before: int, after: int) -> None:
        super().__init__()
        self.first = nn.Linear(before, after, bias=False)  # the norm would remove a bias
        self.norm = nn.BatchNorm1d(after)
        self.second = nn.Linear(after, after)

    def forward(self, h: Tensor | SparseMatrix, graph: Adjacency) -> Tensor:
        """(nodes, after)"""
        rows = projected(h, self.first)
        rows, norm = rows + graph.total @ rows, self.norm
        if len(rows) == 1:  # a batch that is one atom has no statistics of its own
            rows = functional.batch_norm(rows, norm.running_mean, norm.running_var, norm.weight, norm.bias)
        else:
            rows = norm(rows)
        result: Tensor = self.second(rows.relu())
        return result


class NodeDropout(nn.Dropout):
    """Dropout by uniform numbers, which a CPU draws several times as fast as torch's Bernoulli numbers."""

    def forward(self, rows: Tensor) -> Tensor:
        if not (self.training and self.p):
            return rows
        return rows * torch.rand(rows.shape, device=rows.device).ge_(self.p).div_(1 - self.p).to(rows.dtype)


class NodeLinear(nn.Linear):
    """A linear layer in the place of a graph layer. It ignores the edges."""

    def forward(self, h: Tensor | SparseMatrix, graph: Adjacency | None = None) -> Tensor:
        """(nodes, after)"""
        return projected(h, self)


class GprLayer(nn.Module):
    """The sum of gamma_k S^k Z for k = 0 to 10, where Z = H W + b and gamma is learned. E. Chien et al.: "Adaptive
    Universal Generalized PageRank Graph Neural Network", ICLR 2021, https://arxiv.org/abs/2006.07988.
    `dropout` acts on Z.
    """

    def __init__(self, before: int, after: int, dropout: float = 0.0) -> None:
        super().__init__()
        self.linear = nn.Linear(before, after)
        self.dropout = NodeDropout(dropout)
        staying = (1 - _TELEPORT) ** torch.arange(_STEPS + 1.0)
        self.gamma = nn.Parameter(torch.cat([_TELEPORT * staying[:-1], staying[-1:]]))

    def forward(self, h: Tensor | SparseMatrix, graph: Adjacency) -> Tensor:
        """(nodes, after)"""
        rows = self.dropout(projected(h, self.linear))
        total: Tensor = self.gamma[0] * rows
        for gamma in self.gamma[1:]:
            rows = graph.normalised @ rows
            total = total + gamma * rows
        return total


class _Glorot(nn.Linear):
    def reset_parameters(self) -> None:
        nn.init.xavier_uniform_(self.weight)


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
