"""Converts between the flat tree of a loop, whose leaves have any types, and the float32 arrays of a course."""

from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from p2pfl.course.hosting.joining.offers import CourseText
from p2pfl.errors import InvalidTree, require
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.learn.first_model import FirstModel, check_layout
from p2pfl.learn.own_weights import add_change, check_shapes
from p2pfl.modules.meanings import adapter_difference, meanings_difference
from p2pfl.peer_protocol.calls.frozen import FrozenHashes
from p2pfl.peer_protocol.calls.results import LoopTerms
from p2pfl.sums.trees.layout import CHUNK, FLOATS, TreeBytes, TreeLayout, chunks_of, stored, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.wire.memory import allocate
from p2pfl.wire.tensor import TensorSpec

__all__ = ["CourseVector"]

_HALF_BITS = {"f16": 11, "bf16": 8}  # significant ones
_LARGEST_WHOLE = 1 << 24  # float32 holds all integers up to this
_LARGEST_REAL = 1e29  # beyond it, a number stands for infinity, as in the mask of an attention


class CourseVector:
    """A leaf whose numbers float32 cannot average is a constant, which stays at its site."""

    def __init__(self, layout: TreeLayout, content: TreeBytes, terms: LoopTerms) -> None:
        """`content`: the site's first weights. Raises ConfigError."""
        self.tree = layout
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

    @property
    def nbytes(self) -> int:
        return self.layout.numel * np.dtype(np.float32).itemsize

    def params(self, content: TreeBytes) -> Floats:
        """A new vector with these leaves."""
        params = _new_vector(self.layout.numel)
        arrays = self.layout.views(params)
        for leaf, entries in self._sent(content):
            values = arrays[leaf.name].reshape(-1)
            for chunk in chunks_of(len(entries)):
                values[chunk] = values_of(entries[chunk], leaf.dtype)
        return params

    def first(self, content: TreeBytes, normalising: tuple[str, ...]) -> FirstModel:
        params = self.params(content)
        meanings = self._terms.meanings
        trained = len(self._trained)
        return FirstModel(self.layout.entries, trained, self._terms.frozen, params, (), meanings, normalising)

    def check(self, course: CourseText, frozen: FrozenHashes) -> None:
        """Raise ConfigError if a course has another model."""
        check_shapes(ArrayLayout(course.layout).shapes, self.layout.shapes)
        require(course.layout == self.layout.entries, "the course's model has other buffers; build both the same way")
        # A head or embeddings that stay at the site may have their own meaning, but an adapter has one configuration.
        compare = adapter_difference if course.terms.has_local_layers else meanings_difference
        difference = compare(self._terms.meanings, course.meanings) or frozen.difference(course.frozen, course.meanings)
        require(not difference, difference)

    def content(self, weights: Mapping[str, Floats]) -> TreeBytes:
        """The leaves with these weights. They share their memory, so nobody may write to either."""
        check_shapes({name: array.shape for name, array in weights.items()}, self.layout.shapes)
        return _SharedLeaves(self.tree, weights, self._constants)

    def check_update(self, content: TreeBytes) -> None:
        """Raises InvalidTree."""
        is_one_array = isinstance(content, np.ndarray) and self.tree.shared_type == "f32" and not self._constants
        if is_one_array and _fits(self.tree.leaves[0], np.asarray(content).view("<f4")):  # the gaps are zero
            return
        for leaf, entries in self.tree.views(content):
            constant = self._constants.get(leaf.name)
            if not (_fits(leaf, entries) if constant is None else np.array_equal(entries, constant)):
                raise InvalidTree(
                    f"{leaf.name} has changed, and has numbers that are too large for a mean in float32; lower the "
                    "learning rate, or name it in local"
                )

    def update(self, content: TreeBytes, start: Floats, scale: float, noise: np.random.Generator | None) -> Floats:
        """A new vector: the one that the round began with, plus the site's change times `scale`.

        `noise`: blurs the changes of 16-bit leaves for a masked sum; see `add_change`. None for any other sum.
        """
        update = _new_vector(self.layout.numel)
        olds = self.layout.views(start)
        news = self.layout.views(update)
        for leaf, entries in self._sent(content):
            old = olds[leaf.name].reshape(-1)
            new = news[leaf.name].reshape(-1)
            for chunk in chunks_of(len(entries)):  # whole leaves would need several temporary copies of themselves
                new[chunk] = self._changed(leaf, old[chunk], entries[chunk], scale, noise)
        return update

    def _changed(
        self, leaf: TensorSpec, old: Floats, entries: Vector, scale: float, noise: np.random.Generator | None
    ) -> Floats:
        is_trained = leaf.name in self._trained
        new = values_of(entries, leaf.dtype).astype(np.float32, copy=False)
        if leaf.dtype in _HALF_BITS:
            loaded = values_of(stored(old, leaf.dtype), leaf.dtype).astype(np.float32, copy=False)
            bits = None if noise is None else _HALF_BITS[leaf.dtype]
            new = add_change(old, loaded, new, bits, is_trained=is_trained, noise=noise)
        if is_trained and scale != 1:
            return old + scale * (new - old)
        return new

    def _sent(self, content: TreeBytes) -> Iterator[tuple[TensorSpec, Vector]]:
        """The leaves that are no constants, with their stored entries."""
        return ((leaf, entries) for leaf, entries in self.tree.views(content) if leaf.name not in self._constants)


