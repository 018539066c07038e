"""Finds held-out rows that also occur among the training rows."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from p2pfl.data.dataset import Shard
from p2pfl.data.splitting.equal_rows import row_hashes

__all__ = ["repeated_share"]

_MAX_NUMBERS = 50_000_000  # of training rows, which take about a quarter of a second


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
    return np.concatenate([row_hashes(shard) for shard in shards if len(shard)])
