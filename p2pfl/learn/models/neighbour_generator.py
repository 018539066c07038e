"""The generator of FedSage+, which invents the neighbours that the nodes of a subgraph have lost.

Its weights are one flat vector: the generator proper, which is sent to others, and then the parts that stay. These are
a SAGE encoder, the predictor of the number of lost neighbours, and a SAGE classifier. All draws come from a seed.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.learn.models.graph_matrices import adjacency_of

__all__ = ["EMBEDDED", "WIDTH", "GeneratedNodes", "ImpairedGraph", "NeighbourGenerator"]

WIDTH, EMBEDDED = 64, 64  # the length of an embedding, and the nodes whose embeddings are sent
_Layers = Mapping[str, Tensor]  # by name: (inputs + 1, outputs), with the bias in the last row


def _neighbours(edge_index: Tensor, nodes: int, most: int) -> Tensor:
    """(nodes, most) the first senders of each node, and -1 where it has no more."""
    senders, receivers = edge_index[:, edge_index[1].argsort(stable=True)]
    places = torch.arange(len(receivers)) - torch.searchsorted(receivers.contiguous(), receivers.contiguous())
    found, kept = torch.full((nodes, most), -1), places < most
    found[receivers[kept], places[kept]] = senders[kept]
    return found


class ImpairedGraph(NamedTuple):
    """A graph of which some nodes are hidden. Nodes keep their numbers; hidden ones lose their edges."""

    x: Tensor
    edge_index: Tensor
    kept: Tensor  # the nodes that are not hidden
    lost: Tensor  # (nodes, most) the hidden neighbours of each, and -1
    train: Tensor
    labels: Tensor  # of `train`

    @classmethod
    def of(
        cls, x: Tensor, edge_index: Tensor, train: Tensor, labels: Tensor, hidden: Tensor, most: int
    ) -> ImpairedGraph:
        """`hidden`: the nodes to hide, none of which is in `train`."""
        there = torch.ones(len(x), dtype=torch.bool).index_fill_(0, hidden, False)
        sends, receives = there[edge_index]
        lost = _neighbours(edge_index[:, receives & ~sends], len(x), most)
        return cls(x, edge_index[:, sends & receives], there.nonzero()[:, 0], lost, train, labels)


class GeneratedNodes(NamedTuple):
    """New nodes, each with one edge."""

    x: Tensor  # (new nodes, features)
    anchors: Tensor  # (new nodes,) the node that each is a neighbour of

    def added_to(self, x: Tensor, edge_index: Tensor) -> tuple[Tensor, Tensor]:
        """The features and edges of the mended graph. The new nodes come last."""
        edges = torch.stack([len(x) + torch.arange(len(self.x)), self.anchors])
        return torch.cat([x, self.x]), torch.cat([edge_index, edges, edges.flip(0)], 1)


@dataclass(frozen=True)
class NeighbourGenerator:
    """The shapes of the networks, and all that is computed with their weights."""

    features: int
    classes: int
    hidden: Sequence[int]  # the widths of the generator's layers
    most: int  # neighbours that are generated for a node

    @cached_property
    def shapes(self) -> dict[str, tuple[int, int]]:
        """The shape of each layer. A SAGE layer takes a node's row beside the mean of its neighbours."""
        widths = pairwise((WIDTH, *self.hidden, self.most * self.features))
        layers = {f"generator {at}": each for at, each in enumerate(widths)}
        layers |= {"encoder 0": (2 * self.features, WIDTH), "encoder 1": (2 * WIDTH, WIDTH), "count": (WIDTH, 1)}
        layers |= {"classifier 0": (2 * self.features, WIDTH), "classifier 1": (2 * WIDTH, self.classes)}
        return {name: (inputs + 1, outputs) for name, (inputs, outputs) in layers.items()}

    @property
    def shared(self) -> int:
        """The number of weights of the generator proper."""
        return sum(math.prod(shape) for name, shape in self.shapes.items() if name.startswith("generator"))

    def initial(self, seed: int) -> Tensor:
        """New weights, drawn as torch draws those of linear layers."""
        draws = _draws(seed)
        parts = (
            (torch.rand(math.prod(each), generator=draws) * 2 - 1) / each[0] ** 0.5 for each in self.shapes.values()
        )
        return torch.cat(list(parts))

    def layers(self, weights: Tensor) -> _Layers:
        """Views of all layers, or only of the generator's if the vector ends after it."""
        shapes = list(self.shapes.items())[: len(self.hidden) + 1 if len(weights) == self.shared else None]
        parts = torch.split(weights, [math.prod(shape) for _, shape in shapes])
        return {name: part.view(shape) for (name, shape), part in zip(shapes, parts, strict=True)}

    def loss(self, weights: Tensor, graph: ImpairedGraph, seed: int) -> Tensor:
        """The sum of the losses for the number of lost neighbours, for their features, and for the classes."""
        layers, lost = self.layers(weights), graph.lost[graph.kept]
        embeddings = _sage(layers, "encoder", graph.x, graph.edge_index)[graph.kept]
        counts, rows = _linear(layers["count"], embeddings)[:, 0], self._rows(layers, embeddings, _draws(seed))
        mended = self._chosen(rows, counts, graph.kept).added_to(graph.x, graph.edge_index)
        of_classes = functional.cross_entropy(_sage(layers, "classifier", *mended)[graph.train], graph.labels)
        return (
            functional.smooth_l1_loss(counts, (lost >= 0).sum(1).float()) + _distance(rows, graph.x, lost) + of_classes
        )

    def embedded(self, weights: Tensor, graph: ImpairedGraph, seed: int) -> Tensor:
        """(EMBEDDED, WIDTH) the embeddings of random nodes."""
        nodes = graph.kept[torch.randint(len(graph.kept), (EMBEDDED,), generator=_draws(seed))]
        return _sage(self.layers(weights), "encoder", graph.x, graph.edge_index)[nodes]

    def foreign_gradient(
        self, generator: Tensor, embeddings: Tensor, x: Tensor, edge_index: Tensor, seed: int
    ) -> Tensor:
        """The gradient of another client's generator, scored against the neighbours of random nodes of this graph."""
        draws, weights = _draws(seed), generator.detach().requires_grad_()
        nodes = torch.randint(len(x), (len(embeddings),), generator=draws)
        rows = self._rows(self.layers(weights), embeddings, draws)
        return torch.autograd.grad(_distance(rows, x, _neighbours(edge_index, len(x), self.most)[nodes]), weights)[0]

    def generated(self, weights: Tensor, x: Tensor, edge_index: Tensor, seed: int) -> GeneratedNodes:
        """The neighbours that the nodes of a whole subgraph seem to lack."""
        layers = self.layers(weights)
        embeddings = _sage(layers, "encoder", x, edge_index)
        counts = _linear(layers["count"], embeddings)[:, 0]
        return self._chosen(self._rows(layers, embeddings, _draws(seed)), counts, torch.arange(len(x)))

    def _rows(self, layers: _Layers, embeddings: Tensor, draws: torch.Generator) -> Tensor:
        """(nodes, most, features)"""
        rows = embeddings + torch.randn(embeddings.shape, generator=draws)
        for at in range(len(self.hidden)):
            rows = _linear(layers[f"generator {at}"], rows).relu()
        return _linear(layers[f"generator {len(self.hidden)}"], rows).tanh().view(-1, self.most, self.features)

    def _chosen(self, rows: Tensor, counts: Tensor, nodes: Tensor) -> GeneratedNodes:
        wanted = torch.arange(self.most) < counts.detach().round()[:, None]
        return GeneratedNodes(rows[wanted], nodes[wanted.nonzero()[:, 0]])


def _draws(seed: int) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def _linear(layer: Tensor, rows: Tensor) -> Tensor:
    return torch.addmm(layer[-1], rows, layer[:-1])


def _sage(layers: _Layers, name: str, x: Tensor, edge_index: Tensor) -> Tensor:
    mean = adjacency_of(edge_index, len(x)).mean
    rows = _linear(layers[f"{name} 0"], torch.cat([x, mean @ x], 1)).relu()
    return _linear(layers[f"{name} 1"], torch.cat([rows, mean @ rows], 1))


def _distance(rows: Tensor, x: Tensor, wanted: Tensor) -> Tensor:
    """The mean squared distance of generated rows to the nearest of the `wanted` nodes, where a node has any."""
    some = (wanted >= 0).any(1)
    rows, wanted = rows[some], wanted[some]
    real = x[wanted.clamp(min=0)]
    squares = rows.square().sum(2, keepdim=True) - 2 * rows @ real.mT + real.square().sum(2)[:, None]
    nearest = squares.masked_fill(wanted[:, None] < 0, math.inf).amin(2)
    return nearest.sum() / max(nearest.numel(), 1)
