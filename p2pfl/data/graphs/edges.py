"""Reads the edges of a graph from the .npz file of its nodes, and the masks for training and testing."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.dataset import Border, Dataset
from p2pfl.data.given_edges import GivenEdges
from p2pfl.data.schema import EDGE_VALUES
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, require

__all__ = [
    "EDGE_MASKS", "given_names", "idle_node_notes", "read_border", "read_edges", "read_ends", "read_given_edges",
    "read_masks", "read_rows_of_edges", "unlabelled_nodes", "without_labels",
]  # fmt: skip

Array = npt.NDArray[Any]
Integers = npt.NDArray[np.int64]

EDGE_MASKS = ("train_edge_mask", "valid_edge_mask", "test_edge_mask")
"""The parts of the links, as FederatedScope names them."""


def given_names(names: Collection[str], spec: DataSpec) -> list[str]:
    """Those of a graph's arrays that are read besides a plain list of edges."""
    if "ids-by-place" in spec.reading:
        return []
    read = ["edge_index", *EDGE_VALUES] if "edge_index" in names else []
    read += EDGE_MASKS if spec.task == "links" else ()
    return [name for name in read if name in names and name not in spec.drop]


def read_edges(path: Path, edges: Array, nodes: int) -> Integers:
    """(2, links) each link once, without loops. Raises ConfigError if they cannot be edges between `nodes` nodes."""
    ends = np.sort(read_rows_of_edges(path, edges, nodes), axis=0)
    return np.unique(ends[:, ends[0] != ends[1]], axis=1)


def read_rows_of_edges(path: Path, edges: Array, nodes: int) -> Integers:
    """(2, edges) the edges as they are. Raises ConfigError if they cannot be edges between `nodes` nodes."""
    ends = read_ends(path, edges)
    if len(strays := ends[(ends < 0) | (ends >= nodes)]):
        raise ConfigError(f"{path}: edges names row {strays[0]}, but x has {nodes} rows; save them together")
    return ends


def read_given_edges(path: Path, members: Mapping[str, Array], nodes: int, ids: Array | None = None) -> GivenEdges:
    """`edge_index` and its values, as they are. Raises ConfigError.

    `ids`: those by which the edges name the nodes, if not by their rows. Edges to other nodes are left out.
    """
    ends, values = read_ends(path, members["edge_index"]), {}
    for name in filter(members.__contains__, EDGE_VALUES):
        array = members[name]
        fits = array.shape[:1] == ends.shape[1:] and array.dtype.kind in "biuf" and bool(np.isfinite(array).all())
        sentence = f"{path}: {name} is {array.dtype} of shape {array.shape}, but it needs finite numbers for each of"
        require(fits, f"{sentence} the {ends.shape[1]:,} edges; correct it, or list it in data.drop")
        are_codes = array.dtype.kind != "f" and name != "edge_weight"
        values[name] = torch.from_numpy(array.astype(np.int64 if are_codes else np.float32))
    if ids is None:
        return GivenEdges(torch.from_numpy(read_rows_of_edges(path, ends, nodes)), values)
    given = GivenEdges(torch.from_numpy(_rows_by_id(ends, ids.astype(np.int64))), values)
    return given.take(torch.from_numpy(np.isin(ends, ids).all(0)))


def _rows_by_id(ends: Integers, ids: Integers) -> Integers:
    """The row of each end that `ids` has, and any row for the others."""
    order = ids.argsort()
    return order.take(np.searchsorted(ids[order], ends), mode="clip")


def read_ends(path: Path, edges: Array) -> Integers:
    """(2, links) the edges as they are. Raises ConfigError for another shape or type."""
    if edges.ndim != 2 or len(edges) != 2 or edges.dtype.kind not in "iu":
        raise ConfigError(f"{path}: edges is {edges.dtype} of shape {edges.shape}; it must be row numbers, (2, links)")
    return edges.astype(np.int64)


def read_border(path: Path, edges: Array, ids: Array, nodes: int) -> tuple[Integers, Border]:
    """Part edges that name nodes by `ids` into those between these rows, as in `read_edges`, and those that leave."""
    fits = ids.shape == (nodes,) and ids.dtype.kind in "iu" and len(np.unique(ids)) == nodes
    require(fits, f"{path}: common_ids is {ids.dtype} of shape {ids.shape}; it must be {nodes} different integers")
    ends, ids = read_ends(path, edges), ids.astype(np.int64)
    ends = np.concatenate([ends, ends[::-1]], axis=1)
    rows, own = _rows_by_id(ends, ids), np.isin(ends, ids)
    leaving = np.unique(np.stack([rows[0], ends[1]])[:, own[0] & ~own[1]], axis=1)
    return read_edges(path, rows[:, own.all(0)], nodes), Border(*map(torch.from_numpy, (ids, *leaving)))


def read_masks(
    path: Path, masks: Mapping[str, Array], nodes: int, names: tuple[str, str] = ("train_mask", "test_mask")
) -> tuple[Integers, Integers]:
    """The rows for which the masks for training and for testing are true, which have these `names`.

    Raises ConfigError if one is missing, is not a mask over `nodes` nodes, or if they have rows in common.
    """
    for name, mask in masks.items():
        fits = mask.dtype == np.bool_ and mask.shape == (nodes,)
        require(fits, f"{path}: {name} is {mask.dtype} of shape {mask.shape}; it must be {nodes} booleans")
    two = " and ".join(names)
    require(masks.keys() >= {*names}, f"{path} has only {', '.join(masks)}; save both {two}, or neither")
    train, test = (masks[name] for name in names)
    both = int((train & test).sum())
    require(both == 0, f"{path}: {both} rows are in both {two}; remove them from one")
    return np.flatnonzero(train), np.flatnonzero(test)


def unlabelled_nodes(y: Array, masks: Mapping[str, Array], *, classes: bool) -> Integers:
    """The nodes whose label is NaN or, among `classes`, -1. But -1 is a class if the masks have only -1 and 1."""
    if y.dtype.kind not in "if" or not y.ndim or y.size != len(y):
        return np.zeros(0, np.int64)
    y = y.ravel()
    used = np.any([each for each in masks.values() if each.shape == y.shape] or [np.ones(len(y))], axis=0)
    signs = {*np.unique(y[used & ~np.isnan(y)]).tolist()} == {-1, 1}
    blank = np.isnan(y) | ((y == -1) & classes & (not signs))
    return np.flatnonzero(blank & ~blank.all())


def idle_node_notes(dataset: Dataset) -> tuple[str, ...]:
    """A note if the masks of a graph leave labelled nodes out of both parts."""
    labelled = int((dataset.y >= 0).sum()) if dataset.row_classes else len(dataset.y)
    idle = labelled - len(dataset.train_indices) - len(dataset.test_indices)
    if dataset.edges is None or idle <= 0:
        return ()
    return (f"the labels of {idle:,} of the nodes are not used (they are neither for training nor for testing)",)


def without_labels(dataset: Dataset, nodes: Tensor) -> Dataset:
    """A graph in which these nodes are in neither part, and have no class."""
    train, test = (rows[~torch.isin(rows, nodes)] for rows in (dataset.train_indices, dataset.test_indices))
    y = dataset.y.index_fill(0, nodes, -1) if dataset.classes else dataset.y
    note = f"{len(nodes):,} nodes have -1 or NaN in y, which is no label; they only pass messages"
    return replace(dataset, y=y, train_indices=train, test_indices=test, notes=(*dataset.notes, note))
