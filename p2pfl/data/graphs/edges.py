"""Reads the edges of a graph from the .npz file of its nodes, and the masks for training and testing."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.dataset import Border, Dataset
from p2pfl.errors import ConfigError, require

__all__ = [
    "idle_node_notes", "read_border", "read_edges", "read_ends", "read_masks", "unlabelled_nodes", "without_labels",
]  # fmt: skip

Array = npt.NDArray[Any]
Integers = npt.NDArray[np.int64]


def read_edges(path: Path, edges: Array, nodes: int) -> Integers:
    """(2, links) each link once, without loops. Raises ConfigError if they cannot be edges between `nodes` nodes."""
    ends = np.sort(read_ends(path, edges), axis=0)
    if ends.size and (ends[0].min() < 0 or ends[1].max() >= nodes):
        stray = ends[(ends < 0) | (ends >= nodes)][0]
        raise ConfigError(f"{path}: edges names row {stray}, but x has {nodes} rows; save them together")
    return np.unique(ends[:, ends[0] != ends[1]], axis=1)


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
    ends, order = np.concatenate([ends, ends[::-1]], axis=1), ids.argsort()
    rows, own = order[np.searchsorted(ids[order], ends).clip(max=nodes - 1)], np.isin(ends, ids)
    leaving = np.unique(np.stack([rows[0], ends[1]])[:, own[0] & ~own[1]], axis=1)
    return read_edges(path, rows[:, own.all(0)], nodes), Border(*map(torch.from_numpy, (ids, *leaving)))


def read_masks(path: Path, masks: Mapping[str, Array], nodes: int) -> tuple[Integers, Integers]:
    """The rows for which `train_mask` and `test_mask` are true.

    Raises ConfigError if one is missing, is not a mask over `nodes` nodes, or if they have rows in common.
    """
    for name, mask in masks.items():
        fits = mask.dtype == np.bool_ and mask.shape == (nodes,)
        require(fits, f"{path}: {name} is {mask.dtype} of shape {mask.shape}; it must be {nodes} booleans")
    require(len(masks) == 2, f"{path} has only {', '.join(masks)}; save both train_mask and test_mask, or neither")
    train, test = masks["train_mask"], masks["test_mask"]
    both = int((train & test).sum())
    require(both == 0, f"{path}: {both} rows are in both train_mask and test_mask; remove them from one")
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
