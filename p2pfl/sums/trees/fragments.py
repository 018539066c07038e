"""Cuts a flat tree into fragments, which can be averaged in turn while the training goes on.

A. Douillard and others: "Streaming DiLoCo with overlapping communication", 2025, https://arxiv.org/abs/2501.18512.
"""

import math
from dataclasses import dataclass
from functools import cached_property

from p2pfl.sums.trees.layout import ALIGNED, TreeLayout
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import TensorSpec

__all__ = ["FRAGMENTS", "TreeFragment", "has_fragments"]

FRAGMENTS = 4
"""A member drops what a fragment learns while it travels. With more, the members would drift apart for longer."""


def has_fragments(layout: TreeLayout) -> bool:
    """Whether each fragment of a tree has an entry."""
    return layout.nbytes >= FRAGMENTS * ALIGNED


@dataclass(frozen=True)
class TreeFragment:
    """An equal share of the bytes of a flat tree. It may begin and end within a leaf."""

    whole: TreeLayout
    number: int | None = None
    """None stands for the whole tree."""

    @cached_property
    def places(self) -> slice:
        """Its bytes in the flat tree."""
        if self.number is None:
            return slice(0, self.whole.nbytes)
        units = self.whole.nbytes // ALIGNED
        start, stop = (units * cut // FRAGMENTS * ALIGNED for cut in (self.number, self.number + 1))
        return slice(start, stop)

    @cached_property
    def spans(self) -> dict[int, slice]:
        """Its entries in each of its leaves, by the leaf's number."""
        spans = {}
        start = 0
        for number, leaf in enumerate(self.whole.leaves):
            size = math.prod(leaf.shape)
            first = max(self.places.start - start, 0)
            stop = min(self.places.stop - start, leaf.nbytes)
            if first < stop:
                spans[number] = slice(first * size // leaf.nbytes, stop * size // leaf.nbytes)
            elif self.number is None:
                spans[number] = slice(0, 0)
            start += leaf.nbytes + -leaf.nbytes % ALIGNED
        return spans

    @cached_property
    def layout(self) -> TreeLayout:
        """That of its bytes, as a tree of their own."""
        leaves = ((self.whole.leaves[number], span) for number, span in self.spans.items())
        return TreeLayout(tuple(TensorSpec(leaf.name, leaf.dtype, (span.stop - span.start,)) for leaf, span in leaves))

    def blank(self, base: Vector | None) -> Vector:
        """A flat tree in which this fragment has yet to be written. The others are those of `base`."""
        content = self.whole.blank()
        if base is not None:
            content[: self.places.start] = base[: self.places.start]
            content[self.places.stop :] = base[self.places.stop :]
        return content

    def within(self, base: Vector, own: Vector) -> Vector:
        """A copy of `base`, in which this fragment has these bytes."""
        content = self.blank(base)
        content[self.places] = own
        return content
