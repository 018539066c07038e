"""Finds the examples of a data set that are copies of each other."""

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.held_out import RowUnits, copies

__all__ = ["equal_rows", "repeated_share"]

_AT_ONCE = 1 << 20  # numbers
_MAX_NUMBERS = 50_000_000  # of training rows, which take about a quarter of a second


def equal_rows(dataset: Dataset) -> RowUnits | None:
    """The `copies` among the examples; None also for those of a store, and for the nodes of a graph."""
    if dataset.store is not None or dataset.edges is not None or len(dataset.y) < 2:
        return None
    rows = torch.arange(len(dataset.y))
    sample = rows[:: 1 + dataset.x.numel() // _AT_ONCE]
    return copies(_hashes([Shard(dataset, rows)]), _cells(dataset, sample).T)


def repeated_share(held_out: Sequence[Shard], trained: Sequence[Shard]) -> float | None:
    """The share of the held-out rows that equal a training row in all features and in the label.

    None if there are no such rows, or if the data are in a store or too large to check in a moment.
    """
    numbers = sum(len(shard) * shard.dataset.x[:1].numel() for shard in trained)
    stored = any(shard.dataset.store is not None for shard in trained)
    if stored or not 0 < numbers <= _MAX_NUMBERS or not any(map(len, held_out)):
        return None
    wanted, known = _hashes(held_out), np.sort(_hashes(trained))
    return float((known.take(known.searchsorted(wanted), mode="clip") == wanted).mean())  # np.isin loads numpy.ma


def _hashes(shards: Sequence[Shard]) -> npt.NDArray[np.uint64]:
    """A hash of each row's features and label: the sum of the bits of its numbers, each times a random factor."""
    hashes = []
    for shard in filter(len, shards):
        width = shard.dataset.x[:1].numel() + shard.dataset.y[:1].numel()
        factors = np.random.default_rng(0).integers(1 << 64, size=width, dtype=np.uint64)
        blocks = (_cells(shard.dataset, rows) for rows in torch.split(shard.indices, max(1, _AT_ONCE // width)))
        site = np.uint64(hash(shard.dataset.own_users) % (1 << 64))  # another site's user may have the same number
        hashes += [(block.view(np.uint32).astype(np.uint64) @ factors) ^ site for block in blocks]
    return np.concatenate(hashes)


def _cells(dataset: Dataset, rows: torch.Tensor) -> npt.NDArray[np.float32]:
    return torch.cat([each.reshape(len(rows), -1).float() for each in dataset.batch(rows)], dim=1).numpy()
