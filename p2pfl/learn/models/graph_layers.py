"""The layers of graph networks. Each maps the rows of all nodes and their adjacency to new rows."""

import math

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.learn.models.graph_matrices import Adjacency, SparseMatrix, projected

__all__ = ["GatLayer", "GcnLayer", "GinLayer", "GprLayer", "NodeDropout", "NodeLinear", "SageLayer"]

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
