"""The sparse matrices of graph networks: adjacencies, and features of which few are not zero.

A matrix and its transpose are made once for each tensor of edges or features, and live as long as that tensor. So a
client that trains on the same graph in every step pays for them once.
"""

from collections.abc import Callable
from copy import copy
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.weak import WeakIdKeyDictionary

from p2pfl.modules.internals import internal

__all__ = ["Adjacency", "SparseMatrix", "adjacency_of", "projected", "sparse_if_thin"]

_THIN = 0.1  # features count as sparse up to this share of numbers that are not zero
_MADE: Any = WeakIdKeyDictionary()  # by tensor: a key, and what was made of the tensor


class SparseMatrix:
    """A constant matrix in compressed rows (CSR). `matrix @ dense` has a gradient for `dense`."""

    def __init__(self, rows: Tensor, columns: Tensor, values: Tensor, shape: tuple[int, int]) -> None:
        """Entries at the same place add up."""
        self._order = order = rows.argsort(stable=True)
        self.shape = shape
        self._rows, self._columns, self._values = rows[order], columns[order], values[order]
        self._starts = torch.searchsorted(self._rows, torch.arange(shape[0], device=rows.device))

    @cached_property
    def transposed(self) -> SparseMatrix:
        """The transpose, which the backward pass multiplies by."""
        return SparseMatrix(self._columns, self._rows, self._values, (self.shape[1], self.shape[0]))

    def mapped(self, change: Callable[[Tensor], Tensor]) -> SparseMatrix:
        """A matrix with other values at the same places. Neither it nor its transpose is sorted again."""
        transposed = copy(self.transposed)
        changed = copy(self)
        changed._values, changed.transposed = change(self._values), transposed
        transposed._values = changed._values[transposed._order]
        vars(transposed).pop("transposed", None)  # it would have the old values
        return changed

    def __matmul__(self, dense: Tensor) -> Tensor:
        product: Tensor = _SparseProduct.apply(dense, self)
        return product

    def times(self, dense: Tensor) -> Tensor:
        """The product without a gradient. Each row is added up in one order, whatever the number of threads."""
        weights, table = self._values.to(dense.dtype), dense.detach().contiguous()
        return functional.embedding_bag(self._columns, table, self._starts, mode="sum", per_sample_weights=weights)


class _SparseProduct(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, dense: Tensor, matrix: SparseMatrix) -> Tensor:
        ctx.matrix = matrix
        return matrix.times(dense)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return ctx.matrix.transposed @ gradients[0], None


class Adjacency:
    """The matrices of one graph. Each is made when a layer first asks for it."""

    def __init__(self, edge_index: Tensor, nodes: int, degrees: Tensor | None = None) -> None:
        """`edge_index`: (2, edges) senders and receivers. `degrees`: with the self-loop, if edges are missing here."""
        self.nodes = nodes
        self._senders, self._receivers = edge_index.clone()  # a view would keep the tensor alive, and so this object
        self._degrees = degrees

    @cached_property
    def looped(self) -> tuple[Tensor, Tensor]:
        """Senders and receivers, with exactly one self-loop for each node."""
        apart, own = self._senders != self._receivers, torch.arange(self.nodes, device=self._senders.device)
        return torch.cat([self._senders[apart], own]), torch.cat([self._receivers[apart], own])

    @cached_property
    def normalised(self) -> SparseMatrix:
        """The adjacency with self-loops, each entry divided by the roots of both degrees."""
        senders, receivers = self.looped
        degrees = torch.bincount(receivers, minlength=self.nodes) if self._degrees is None else self._degrees
        roots = degrees.float().rsqrt()
        return SparseMatrix(receivers, senders, roots[senders] * roots[receivers], (self.nodes, self.nodes))

    @cached_property
    def mean(self) -> SparseMatrix:
        """The matrix that gives each node the mean of its neighbours."""
        shares = 1 / torch.bincount(self._receivers, minlength=self.nodes)[self._receivers]
        return SparseMatrix(self._receivers, self._senders, shares, (self.nodes, self.nodes))

    @cached_property
    def total(self) -> SparseMatrix:
        """The matrix that gives each node the sum of its neighbours."""
        ones = torch.ones(len(self._senders), device=self._senders.device)
        return SparseMatrix(self._receivers, self._senders, ones, (self.nodes, self.nodes))


def adjacency_of(edge_index: Tensor, nodes: int, degrees: Tensor | None = None) -> Adjacency:
    """The matrices of a tensor of edges: the same object for as long as the tensor is unchanged."""
    found: Adjacency = _once(edge_index, (nodes, id(degrees)), lambda: Adjacency(edge_index, nodes, degrees))
    return found


def sparse_if_thin(x: Tensor) -> Tensor | SparseMatrix:
    """Features (nodes, width) as a sparse matrix if few are not zero, and if they need no gradient."""

    def make() -> SparseMatrix | None:
        if int(x.count_nonzero()) > _THIN * x.numel():
            return None
        rows, columns = x.nonzero(as_tuple=True)
        return SparseMatrix(rows, columns, x[rows, columns], (len(x), x.shape[1]))

    found: SparseMatrix | None = None if x.requires_grad else _once(x, (), make)
    return x if found is None else found


def projected(x: Tensor | SparseMatrix, layer: nn.Linear) -> Tensor:
    """A linear layer applied to dense or sparse rows."""
    if isinstance(x, Tensor):
        return functional.linear(x, layer.weight, layer.bias)
    product, bias = x @ layer.weight.T, getattr(layer, "bias", None)
    return product if bias is None else product + bias


def _once(tensor: Tensor, key: tuple[int, ...], make: Callable[[], Any]) -> Any:
    if tensor.is_inference():  # has no version, so a change would go unnoticed
        return make()
    key, found = (*key, internal(tensor, "_version")), _MADE.get(tensor)
    if found is None or found[0] != key:
        found = _MADE[tensor] = key, make()
    return found[1]
