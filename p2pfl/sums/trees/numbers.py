"""Single numbers whose types differ among the members, as with `hits / found if found else 0`. They meet as doubles."""

from functools import lru_cache

import numpy as np

from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout
from p2pfl.sums.trees.rounding import HALVES
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import TensorSpec

__all__ = ["converted", "for_true_mean", "widened"]


@lru_cache(maxsize=12)  # a program has a few different trees, and each report names this layout
def widened(layout: TreeLayout) -> TreeLayout:
    """The layout in which each single number is a double."""
    return TreeLayout(tuple(TensorSpec(leaf.name, "f64", ()) if _is_number(leaf) else leaf for leaf in layout.leaves))


def for_true_mean(layout: TreeLayout, *, is_distinct: bool = False) -> TreeLayout:
    """The layout in which a mean of integers is not rounded. Beside arrays, they are a model's counters, and stay.

    `is_distinct`: gives them another shape than floats have, for a call that is known only by its layout.
    """
    if any(leaf.shape for leaf in layout.leaves):
        return layout
    shape = (1,) if is_distinct else ()
    kept = {*FLOATS, "bool"}
    leaves = (leaf if leaf.dtype in kept else TensorSpec(leaf.name, "f64", shape) for leaf in layout.leaves)
    return TreeLayout(tuple(leaves))


def converted(content: TreeBytes, source: TreeLayout, target: TreeLayout) -> tuple[Vector, list[tuple[int, float]]]:
    """A flat tree with other types of single numbers. Also returns those that do not fit, by their leaves."""
    if source == target:
        return source.joined(content), []
    result = target.blank()
    unfit = []
    for number, (leaf, entries) in enumerate(target.views(result)):
        given = source.entries(content, number)
        with np.errstate(invalid="ignore", over="ignore"):
            entries[:] = given
        if _is_number(leaf) and leaf.dtype not in FLOATS and entries.item() != given.item():
            unfit.append((number, given.item()))
    return result, unfit


def _is_number(leaf: TensorSpec) -> bool:
    """Truth values and half precision keep their types: the digits of a double would show each member's value."""
    return leaf.shape in ((), (1,)) if leaf.dtype == "f64" else not leaf.shape and leaf.dtype not in (*HALVES, "bool")