class _SharedLeaves(Sequence[Vector]):
    """The bytes of each leaf of a course's model. It keeps no second copy of the model.

    A leaf in float32 is a view. A large one of another type is converted whenever it is read, about thrice in a round.
    """

    def __init__(self, tree: TreeLayout, weights: Mapping[str, Floats], constants: Mapping[str, Vector]) -> None:
        self._leaves = tree.leaves
        self._weights = weights
        self._ready = {name: _read_only(entries) for name, entries in constants.items()}
        for leaf in tree.leaves:
            if leaf.name not in constants and (leaf.dtype == "f32" or leaf.nbytes < CHUNK):
                self._ready[leaf.name] = self._converted(leaf)

    def __len__(self) -> int:
        return len(self._leaves)

    def __getitem__(self, number: int) -> Vector:  # type: ignore[override]  # nobody takes slices
        leaf = self._leaves[number]
        if leaf.name in self._ready:
            return self._ready[leaf.name]
        return self._converted(leaf)

    def _converted(self, leaf: TensorSpec) -> Vector:
        return _read_only(_as_stored(self._weights[leaf.name].reshape(-1), leaf))


def _read_only(entries: Vector) -> Vector:
    raw = entries.view(np.uint8)
    raw.flags.writeable = False
    return raw


def _new_vector(numel: int) -> Floats:
    return np.frombuffer(allocate(numel * np.dtype(np.float32).itemsize), np.float32)


def _as_stored(values: Floats, leaf: TensorSpec) -> Vector:
    if leaf.dtype == "f32":
        return values
    kind = stored(values[:0], leaf.dtype).dtype
    entries = np.frombuffer(allocate(leaf.nbytes, is_brief=True), kind)
    for chunk in chunks_of(len(values)):
        entries[chunk] = stored(values[chunk], leaf.dtype)
    return entries


def _chunks(leaf: TensorSpec, entries: Vector) -> Iterator[Vector]:
    return (values_of(entries[chunk], leaf.dtype) for chunk in chunks_of(len(entries)))


def _fits(leaf: TensorSpec, entries: Vector) -> bool:
    # This counter passes the limit in a service that trains for months, and nothing depends on its last digits.
    may_be_rounded = leaf.dtype in FLOATS or leaf.name.endswith("num_batches_tracked")
    limit = _LARGEST_REAL if may_be_rounded else _LARGEST_WHOLE
    within = (-limit <= float(each.min()) and float(each.max()) <= limit for each in _chunks(leaf, entries))
    return entries.size > 0 and all(within)
