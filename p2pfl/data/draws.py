"""Draws that follow from a key, so that they are the same at every site. Needs no torch."""

import hashlib
from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

__all__ = ["Flags", "Keys", "drawn_rows", "lots_of", "mixed", "row_keys"]

Flags = NDArray[np.bool_]
Keys = NDArray[np.uint64]


def row_keys(columns: Iterable[NDArray[np.float64]], rows: int) -> Keys:
    """A hash of each row's cells. Draws by these keys depend neither on a row's site nor on its place."""
    keys = np.zeros(rows, np.uint64)
    for cells in columns:
        keys = mixed(keys ^ np.where(np.isnan(cells), np.inf, cells + 0.0).astype(np.float64).view(np.uint64))
    return keys


def drawn_rows(keys: NDArray[np.integer], share: float, *seeds: int) -> Flags:
    """Draw each key with this probability. Other seeds give an independent draw. Keys may be row numbers."""
    found: Flags = (lots_of(keys, seeds) >> np.uint64(11)) < share * 2.0**53
    return found


def lots_of(keys: NDArray[np.integer], seeds: tuple[int, ...]) -> Keys:
    """A random number for each key."""
    salt = int.from_bytes(hashlib.sha256(" ".join(map(str, seeds)).encode()).digest()[:8])
    return mixed(keys.astype(np.uint64) ^ np.uint64(salt))


def mixed(keys: Keys) -> Keys:
    """One step of SplitMix64."""
    keys = keys + np.uint64(0x9E3779B97F4A7C15)
    keys = (keys ^ (keys >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    keys = (keys ^ (keys >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return keys ^ (keys >> np.uint64(31))
