"""Nesterov's momentum on the mean change of a round, with an outer learning rate of 1.

A. Douillard and others: "DiLoCo: Distributed Low-Communication Training of Language Models", 2023,
https://arxiv.org/abs/2311.08105.
"""

from collections.abc import Collection

import numpy as np

from p2pfl.errors import SumOverflow
from p2pfl.sums.trees.fragments import TreeFragment
from p2pfl.sums.trees.layout import FLOATS, TreeLayout, chunks_of, values_of
from p2pfl.sums.trees.rounding import Dither, stored_at_random
from p2pfl.sums.trees.values import has_infinity
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import TensorSpec

__all__ = ["OuterMomentum"]


class OuterMomentum:
    """Works on flat trees. The velocity has float32 or float64 for each leaf that moves."""

    def __init__(self, layout: TreeLayout, momentum: float, statistics: Collection[int]) -> None:
        """`statistics`: the numbers of the leaves that are only averaged, like all that are no floats."""
        self._layout = layout
        self._momentum = momentum
        self._moves = [leaf.dtype in FLOATS and number not in statistics for number, leaf in enumerate(layout.leaves)]
        moving = (leaf for leaf, moves in zip(layout.leaves, self._moves, strict=True) if moves)
        self.velocity_layout = TreeLayout(
            tuple(leaf if leaf.dtype == "f64" else TensorSpec(leaf.name, "f32", leaf.shape) for leaf in moving)
        )

    def step(self, mean: Vector, base: Vector, velocity: Vector | None, number: int, fragment: int | None) -> Vector:
        """Move `mean` on in place, and return the next velocity. Raises SumOverflow if a leaf overflows.

        `number`: differs from round to round, so that rounding at random does. `fragment`: the only one that moves.
        """
        spans = TreeFragment(self._layout, fragment).spans
        if velocity is None:
            velocity = np.zeros(self.velocity_layout.nbytes, np.uint8)
        following = self.velocity_layout.blank()
        speeds = zip(self.velocity_layout.views(velocity), self.velocity_layout.views(following), strict=True)
        leaves = zip(self._layout.views(mean), self._layout.views(base), self._moves, strict=True)
        for at, ((leaf, whole), (_, whole_before), moves) in enumerate(leaves):
            if not moves:
                continue
            (_, whole_old), (_, whole_new) = next(speeds)
            span = spans.get(at, slice(0, 0))
            whole_new[: span.start] = whole_old[: span.start]
            whole_new[span.stop :] = whole_old[span.stop :]
            entries, before, old, new = (each[span] for each in (whole, whole_before, whole_old, whole_new))
            if has_infinity(entries, leaf) or has_infinity(before, leaf):  # a mask, which nobody trains
                new[:] = 0
                continue
            dither = Dither(number.to_bytes(8, "little"))
            for chunk in chunks_of(len(entries)):
                values = values_of(entries[chunk], leaf.dtype).astype(np.float64)
                change = values - values_of(before[chunk], leaf.dtype)
                speed = self._momentum * old[chunk].astype(np.float64) + change
                new[chunk] = speed
                entries[chunk] = stored_at_random(values + self._momentum * speed, leaf.dtype, dither)
                if not np.isfinite(values_of(entries[chunk], leaf.dtype)).all():
                    raise SumOverflow(f"{leaf.name} grows too large for its type; lower the momentum")
        return following
