"""The change of a model, for clients that send it scaled or in part instead of the model."""

import numpy as np
from torch import Tensor

from p2pfl.learn.memory import duplicate
from p2pfl.sums.trees.layout import chunks_of
from p2pfl.sums.trees.rounding import last_places, significant_bits
from p2pfl.sums.vectors import vector_hash

__all__ = ["change_of"]


def change_of(trained: Tensor, start: Tensor, *, is_covered: bool) -> Tensor:
    """A new vector: the trained model less the one from which it was trained.

    `is_covered`: add noise in the last place of the model, which a masked sum can no longer find; see
    sums/trees/rounding.py. Its seed is the trained model, which only this client has, so a run stays reproducible.
    """
    change = duplicate(trained).sub_(start)
    if not is_covered:
        return change
    values, changes = trained.numpy(), change.numpy()
    random = np.random.default_rng(int(vector_hash(values), 16))
    for chunk in chunks_of(len(values)):
        if bits := significant_bits(values[chunk]):
            places = last_places(values[chunk], bits)
            sizes = np.abs(changes[chunk])
            widths = np.minimum(places, sizes)
            changes[chunk] += widths * (random.random(len(widths), np.float32) - 0.5)
    return change
