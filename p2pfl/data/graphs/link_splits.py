"""Reads links that PyG's `RandomLinkSplit` has divided: each part has its own examples, and its own edges."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.dataset import Dataset
from p2pfl.data.graphs.edges import read_given_edges, read_rows_of_edges
from p2pfl.data.graphs.links import labelled_links, links_of_edges, store_of_links
from p2pfl.data.schema import NO_LINK
from p2pfl.errors import require

__all__ = ["SPLIT_ARRAYS", "of_link_split"]

_PREFIXES = ("", "pos_", "neg_")  # the last two with split_labels=True
SPLIT_ARRAYS = tuple(f"{prefix}edge_label{end}" for prefix in _PREFIXES for end in ("", "_index"))


def of_link_split(path: Path, train: Mapping[str, Any], test: Mapping[str, Any], x: Tensor | None) -> Dataset:
    """The links in the arrays of two graphs. `x`: the features of their nodes. Raises ConfigError.

    Floats in `edge_label` tell links (1) from non-links (0). Integers are classes.
    """
    nodes = int(train["num_nodes"]) if x is None else len(x)
    same = np.array_equal(train.get("x", nodes), test.get("x", test["num_nodes"]))
    require(same, f"{path} gives graphs with different nodes; give the parts of one graph")
    (trained, first), (tested, second) = (_examples(path, part, nodes) for part in (train, test))
    pairs, labels = torch.from_numpy(np.concatenate([trained, tested], axis=1)), np.concatenate([first, second])
    given, for_test = (read_given_edges(path, part, nodes) for part in (train, test))
    require(given.fields == for_test.fields, f"{path} gives graphs with different tensors; give the parts of one graph")
    given, for_test = (links_of_edges(each, pairs[:, : len(first)]) for each in (given, for_test))
    store = replace(store_of_links(nodes, pairs, x, listed=True), given=given, tested=for_test)
    if labels.dtype.kind != "f":
        return labelled_links(path.stem, store, labels, len(first))
    other = f"{path}: edge_label has floats other than 0 and 1; give classes as integers"
    require(bool(np.isin(labels, (0, 1)).all()), other)
    if labels.all():
        return labelled_links(path.stem, store, np.full(len(labels), "link"), len(first))
    store = replace(store, complete_from=len(first) if first.all() else 0)
    return labelled_links(path.stem, store, np.where(labels == 1, "link", NO_LINK), len(first))


def _examples(path: Path, part: Mapping[str, Any], nodes: int) -> tuple[npt.NDArray[np.int64], npt.NDArray[Any]]:
    """The ends and the labels of the examples of one part."""
    pairs, labels = [], []
    for name in (f"{prefix}edge_label" for prefix in _PREFIXES):
        if f"{name}_index" in part:
            pairs.append(read_rows_of_edges(path, part[f"{name}_index"], nodes))
            labels.append(part.get(name, np.zeros(0)))
            sentence = f"{path}: {name} has the shape {labels[-1].shape}; it needs a label for each of {name}_index"
            require(labels[-1].shape == pairs[-1].shape[1:], sentence)
    require(bool(pairs), f"{path} gives a graph without edge_label_index; give the parts that RandomLinkSplit makes")
    return np.concatenate(pairs, axis=1), np.concatenate(labels)
