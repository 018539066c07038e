"""A course's update in a masked sum: a flat vector of singles, which is sent as a tree; see encoding.py.

The leaves are the vector's tensors, then its loss, and with `clip` the share of its entries that were cut. This module
only says how each leaf is sent, by the settings of [course.secagg].
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np

from p2pfl.errors import AggregationAborted, InvalidTree, RemoteProtocolError
from p2pfl.sums.encoding import Doubles, Mean, Ring, Singles, Words, WordSource
from p2pfl.sums.narrow import WIDE_BITS, is_narrow
from p2pfl.sums.protocols.ranges import DIVERGED, Measurement
from p2pfl.sums.trees.digits import WordFormat
from p2pfl.sums.trees.encoding import TreeEncoding
from p2pfl.sums.trees.layout import TreeLayout, chunks_of
from p2pfl.sums.trees.leaves import LARGE_STEPS
from p2pfl.sums.trees.places import FEW_ENTRIES, LeafForm
from p2pfl.sums.trees.rounding import significant_bits
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.sums.vectors import Vector
from p2pfl.wire.memory import allocate
from p2pfl.wire.tensor import TensorSpec

__all__ = ["SHORT_BITS", "TensorSpan", "UpdateEncoding", "WeightedVector", "changes_of", "has_short_words"]

SHORT_BITS = 16
"""Of a short word."""
_SUM_BITS = 31  # fits the field of Shamir's shares
_MOST_IN_SHORT_WORDS = 64  # members; the error of a mean grows with their number
_WIDE_BITS = 19  # that the further digits of a short word have together; enough to count examples exactly
_LONGEST_WIDE = 1 << 16  # entries of a vector that may be a statistic under another name
_FEW_MEMBERS = 16  # more of them hide each other's extents, and need the bits of a blur for their rounding errors
_BLUR_BITS = 3
_MOST_LOST = 32.0  # lower than in a group, since a course can simply try its round again
_LARGEST_LOSS = 1e38  # fits a single
_SURE_SHARE = 1.5  # measured in place of the clipped share, which is known only after the ranges


class TensorSpan(NamedTuple):
    """A tensor within a flat vector."""

    size: int
    is_wide: bool
    """Whether it keeps its precision whatever `bits` says."""
    is_trained: bool = False
    """Whether a wide one is no statistic, so that one full word is precise enough."""

    @classmethod
    def of(cls, shape: Sequence[int], *, is_statistic: bool = False) -> TensorSpan:
        """Running statistics are wide, and so are short vectors, which may be such statistics under another name.

        >>> TensorSpan.of((512,)).is_wide, TensorSpan.of((512, 256)).is_wide
        (True, False)
        """
        size = math.prod(shape)
        is_short_vector = max(shape, default=1) == size <= _LONGEST_WIDE
        return cls(size, is_statistic or is_short_vector, is_short_vector and not is_statistic)


class WeightedVector(NamedTuple):
    """The contribution of one member to a sum."""

    vector: Singles
    weight: float
    loss: float = math.nan
    base: Singles | None = None
    """The model from which it was trained; see `UpdateEncoding.based`."""
    origin: Singles | None = None
    """Without a base: a public model, which may be shorter. Only entries that differ from it get a cover."""


def changes_of(vector: Singles, base: Singles) -> Iterator[Singles]:
    """A vector less its base, in chunks. The base counts as 0 beyond its end."""
    yield from (vector[chunk] - base[chunk] for chunk in chunks_of(len(base)))
    rest = vector[len(base) :]
    yield from (rest[chunk] for chunk in chunks_of(len(rest)))


def has_short_words(bits: int, members: int, *, is_open: bool) -> bool:
    """Whether a masked sum of at most so many members has words of 16 bits, for this `course.secagg.bits`.

    In a large course, they would be much less precise than `bits` asks for, unless the sum fits anyway. The `members`
    of an open course are only a limit, which says nothing about its size.

    >>> [has_short_words(bits, 200, is_open=False) for bits in (0, 8, 16)], has_short_words(16, 32, is_open=False)
    ([False, True, False], True)
    """
    fits = bits + (members - 1).bit_length() <= SHORT_BITS
    return 0 < bits <= SHORT_BITS and (fits or is_open or members <= _MOST_IN_SHORT_WORDS)


@dataclass(frozen=True, slots=True)
class UpdateEncoding:
    """All that the members of a sum of updates agree on before they know its ranges; see SumEncoding."""

    spans: tuple[TensorSpan, ...]
    members: int
    """The largest number of vectors in a sum."""
    bits: int = 0
    """The bits of one member's entry; 0: as many as a word has room for."""
    clip: float = 0.0
    """Entries times their weight, in units of `clip_weight`, are cut to this value; 0: nothing is cut."""
    clip_weight: float = 0.0
    """The weight that counts as 1 for `clip`; 0: that of all members together."""
    most_loss: float = 0.0
    """Losses are cut to this value; 0: nothing is cut."""
    is_short: bool = False
    """Whether words have 16 bits instead of 32. The sum then uses all of them, whatever `bits` says."""
    may_be_packed: bool = False
    """Whether no word has more than `sum_bits`."""
    based: int = 0
    """The leading entries that are sent as their change from a base."""
    narrow: int = 0
    """The leading entries whose large tensors are quantized to `bits`. All other tensors then have full words."""
    first_members: int = 0
    """The members with which a run begins, if `members` is only the limit of its growth."""

    # -- the form of each leaf ---------------------------------------------------------------------------------------

    @property
    def sum_bits(self) -> int:
        """The low bits of a word that hold an entry of the sum, with its sign."""
        if self.is_short:
            return SHORT_BITS
        is_rounded = self.bits and not self.narrow
        return min(self.bits + (self.members - 1).bit_length(), _SUM_BITS) if is_rounded else _SUM_BITS

    @property
    def _wide_digits(self) -> int:
        return 1 + (math.ceil(_WIDE_BITS / (SHORT_BITS - 1 - math.log2(self.members))) if self.is_short else 1)

    def _steps(self, *, has_base: bool) -> int:
        spacious = 1 << self.sum_bits - 3  # a cover can double a share
        if spacious >= LARGE_STEPS:
            return LARGE_STEPS if has_base else spacious  # whole values need more steps than changes do
        most = min(1 << self.sum_bits - 1, LARGE_STEPS) - 1
        return most - self.members - (most >> 20)  # each member may round up once, and singles are slightly inexact

    def _form(self, span: TensorSpan, stop: int) -> LeafForm:
        """`stop`: the end of the tensor in the vector."""
        has_base = 0 < stop <= self.based
        steps = self._steps(has_base=has_base)
        has_spare_bits = self.sum_bits == _SUM_BITS and (self.first_members or self.members) <= _FEW_MEMBERS
        form = LeafForm(1, _BLUR_BITS if has_spare_bits else 1, has_base, is_change=has_base, is_clipped=True)
        if span.is_wide and not (span.is_trained and span.size >= FEW_ENTRIES and steps >= LARGE_STEPS):
            return form._replace(digits=self._wide_digits)
        if stop <= self.narrow and not span.is_wide and is_narrow((2, span.size // 2)):  # asked as a matrix
            return form._replace(narrow_bits=self.bits)
        return form._replace(steps=steps, is_trained=True)

    @property
    def tree(self) -> TreeEncoding:
        """The encoding of the leaves."""
        return self._plan()[0]

    @lru_cache(maxsize=16)  # noqa: B019 - the nodes of a simulation all need the same one
    def _plan(self) -> tuple[TreeEncoding, list[slice]]:
        ends = [0, *accumulate(span.size for span in self.spans)]
        forms = [self._form(span, stop) for span, stop in zip(self.spans, ends[1:], strict=True)]
        number = self._form(TensorSpan(1, is_wide=True), ends[-1] + 1)._replace(is_clipped=False)
        forms += [number] * (2 if self.clip else 1)
        sizes = [span.size for span in self.spans] + [1] * (len(forms) - len(self.spans))
        has_few_bits = self.is_short or self.may_be_packed
        tree = TreeEncoding(
            TreeLayout(tuple(TensorSpec(f"tensor {at}", "f32", (size,)) for at, size in enumerate(sizes))),
            is_mean=True,
            has_base=bool(self.based),
            bits=self.bits if self.narrow else WIDE_BITS,
            forms=tuple(forms),
            word=WordFormat(self.sum_bits if has_few_bits else _SUM_BITS, self.members),
            weight_digits=self._wide_digits,
            hides_weight=False,  # `clip` and the check for a dominating site need the total, which the sum shows anyway
            most_lost=_MOST_LOST,
            is_pooled=False,
        )
        return tree, [slice(*pair) for pair in pairwise(ends)]

    @property
    def range_count(self) -> int:
        return self.tree.range_count

    def size(self, numel: int = 0, ranges: bytes = b"") -> int:
        return self.tree.size(numel, ranges)

    def least(self, listed: int) -> int:
        return 1

    def ring(self, most_clients: int) -> Ring:
        return Ring(SHORT_BITS if self.is_short else 32)

    def _leaves(self, vector: Vector, numbers: Singles) -> tuple[Vector, ...]:
        """The bytes of each leaf. `numbers`: the loss and the clipped share. A short vector gives empty leaves."""
        tensors = [vector[places] for places in self._plan()[1]]
        return tuple(each.view(np.uint8) for each in (*tensors, numbers[:1], numbers[1:])[: len(self.tree.forms)])

    def _base(self, base: Singles | None) -> tuple[Vector, ...] | None:
        return None if base is None or not self.based else self._leaves(base, np.empty(0, np.float32))

    def _addend(self, addend: WeightedVector, clipped: float) -> TreeAddend:
        """The clipped share is divided by the weight, so that its total counts each member alike."""
        loss = min(addend.loss, self.most_loss or _LARGEST_LOSS) if math.isfinite(addend.loss) else 0.0
        numbers = np.array([max(loss, -_LARGEST_LOSS), clipped / (addend.weight or math.inf)], np.float32)
        return TreeAddend(self._leaves(addend.vector, numbers), float(addend.weight))

    # -- the sum -----------------------------------------------------------------------------------------------------

    def measurement(self, addend: WeightedVector, secret: bytes, lasting: bytes = b"") -> Measurement:
        """A member's part in the ranges; see `TreeEncoding.measurement`. Raises AggregationAborted."""
        try:
            return self.tree.measurement(self._addend(addend, _SURE_SHARE), self._base(addend.base), secret, lasting)
        except InvalidTree:
            raise AggregationAborted(DIVERGED) from None

    def total_weight(self, ranges: bytes) -> float:
        """At least the sum of the members' weights. Raises RemoteProtocolError for ranges that no sum can have."""
        return float(self.tree.ranges(ranges)[0])

    def _limit(self, total_weight: float) -> float:
        """Entries times their weight are cut to this value."""
        return self.clip * (self.clip_weight or total_weight) or math.inf

    def clipping(self, addend: WeightedVector, ranges: bytes) -> tuple[float, float]:
        """The share of a member's entries that `clip` cuts, and the largest as a multiple of its bound."""
        if not self.clip or not addend.weight:
            return 0.0, 0.0
        bound = self._limit(self.total_weight(ranges)) / addend.weight
        count, largest = 0, 0.0
        for changes in changes_of(addend.vector, addend.vector[:0] if addend.base is None else addend.base):
            sizes = np.abs(changes)
            count += int(np.count_nonzero(sizes > bound))
            largest = max(largest, float(sizes.max()))
        return count / len(addend.vector), largest / bound

    def _ranges(self, packed: bytes) -> Doubles:
        """The members measure before they clip, so a range may be far more than all limits and their covers."""
        ranges = self.tree.ranges(packed)
        if self.clip:
            clipped = [leaf.range for leaf in self.tree.leaves if leaf.range and leaf.form.is_clipped]
            ranges[clipped] = np.minimum(ranges[clipped], 2 * self.members * self._limit(float(ranges[0])))
        return ranges

    def encoding_steps(
        self, words: Words, addend: WeightedVector, ranges: bytes, secret: bytes, clipped: float = 0.0
    ) -> Iterator[int]:
        """Write a member's integers into `words`; see `TreeEncoding.encoding_steps`. `clipped`: see `clipping`."""
        unpacked = self._ranges(ranges)
        own = self._addend(addend, clipped)
        limit = self._limit(float(unpacked[0])) / addend.weight if addend.weight else math.inf
        public = self._leaves(addend.vector[:0] if addend.origin is None else addend.origin, np.empty(0, np.float32))
        origin = tuple(map(_origin, self.tree.forms, own.content, public, strict=True))
        base = self._base(addend.base)
        return self.tree.encoding_steps(words, own, base, unpacked, secret, limit=limit, origin=origin)

    def mean(self, total: WordSource, members: int, ranges: bytes, base: Singles | None = None) -> Mean:
        """The weighted mean of so many vectors, from the sum of their integers; see `TreeEncoding.decode`."""
        vector = np.frombuffer(allocate(4 * sum(span.size for span in self.spans)), np.float32)
        numbers = np.zeros(2, np.float32)
        facts = self.tree.decode(total, self._base(base), self._ranges(ranges), self._leaves(vector, numbers))
        if facts.members != members:
            raise RemoteProtocolError("the masks of the sum do not cancel; a site has sent an invalid update")
        loss, clipped = numbers.tolist()
        return Mean(vector, facts.divisor, loss or math.nan, clipped * facts.divisor / members)  # 0: nobody has a loss

    def errors(self, ranges: bytes, weight: float) -> Iterator[tuple[slice, float]]:
        """The places of each tensor in a mean without a base, with the most that rounding to words has moved it."""
        tree, unpacked = self.tree, self._ranges(ranges)
        for leaf, places in zip(tree.leaves, self._plan()[1], strict=False):
            most = 2 * float(unpacked[leaf.range])
            unit = most / leaf.form.steps if leaf.form.digits == 1 else tree.word.resolution(2 * most, leaf.form.digits)
            yield places, (self.members + 1) * unit / weight


def _origin(form: LeafForm, own: Vector, public: Vector) -> Vector:
    """The bytes of the values that need no cover in a leaf; empty if all do. See `OwnPart.origin`."""
    if not form.is_clipped or not len(own):  # the loss
        return public
    if not form.has_base:  # whoever sends a scaled change has covered it; see rounds/server/change.py
        return public if len(public) == len(own) else own
    has_counts = form.digits > 1 and not significant_bits(own.view(np.float32))
    return own if has_counts else own[:0]
