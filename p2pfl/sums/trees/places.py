"""Where the leaves of a tree lie among the ranges of a sum, and among its words."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np

from p2pfl.sums.trees.layout import CHUNK
from p2pfl.sums.trees.leaves import LARGE_STEPS
from p2pfl.sums.trees.narrow_leaf import narrow_words
from p2pfl.sums.trees.rounding import ChunkMemory
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import TensorSpec

__all__ = ["FEW_ENTRIES", "AddedLeaf", "Bundle", "Entries", "LeafForm", "added_leaves", "bundles_of"]

Entries = Mapping[int, Vector]
"""The entries that are added, by the number of their leaf."""
FEW_ENTRIES = 64
"""A range says much about each entry of a shorter leaf, and two such leaves can be equal by chance."""
# So many fit into the head of a message; further leaves share theirs.
_MAX_LARGE_RANGES = 2048
_MAX_WIDE_RANGES = 1024
_MAX_COMPARISONS = 4096


class LeafForm(NamedTuple):
    """The way in which a leaf is sent. It follows from the leaf's use."""

    digits: int
    """The words of an entry."""
    blur_bits: int
    """A member multiplies its part of the range by up to 2 to this power. 0: the leaf has no range."""
    has_base: bool
    is_change: bool
    """Whether the range bounds the change from the base, and not the values."""
    is_compared: bool = False
    """Whether the ranges tell if all members have the same entries."""
    narrow_bits: int = 0
    """If set, the leaf is quantized to so many bits; see narrow_leaf.py."""
    steps: int = LARGE_STEPS
    """The most units into which one digit divides the range."""
    is_clipped: bool = False
    is_trained: bool = False
    """Whether it has one digit, and no round numbers that should stay exact."""


@dataclass(frozen=True, slots=True)
class AddedLeaf:
    """A leaf of a sum, with the numbers of its ranges and comparisons."""

    number: int
    spec: TensorSpec
    size: int
    """The entries that are added."""
    form: LeafForm
    range: int | None
    near: int | None
    """The range that tells whether the base is a good grid; only if that is not settled by `form.is_change`."""
    comparison: int | None
    """It counts from the first comparison, which is that of the weights."""
    kept: int | None
    """The comparison that tells whether all members have left the leaf as it is in the base."""

    @property
    def words(self) -> int:
        bits = self.form.narrow_bits
        return narrow_words(self.size, bits) if bits else self.form.digits * self.size

    def base_in(self, before: Entries) -> Vector:
        """Its entries in the base. Only singles can be narrow without one."""
        return before[self.number] if self.form.has_base else np.zeros(self.size, np.float32)


class _Slots:
    """Gives out the numbers from `first` on, at most `most` different ones."""

    def __init__(self, first: int, wanted: Sequence[int], most: int) -> None:
        self.stop = first + min(len(wanted), most)
        self.of = {leaf: first + count % most for count, leaf in enumerate(wanted)}


def added_leaves(
    specs: Sequence[TensorSpec], spans: Mapping[int, slice], forms: Mapping[int, LeafForm], first_range: int
) -> tuple[AddedLeaf, ...]:
    """`spans` and `forms`: by the numbers of the leaves that are added."""
    sizes = {number: span.stop - span.start for number, span in spans.items()}
    measured = [number for number in spans if forms[number].blur_bits]
    compared = [number for number in spans if forms[number].is_compared]
    large = _Slots(first_range, [each for each in measured if forms[each].digits == 1], _MAX_LARGE_RANGES)
    wide = _Slots(large.stop, [each for each in measured if forms[each].digits > 1], _MAX_WIDE_RANGES)
    undecided = [each for each in measured if forms[each].has_base and not forms[each].is_change]
    near = _Slots(wide.stop, undecided, _MAX_WIDE_RANGES)
    equal = _Slots(1, compared, _MAX_COMPARISONS)
    long = [each for each in compared if forms[each].has_base and sizes[each] >= FEW_ENTRIES]
    kept = _Slots(equal.stop, long, _MAX_WIDE_RANGES)
    ranges = large.of | wide.of
    return tuple(
        AddedLeaf(at, specs[at], size, forms[at], ranges.get(at), near.of.get(at), equal.of.get(at), kept.of.get(at))
        for at, size in sizes.items()
    )


class Bundle:
    """Leaves that are encoded together: short ones of one type and form, with one word for each entry, or any one."""

    def __init__(self, leaves: Sequence[AddedLeaf], start: int) -> None:
        self.leaves = leaves
        self.first = leaves[0]
        ends = [0, *accumulate(leaf.size for leaf in leaves)]
        self.size = ends[-1]
        self.spans = [slice(*pair) for pair in pairwise(ends)]
        """The entries of each leaf, among those of all."""
        self.words = slice(start, start + sum(leaf.words for leaf in leaves))

    def apart(self) -> list[Bundle]:
        """A bundle for each leaf, with the same words."""
        pairs = zip(self.leaves, self.spans, strict=True)
        return [Bundle([leaf], self.words.start + span.start) for leaf, span in pairs]

    def gathered(self, entries: Entries, memory: ChunkMemory, row: int) -> Vector:
        """The entries of its leaves in one array. Those of several are copied into this row of `memory`."""
        first = entries[self.first.number]
        if len(self.leaves) == 1:
            return first
        return np.concatenate(
            [entries[leaf.number] for leaf in self.leaves], out=memory.row(row, self.size, first.dtype)
        )

    def chunks(self) -> Iterator[slice]:
        """The pieces of its entries. Those of a long leaf end where the masks' do, which saves a copy of each."""
        inner = range(-self.words.start % CHUNK or CHUNK, self.size, CHUNK) if self.size > CHUNK else ()
        return (slice(start, stop) for start, stop in pairwise([0, *inner, self.size]) if stop > start)


def bundles_of(leaves: Sequence[AddedLeaf], unsent: Collection[int], start: int) -> tuple[Bundle, ...]:
    """The bundles of all leaves but those with the numbers in `unsent`, in the order of their words from `start`."""
    groups: list[list[AddedLeaf]] = []
    filling: dict[tuple[str, LeafForm], tuple[list[AddedLeaf], int]] = {}  # a group, and the entries that still fit
    for leaf in leaves:
        if leaf.number in unsent:
            continue
        if leaf.form.digits > 1 or leaf.form.narrow_bits or not leaf.size:
            groups.append([leaf])
            continue
        kind = leaf.spec.dtype, leaf.form
        group, room = filling.get(kind, ([], 0))
        if leaf.size > room:
            group, room = [], CHUNK
            groups.append(group)
        group.append(leaf)
        filling[kind] = group, room - leaf.size
    bundles = []
    for group in groups:
        bundles.append(Bundle(group, start))
        start = bundles[-1].words.stop
    return tuple(bundles)
