"""Finds the examples of a data set that are copies of each other."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.held_out import RowUnits, copies

__all__ = ["equal_rows", "row_hashes"]

_AT_ONCE = 1 << 20  # numbers


def row_hashes(shard: Shard) -> npt.NDArray[np.uint64]:
    """A hash of each row's features and label: the sum of the bits of its numbers, each times a random factor."""
    width = shard.dataset.x[:1].numel() + shard.dataset.y[:1].numel()
    factors = np.random.default_rng(0).integers(1 << 64, size=width, dtype=np.uint64)
    blocks = (_cells(shard.dataset, rows) for rows in torch.split(shard.indices, max(1, _AT_ONCE // width)))
    return np.concatenate([block.view(np.uint32).astype(np.uint64) @ factors for block in blocks])


def equal_rows(dataset: Dataset) -> RowUnits | None:
    """The `copies` among the examples; None also for those of a store, and for the nodes of a graph."""
    if dataset.store is not None or dataset.edges is not None or len(dataset.y) < 2:
        return None
    rows = torch.arange(len(dataset.y))
    sample = rows[:: 1 + dataset.x.numel() // _AT_ONCE]
    return copies(row_hashes(Shard(dataset, rows)), _cells(dataset, sample).T)


def _cells(dataset: Dataset, rows: torch.Tensor) -> npt.NDArray[np.float32]:
    return torch.cat([each.reshape(len(rows), -1).float() for each in dataset.batch(rows)], dim=1).numpy()
