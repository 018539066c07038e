"""Reads objects of PyTorch Geometric, without importing it: one graph, or many graphs that are each an example."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pfl.data.arrays.from_arrays import features_of, labelled
from p2pfl.data.dataset import Dataset
from p2pfl.data.graphs.edges import given_names
from p2pfl.data.graphs.link_splits import SPLIT_ARRAYS, of_link_split
from p2pfl.data.specs import DataSpec
from p2pfl.data.stores.fields import Uneven, field_kind
from p2pfl.data.stores.small_graphs import EDGES, SmallGraphs, degree_features
from p2pfl.data.unused import with_notes
from p2pfl.errors import require

__all__ = ["graph_parts", "link_split", "members_of", "read_graph_objects", "read_link_split", "single_graph"]


_READ = ("x", "y", "edge_index", "train_mask", "test_mask", "common_ids")
_WITHOUT_USE = ("val_mask",)  # these nodes are in neither part


def single_graph(value: Any) -> Any:
    """The `Data` that a value is, or that a data set of one graph holds; None for any other value."""
    classes = {(each.__module__.partition(".")[0], each.__name__) for each in type(value).__mro__}
    if ("torch_geometric", "Dataset") in classes and len(value) == 1:
        return single_graph(value[0])
    return value if ("torch_geometric", "Data") in classes else None


def members_of(name: str, graph: Any, spec: DataSpec, besides: Sequence[str] = ()) -> dict[str, Any]:
    """The arrays of a graph, as in an .npz file. Raises ConfigError for tensors that no model would get.

    `besides`: further names that the caller reads.
    """
    tensors = {key: value for key, value in graph.items() if isinstance(value, Tensor) and key not in spec.drop}
    known = (*_READ, *_WITHOUT_USE, *["edge_type"] * (spec.task == "links"), *given_names(tensors, spec), *besides)
    unused = [key for key in tensors if key not in known]
    sentence = f"{name} gives a graph with {', '.join(unused)}, but models of one graph get only x and the edges"
    require(not unused, f"{sentence}; list the others in data.drop")
    require("edge_index" in tensors, f"{name} gives a graph without edge_index; add its edges")
    members = {key: value.detach().to_dense().cpu().numpy() for key, value in tensors.items()}
    return members | {"num_nodes": graph.num_nodes}


def link_split(value: Any) -> Sequence[Any]:
    """The graphs that PyG's `RandomLinkSplit` has made, also as the transform of a data set. Else empty."""
    if _of_pyg(value) and hasattr(value, "indices") and len(value) == 1:
        value = value[0]
    are_graphs = isinstance(value, tuple | list) and len(value) in (2, 3) and all(map(_is_graph, value))
    has_links = are_graphs and any(name in value[0] for name in SPLIT_ARRAYS)
    return value if has_links else ()


def read_link_split(name: str, parts: Sequence[Any], spec: DataSpec) -> Dataset:
    """The data set in the result of `link_split`: the first graph is for training, and the last one for testing."""
    plain = all(single_graph(each) is not None for each in parts)
    require(plain, f"{name} gives a {type(parts[0]).__name__}; give a `Data` for each part, as from to_homogeneous()")
    train, test = (members_of(name, each, spec, SPLIT_ARRAYS) for each in (parts[0], parts[-1]))
    dataset = of_link_split(Path(name), train, test, features_of(Path(name), train["x"]) if "x" in train else None)
    note = "the second of the three graphs is not used (the first is for training, and the last for testing)"
    return with_notes(dataset, note) if len(parts) == 3 else dataset


def graph_parts(value: Any) -> list[Sequence[Any]]:
    """The graphs for training, and perhaps those for testing. Empty if `value` holds anything else, or a single graph.

    Each part is a list of `Data`, a data set of PyG, or its `DataLoader`.
    """
    parts = list(value) if isinstance(value, tuple | list) and len(value) == 2 and not _is_graph(value[0]) else [value]
    parts = [part.dataset if _of_pyg(part) and hasattr(part, "collate_fn") else part for part in parts]
    listed = all(isinstance(part, list | tuple) or (_of_pyg(part) and hasattr(part, "indices")) for part in parts)
    graphs = listed and all(len(part) and _is_graph(part[0]) for part in parts) and sum(map(len, parts)) > 1
    return parts if graphs else []


