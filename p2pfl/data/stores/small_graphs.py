"""The store of examples that are whole graphs, such as molecules. A batch is one graph with a component for each."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.data.dataset import Batch, Shard, widened
from p2pfl.data.schema import FieldKind
from p2pfl.data.stores.fields import Fields, Uneven, field_kind

__all__ = ["DEGREES", "EDGES", "SmallGraphs", "degree_features"]

EDGES = "edge_index"
DEGREES = 64
"""The features of a node that has only its degree. The width is fixed, so that all sites agree."""
_BATCH = "batch"


@dataclass(frozen=True, slots=True, eq=False)
class SmallGraphs:
    """Uneven fields that a batch joins instead of padding them, as a `Batch` of PyG does.

    `x` has a row for each node. `edge_index` has a row (sender, receiver) for each edge, numbered within its graph.
    """

    tensors: Mapping[str, Uneven]
    optional: frozenset[str] = frozenset({"edge_attr"})  # fields that a model need not take

    @classmethod
    def of(cls, nodes: Tensor, edges: Tensor, x: Tensor, edge_index: Tensor, edge_attr: Tensor | None) -> SmallGraphs:
        """Graphs from the rows of all of them. `nodes`, `edges`: (graphs,) the number in each."""
        by_node, by_edge = (torch.cat([counts.new_zeros(1), counts.cumsum(0)]) for counts in (nodes, edges))
        more = {} if edge_attr is None else {"edge_attr": Uneven(edge_attr, by_edge)}
        return cls({"x": Uneven(x, by_node), EDGES: Uneven(edge_index, by_edge), **more})

    @staticmethod
    def describes(kinds: Sequence[FieldKind]) -> bool:
        """Whether these are the `fields` of such a store."""
        uneven = {kind.name: kind for kind in kinds if kind.shape[:1] == (0,)}
        whole = len(uneven) == len(kinds) and "x" in uneven
        return whole and _BATCH in uneven and uneven.get(EDGES) == FieldKind(EDGES, "codes", (0, 2))

    @classmethod
    def blank(cls, kinds: Sequence[FieldKind]) -> SmallGraphs:
        """Two graphs of zeros, each with two nodes and two edges."""
        tensors = Fields.blank([kind for kind in kinds if kind.name != _BATCH], 2).tensors
        return cls({name: values for name, values in tensors.items() if isinstance(values, Uneven)})

    def __len__(self) -> int:
        return len(self.tensors["x"].offsets) - 1

    @property
    def fields(self) -> tuple[FieldKind, ...]:
        """See `Store`."""
        return (*(field_kind(name, values) for name, values in self.tensors.items()), FieldKind(_BATCH, "codes", (0,)))

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        """See `Store`. `edge_index` has the shape (2, edges), and `batch` numbers the graph of each node."""
        numbers = shard.dataset.x[rows].cpu()
        joined = {name: values.joined(numbers) for name, values in self.tensors.items()}
        inputs = {name: each if each.dtype == torch.bool else widened(each) for name, each in joined.items()}
        nodes = self.tensors["x"].lengths(numbers)
        moves = (nodes.cumsum(0) - nodes).repeat_interleave(self.tensors[EDGES].lengths(numbers))
        inputs[EDGES] = (inputs[EDGES].T + moves).contiguous()
        inputs[_BATCH] = torch.repeat_interleave(nodes)
        return Batch(inputs, widened(shard.dataset.y[rows]), len(rows), optional=self.optional, graph=True)


def degree_features(receivers: Tensor, nodes: int) -> Tensor:
    """(nodes, DEGREES) each node's degree, one-hot. All higher degrees share the last feature."""
    return torch.eye(DEGREES)[torch.bincount(receivers, minlength=nodes).clamp(max=DEGREES - 1)]
