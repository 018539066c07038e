"""Judges a model's buffers by their numbers. This file does not need torch."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

__all__ = ["KEEP_LOCAL", "is_blank", "survives_mean"]

KEEP_LOCAL = "register it with persistent=False"
"""The way to keep a module's buffer at its site."""

_FEWEST_RANDOM = 8  # entries; shorter buffers cancel out by chance
_SHORTER = 0.8  # the mean of two random vectors has 0.71 of their length, and that of more has less
_UNRELATED = 0.5  # a cosine; random vectors have about 0, and the same statistic of two sites nearly 1


def is_blank(values: npt.NDArray[Any]) -> bool:
    """Whether a buffer has only zeros or only ones, as in a new normalisation layer."""
    return not values.any() or bool((values == 1).all())


def survives_mean(own: npt.NDArray[Any], mean: npt.NDArray[Any], share: float) -> bool:
    """Whether the sites' mean can stand for a flat float buffer. It cannot for random features, nor for a mask.

    `share`: this site's share of the mean.
    """
    if own.size < _FEWEST_RANDOM:
        return True
    lowest = own.min()
    highest = own.max()
    if not lowest < 0 < highest:  # nothing cancels, however unlike the sites' class weights or scales are
        is_mask = (lowest, highest) == (0, 1) and np.isin(own, (0, 1)).all()
        return not is_mask
    own = own.astype(np.float64)
    mean = mean.astype(np.float64)
    others = mean - share * own
    length = np.linalg.norm(own)
    is_related = own @ others >= _UNRELATED * length * np.linalg.norm(others)  # as if this site's values are larger
    return bool(is_related or np.linalg.norm(mean) >= _SHORTER * length)
