"""The edges of a graph as its source gives them: with their directions, loops, repeats and values."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

import torch
from torch import Tensor

from p2pfl.data.schema import FieldKind

__all__ = ["GivenEdges", "both_ways"]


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
class GivenEdges:
    """Edges in the order of their source."""

    index: Tensor  # (2, edges) senders and receivers
    values: Mapping[str, Tensor] = field(default_factory=dict)  # by the names in EDGE_VALUES, a row for each edge
    links: Tensor | None = None  # (edges,) if examples are links: the one that each edge would give away, or -1
    undirected: bool = False  # whether the model gets them `both_ways`; then there are no values

    @cached_property
    def edge_index(self) -> Tensor:
        """The edges that the model gets."""
        return both_ways(self.index) if self.undirected else self.index

    @property
    def fields(self) -> tuple[FieldKind, ...]:
        """The kinds of the values, sorted by name."""
        return tuple(
            FieldKind(name, "numbers" if each.is_floating_point() else "codes", (0, *each.shape[1:]))
            for name, each in sorted(self.values.items())
        )

    def take(self, kept: Tensor) -> GivenEdges:
        """The edges for which `kept` is true."""
        values = {name: each[kept] for name, each in self.values.items()}
        links = None if self.links is None else self.links[kept]
        return replace(self, index=self.index[:, kept], values=values, links=links)

    def renumbered(self, rows: Tensor) -> GivenEdges:
        """The same edges between other numbers. `rows`: (nodes,) each new number, or -1 for a node that is left out."""
        index = rows[self.index]
        return replace(self, index=index).take((index >= 0).all(0))

    def of_links(self, rows: Tensor) -> GivenEdges:
        """The edges of these examples, and those that belong to no example."""
        assert self.links is not None, "examples are links"
        return self.take((self.links < 0) | torch.isin(self.links, rows))

    def for_model(self, names: Collection[str], *, undirected: bool) -> GivenEdges:
        """The edges with only these values."""
        values = {name: each for name, each in self.values.items() if name in names and not undirected}
        return replace(self, values=values, undirected=undirected or self.undirected)
