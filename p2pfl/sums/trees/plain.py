"""The mean or the sum of flat trees that are not masked."""

import math
from collections.abc import Sequence

import numpy as np

from p2pfl.sums.trees.digits import INTEGER_DIGITS, integer_total, write_integers
from p2pfl.sums.trees.layout import FLOATS, TreeLayout, chunks_of, stored, values_of
from p2pfl.sums.trees.leaves import fitting, within_type
from p2pfl.sums.trees.rounding import Dither, stored_at_random
from p2pfl.sums.trees.values import TreeAddend, has_infinity
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import TensorSpec

__all__ = ["plain_result", "unequal_infinities"]


def unequal_infinities(layout: TreeLayout, addends: Sequence[TreeAddend], *, is_mean: bool) -> dict[int, str]:
    """The addends that cannot be added, by number, each with the name of a leaf that holds -inf."""
    unfit: dict[int, str] = {}
    for views in zip(*(layout.views(addend.content) for addend in addends), strict=True):
        leaf, first = views[0]
        holders = [number for number, (_, entries) in enumerate(views) if has_infinity(entries, leaf)]
        if holders and not (is_mean and all(np.array_equal(entries, first) for _, entries in views)):
            unfit = dict.fromkeys(holders, leaf.name) | unfit
    return unfit


def plain_result(layout: TreeLayout, addends: Sequence[TreeAddend], seed: bytes, *, is_mean: bool) -> Vector:
    """Raises SumOverflow. `seed`: for rounding a mean in half precision."""
    content = layout.blank()
    weights = [addend.weight for addend in addends]
    views = zip(layout.views(content), *(layout.views(addend.content) for addend in addends), strict=True)
    for (leaf, entries), *given in views:
        dither = Dither(seed)  # tied tensors get the same
        for chunk in chunks_of(len(entries)):
            parts = [each[chunk] for _, each in given]
            entries[chunk] = _mean(leaf, parts, weights, dither) if is_mean else _sum(leaf, parts)
    return content


def _sum(leaf: TensorSpec, parts: Sequence[Vector]) -> Vector:
    if leaf.dtype in FLOATS:
        return fitting(stored(_weighted(leaf, parts, [1.0] * len(parts)), leaf.dtype), leaf)
    digits = np.zeros((len(parts), INTEGER_DIGITS, len(parts[0])), np.int32)
    for rows, entries in zip(digits, parts, strict=True):
        write_integers(rows, entries)
    return fitting(integer_total(digits.sum(axis=0), parts[0].dtype), leaf)


def _mean(leaf: TensorSpec, parts: Sequence[Vector], weights: Sequence[float], dither: Dither) -> Vector:
    first, *others = parts
    is_equal = np.ones(len(first), bool)
    for entries in others:
        is_equal &= entries == first
    with np.errstate(over="ignore"):  # in the entries of a mask, which are equal
        mean = np.where(is_equal, 0.0, _weighted(leaf, parts, weights) / math.fsum(weights))
    return np.where(is_equal, first, stored_at_random(within_type(mean, leaf.dtype), leaf.dtype, dither))


def _weighted(leaf: TensorSpec, parts: Sequence[Vector], weights: Sequence[float]) -> Vector:
    total = np.zeros(len(parts[0]))
    for entries, weight in zip(parts, weights, strict=True):
        total += values_of(entries, leaf.dtype).astype(np.float64) * weight
    return total
