"""Converts between the flat tree of a loop, whose leaves have any types, and the float32 arrays of a course."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np

from p2pfl.app.host.joining.offers import CourseText
from p2pfl.errors import InvalidTree, require
from p2pfl.group.calls.results import LoopTerms
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.learn.first_model import FirstModel, check_layout
from p2pfl.learn.own_weights import add_change, check_shapes
from p2pfl.modules.meanings import meanings_difference
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, chunks_of, stored, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import TensorSpec

__all__ = ["CourseVector"]

_HALF_BITS = {"f16": 11, "bf16": 8}  # significant ones
# A wire in half precision rounds the first model: by the spacing of bfloat16, and near 0 by that of float16.
_MOST_ROUNDING = 2.0**-7
_MOST_ROUNDING_NEAR_ZERO = 2.0**-24
_LARGEST_WHOLE = 1 << 24  # float32 holds all integers up to this
_LARGEST_REAL = 1e29  # beyond it, a number stands for infinity, as in the mask of an attention


class CourseVector:
    """A leaf whose numbers float32 cannot average is a constant, which stays at its site."""

    def __init__(self, layout: TreeLayout, content: TreeBytes, terms: LoopTerms) -> None:
        """`content`: the site's first weights. Raises ConfigError."""
        self._tree = layout
        self._terms = terms
        self._constants = {
            leaf.name: entries.copy() for leaf, entries in layout.views(content) if not _fits(leaf, entries)
        }
        sent = {at: leaf for at, leaf in enumerate(layout.leaves) if leaf.name not in self._constants}
        self._trained = {leaf.name for at, leaf in sent.items() if leaf.dtype in FLOATS and at not in terms.statistics}
        leaves = sorted(sent.values(), key=lambda leaf: leaf.name not in self._trained)
        self.layout = ArrayLayout.of({leaf.name: leaf.shape for leaf in leaves})
        require(len(self.layout.entries) == len(leaves), "two leaves of the model have one name; use keys without dots")
        check_layout(self.layout.entries, len(self._trained))

    def is_same_model(self, own: Vector, received: Vector) -> bool:
        """Whether two flat trees differ by no more than the course itself can make them."""
        for (_, one), (_, other) in zip(self._sent(own), self._sent(received), strict=True):
            for chunk in chunks_of(one.size):
                if not np.allclose(one.ravel()[chunk], other.ravel()[chunk], _MOST_ROUNDING, _MOST_ROUNDING_NEAR_ZERO):
                    return False
        return True

    def first(self, content: Vector, normalising: tuple[str, ...]) -> FirstModel:
        params = np.empty(self.layout.numel, np.float32)
        self.layout.write(params, {leaf.name: values for leaf, values in self._sent(content)})
        meanings = self._terms.meanings or {}
        return FirstModel(
            self.layout.entries, len(self._trained), self._terms.frozen, params, (), meanings, normalising
        )

    def check(self, course: CourseText) -> None:
        """Raise ConfigError if a course has another model."""
        check_shapes(ArrayLayout(course.layout).shapes, self.layout.shapes)
        require(course.layout == self.layout.entries, "the course's model has other buffers; build both the same way")
        frozen = "the model has other frozen parameters than the first site's; load the same ones everywhere"
        require(course.frozen == self._terms.frozen, frozen)
        difference = meanings_difference(self._terms.meanings or {}, course.meanings)
        require(not difference or course.terms.has_local_layers, difference)

    def content(self, weights: Mapping[str, Floats]) -> Vector:
        """The flat tree with these weights."""
        check_shapes({name: array.shape for name, array in weights.items()}, self.layout.shapes)
        content = self._tree.blank()
        for leaf, entries in self._tree.views(content):
            constant = self._constants.get(leaf.name)
            entries[:] = stored(weights[leaf.name].reshape(-1), leaf.dtype) if constant is None else constant
        return content

    def check_update(self, content: TreeBytes) -> None:
        """Raises InvalidTree."""
        for leaf, entries in self._tree.views(content):
            constant = self._constants.get(leaf.name)
            if not (_fits(leaf, entries) if constant is None else np.array_equal(entries, constant)):
                raise InvalidTree(
                    f"{leaf.name} has changed, and has numbers that are too large for a mean in float32; lower the "
                    "learning rate, or name it in local"
                )

    def write(self, content: TreeBytes, weights: Mapping[str, Floats], scale: float, *, is_masked: bool) -> None:
        """Give the weights that a round began with the site's change, times `scale`."""
        for leaf, values in self._sent(content):
            array = weights[leaf.name]
            is_trained = leaf.name in self._trained
            new = values.astype(np.float32, copy=False)
            if leaf.dtype in _HALF_BITS:
                loaded = values_of(stored(array.reshape(-1), leaf.dtype), leaf.dtype).reshape(leaf.shape)
                bits = _HALF_BITS[leaf.dtype] if is_masked else None
                new = add_change(array, loaded.astype(np.float32), new, bits, is_trained=is_trained)
            array[...] = array + scale * (new - array) if is_trained and scale != 1 else new

    def _sent(self, content: TreeBytes) -> Iterator[tuple[TensorSpec, Vector]]:
        for leaf, entries in self._tree.views(content):
            if leaf.name not in self._constants:
                yield leaf, values_of(entries, leaf.dtype).reshape(leaf.shape)


def _fits(leaf: TensorSpec, entries: Vector) -> bool:
    values = values_of(entries, leaf.dtype)
    limit = _LARGEST_REAL if leaf.dtype in FLOATS else _LARGEST_WHOLE
    return values.size > 0 and -limit <= float(values.min()) and float(values.max()) <= limit