def _of_pyg(value: Any) -> bool:
    return any(each.__module__.startswith("torch_geometric.") for each in type(value).__mro__)


def _is_graph(value: Any) -> bool:
    return _of_pyg(value) and hasattr(value, "node_stores")


def read_graph_objects(name: str, parts: Sequence[Sequence[Any]], spec: DataSpec) -> Dataset:
    """The data set in the result of `graph_parts`. All tensors but `y` are fields, unless `spec.drop` lists them."""
    graphs = [_fields(f"{name}: graph {at}", each, spec) for at, each in enumerate(g for part in parts for g in part)]
    forms = [sorted(str(field_kind(key, Uneven(values, values))) for key, values in each.items()) for each in graphs]
    widths = [len(each["y"]) for each in graphs]
    odd = next((at for at in range(len(graphs)) if forms[at] != forms[0] or widths[at] != widths[0]), 0)
    unlike = f"{name}: graph {odd} has {', '.join(forms[odd])}, but graph 0 has {', '.join(forms[0])}"
    require(not odd, f"{unlike}; give all graphs the same tensors, and the same number of labels")
    labels = np.stack([each.pop("y").numpy() for each in graphs])
    labels = labels[:, 0] if labels.shape[1] == 1 else labels
    store = SmallGraphs({key: Uneven.of([each[key] for each in graphs]) for key in sorted(graphs[0])}, frozenset())
    rows, gaps = torch.arange(len(graphs)), np.isnan(labels)
    if labels.ndim == 1 or spec.task == "regression" or not gaps.any():
        return replace(labelled(Path(name), rows, labels, len(parts[0]), spec), store=store)
    dataset = labelled(Path(name), rows, np.where(gaps, 0, labels), len(parts[0]), replace(spec, task="multilabel"))
    return replace(dataset, y=dataset.y.masked_fill(torch.from_numpy(gaps), torch.nan), store=store)


def _fields(which: str, graph: Any, spec: DataSpec) -> dict[str, Tensor]:
    """The tensors of one graph, each with an axis along which graphs are joined."""
    single = _is_graph(graph) and not hasattr(graph, "node_types")
    require(single, f"{which} is a {type(graph).__name__}; give a `Data` for each example")
    found = {
        key: (each.detach().float() if each.is_floating_point() else each).cpu().reshape(each.shape or (1,))
        for key, each in graph.to_dict().items()
        if isinstance(each, Tensor) and key not in spec.drop
    }
    edges = found.get(EDGES, torch.empty(0))
    linked = edges.dim() == 2 and len(edges) == 2 and not edges.is_floating_point()
    require(linked, f"{which} has no edge_index of shape (2, edges); give it one, which may be empty")
    require("y" in found, f"{which} has no tensor y; give it the label of the whole graph")
    others = [key for key in found if key in ("batch", "face") or ("index" in key and key != EDGES)]
    require(not others, f"{which} has {others[:1]}, which cannot be joined to a batch here; list it in data.drop")
    nodes = len(found["x"]) if "x" in found else int(graph.num_nodes)
    within = nodes > 0 and bool(((edges >= 0) & (edges < nodes)).all())
    require(within, f"{which} has {nodes} nodes; give it at least one, and number them from 0 in edge_index")
    broken = [key for key, each in found.items() if key != "y" and not bool(each.isfinite().all())]
    require(not broken, f"{which} has a value in {broken[:1]} that is not a finite number; remove the graph")
    x = found["x"] if "x" in found else degree_features(edges[1], nodes)
    return found | {"x": x, EDGES: edges.T, "y": found["y"].flatten()}
