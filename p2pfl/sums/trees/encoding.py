"""Encodes a flat tree as integers that can be added under masks, and decodes their sum as a flat tree.

A large tensor of floats takes one word for each entry, like the update of a course; see sums/encoding.py. In a mean, it
is sent as its difference to the last result, the *base*. Without a base it takes three words, and so does every short
tensor. That keeps the bits of a tensor that is equal everywhere. Doubles and integers have digits enough for all their
bits; see digits.py.

    the large tensors | the weight | the other leaves, each digit by digit
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from p2pfl.errors import AggregationAborted, InvalidTree, RemoteProtocolError
from p2pfl.sums.encoding import (
    Doubles,
    Ring,
    ScaledEncoding,
    SumGrid,
    TensorSpan,
    Words,
    WordSource,
    unpacked_ranges,
)
from p2pfl.sums.trees.digits import INTEGER_DIGITS, MOST_MEMBERS, integer_total, real_total, write_integers, write_reals
from p2pfl.sums.trees.large import LargeTensor, LargeTensors
from p2pfl.sums.trees.layout import CHUNK, FLOATS, TreeLayout, chunks_of, stored, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import TensorSpec

__all__ = ["TreeAddend", "TreeEncoding", "check_values"]

_FLOAT_DIGITS = 3
_DOUBLE_DIGITS = 4
_MAX_RANGES = 1024  # of the leaves with digits; further ones share theirs
_LEAST_WORK = 1 << 10  # a leaf takes as long as so many entries, however short it is
_LARGEST = 1e29  # of a weighted entry; the extents of a difference must stay below 2^100


class TreeAddend(NamedTuple):
    """One member's flat tree, with its weight."""

    content: Vector
    weight: float


class _Place(NamedTuple):
    """The way in which a leaf is encoded."""

    start: int
    """Its first word; 0 for a large tensor."""
    digits: int
    """0 for a large tensor."""
    range: int | None
    """The number of its range; None for a large tensor, and for integers in a sum, which need none."""

    @property
    def precision(self) -> type[np.floating]:
        return np.longdouble if self.digits == _DOUBLE_DIGITS else np.float64

    def rows(self, signed: Vector, size: int) -> Vector:
        return signed[self.start : self.start + self.digits * size].reshape(self.digits, size)

    def read(self, total: WordSource, size: int, chunk: slice) -> Vector:
        """The columns of `rows` for some entries of a leaf of this size."""
        starts = range(self.start, self.start + self.digits * size, size)
        return np.array([total[start + chunk.start : start + chunk.stop] for start in starts]).view("<i4")


def check_values(layout: TreeLayout, addend: TreeAddend) -> None:
    """Raise InvalidTree, with the name of the leaf, unless all numbers can be added."""
    for leaf, entries in layout.views(addend.content):
        largest = _largest(entries, leaf)
        if not math.isfinite(largest):
            raise InvalidTree(f"{leaf.name} has NaN or infinite numbers; lower the learning rate, or leave it out")
        if largest * addend.weight > _LARGEST:
            raise InvalidTree(
                f"{leaf.name} reaches {largest:.3g}, which times the weight is above {_LARGEST:g}; scale it down, or "
                "leave it out"
            )


@dataclass(frozen=True)
class TreeEncoding:
    """All that the members of a sum of trees agree on before they know its ranges; see SumEncoding."""

    layout: TreeLayout
    is_mean: bool
    has_base: bool

    def _is_large(self, leaf: TensorSpec) -> bool:
        is_single = leaf.dtype in FLOATS and leaf.dtype != "f64"
        is_short = TensorSpan.of((math.prod(leaf.shape),)).is_wide
        return is_single and not is_short and (self.has_base or not self.is_mean)

    @cached_property
    def _scaled(self) -> ScaledEncoding:
        sizes = (math.prod(leaf.shape) for leaf in self.layout.leaves if self._is_large(leaf))
        return ScaledEncoding(tuple(TensorSpan(size, is_wide=False) for size in sizes), MOST_MEMBERS)

    @cached_property
    def _large_entries(self) -> int:
        return sum(span.size for span in self._scaled.spans)

    @property
    def _weight_range(self) -> int:
        return self._scaled.range_count

    @cached_property
    def _weight(self) -> _Place:
        return _Place(self._scaled.size(self._large_entries), _DOUBLE_DIGITS, self._weight_range)

    @cached_property
    def _places(self) -> tuple[_Place, ...]:
        places = []
        word = self._weight.start + self._weight.digits
        for number, leaf in enumerate(self.layout.leaves):
            size = math.prod(leaf.shape)
            if self._is_large(leaf):
                places.append(_Place(0, 0, None))
                continue
            if leaf.dtype in FLOATS or self.is_mean:
                digits = _FLOAT_DIGITS if leaf.dtype in FLOATS - {"f64"} else _DOUBLE_DIGITS
                places.append(_Place(word, digits, self._weight_range + 1 + number % _MAX_RANGES))
            else:
                places.append(_Place(word, INTEGER_DIGITS, None))
            word += places[-1].digits * size
        return tuple(places)

    @cached_property
    def words(self) -> int:
        """The words of an encoded tree."""
        leaves = zip(self.layout.leaves, self._places, strict=True)
        digits = sum(place.digits * math.prod(leaf.shape) for leaf, place in leaves)
        return self._weight.start + self._weight.digits + digits

    @property
    def range_count(self) -> int:
        return self._scaled.range_count + 1 + min(len(self.layout.leaves), _MAX_RANGES)

    def size(self, numel: int) -> int:
        return self.words

    def least(self, listed: int) -> int:
        return 1

    def ring(self, most_clients: int) -> Ring:
        return Ring(32)

    # -- a member ----------------------------------------------------------------------------------------------------

    def _large(self, addend: TreeAddend, base: Vector | None) -> LargeTensors:
        leaves = self._leaves(addend.content, base)
        tensors = [
            LargeTensor(leaf.dtype, entries, before) for leaf, place, entries, before in leaves if not place.digits
        ]
        return LargeTensors.of(tensors, addend.weight)

    def extents(self, addend: TreeAddend, base: Vector | None) -> Doubles:
        """A member's share of each range."""
        extents = np.zeros(self.range_count)
        extents[: self._scaled.range_count] = self._scaled.extents(self._large(addend, base))
        extents[self._weight_range] = addend.weight
        for leaf, place, entries, _ in self._leaves(addend.content, None):
            if place.range is not None:
                extent = addend.weight * _largest(entries, leaf)
                extents[place.range] = max(extents[place.range], extent)
        return extents

    def ranges(self, packed: bytes) -> Doubles:
        """Unpack the ranges of a sum. Raises RemoteProtocolError if no sum can have them."""
        ranges = unpacked_ranges(packed)
        if ranges.shape != (self.range_count,) or not (np.isfinite(ranges) & (ranges >= 0)).all():
            raise RemoteProtocolError("received ranges that do not fit the tensors of the sum")
        return ranges

    def total_weight(self, ranges: Doubles) -> float:
        """The sum of the members' weights, or up to a percent more."""
        return self._grid(ranges).total_weight

    def encoding_steps(self, words: Words, addend: TreeAddend, base: Vector | None, ranges: Doubles) -> Iterator[int]:
        """Write a member's integers into `words`, in short steps. Tied tensors get equal ones."""
        large = self._large(addend, base)
        yield from self._grid(ranges).encoding_steps(words[: self._weight.start], large, seed=None)
        signed = words.view("<i4")
        write_reals(self._weight.rows(signed, 1), np.array([addend.weight]), ranges[self._weight_range])
        since_pause = 0
        for leaf, place, entries, _ in self._leaves(addend.content, None):
            for chunk in chunks_of(len(entries) if place.digits else 0):
                since_pause += max(chunk.stop - chunk.start, _LEAST_WORK)
                if since_pause >= CHUNK:
                    since_pause = 0
                    yield place.start + chunk.start
                digits = place.rows(signed, len(entries))[:, chunk]
                values = values_of(entries[chunk], leaf.dtype)
                if place.range is None:
                    write_integers(digits, values)
                else:
                    write_reals(digits, values.astype(place.precision) * addend.weight, ranges[place.range])

    # -- the result --------------------------------------------------------------------------------------------------

    def result(self, total: WordSource, base: Vector | None, ranges: Doubles) -> Vector:
        """The flat tree of the mean or the sum.

        Raises RemoteProtocolError for a total that valid trees cannot have, and AggregationAborted if a sum does not
        fit its type.
        """
        weight = real_total(self._weight.read(total, 1, slice(0, 1)), ranges[self._weight_range], np.longdouble)[0]
        if not 0 < weight <= ranges[self._weight_range]:
            raise RemoteProtocolError("the weights of the sum exceed their range; a member has sent an invalid tree")
        divisor = weight if self.is_mean else np.longdouble(1)
        large = self._grid(ranges).totals(total)
        content = self.layout.blank()
        in_order_of_words = sorted(self._leaves(content, base), key=lambda each: each[1].start)
        for leaf, place, entries, before in in_order_of_words:
            for chunk in chunks_of(len(entries)):
                if not place.digits:
                    values = _moved(*next(large), float(divisor), None if before is None else before[chunk], leaf)
                elif place.range is None:
                    values = _fitting(integer_total(place.read(total, len(entries), chunk), entries.dtype), leaf)
                else:
                    values = real_total(place.read(total, len(entries), chunk), ranges[place.range], place.precision)
                    values /= place.precision(divisor)
                entries[chunk] = _storable(values, leaf)
        return content

    def plain_result(self, addends: Sequence[TreeAddend]) -> Vector:
        """The result for trees that are not masked. Raises AggregationAborted if a sum does not fit its type."""
        content = self.layout.blank()
        weights = [addend.weight for addend in addends]
        views = zip(self.layout.views(content), *(self.layout.views(each.content) for each in addends), strict=True)
        for (leaf, entries), *given in views:
            for chunk in chunks_of(len(entries)):
                values = [values_of(each[chunk], leaf.dtype) for _, each in given]
                entries[chunk] = _storable(self._plain_total(leaf, values, weights), leaf)
        return content

    def _plain_total(self, leaf: TensorSpec, values: list[Vector], weights: list[float]) -> Vector:
        if leaf.dtype not in FLOATS and not self.is_mean:
            digits = np.zeros((len(values), INTEGER_DIGITS, len(values[0])), np.int32)
            for rows, each in zip(digits, values, strict=True):
                write_integers(rows, each)
            return _fitting(integer_total(digits.sum(axis=0), values[0].dtype), leaf)
        precision: type[np.floating] = np.float64 if leaf.dtype in FLOATS - {"f64"} else np.longdouble
        total = np.asarray(sum(each.astype(precision) * weight for each, weight in zip(values, weights, strict=True)))
        return total / np.array(weights, precision).sum() if self.is_mean else total

    def _grid(self, ranges: Doubles) -> SumGrid:
        return SumGrid(self._scaled, ranges[: self._scaled.range_count])

    def _leaves(
        self, content: Vector, base: Vector | None
    ) -> Iterator[tuple[TensorSpec, _Place, Vector, Vector | None]]:
        """Each leaf with its place, its entries, and those of the base."""
        befores = None if base is None else self.layout.views(base)
        for (leaf, entries), place in zip(self.layout.views(content), self._places, strict=True):
            yield leaf, place, entries, None if befores is None else next(befores)[1]


def _largest(entries: Vector, leaf: TensorSpec) -> float:
    """The largest magnitude; NaN if there is a NaN."""
    ends = [0.0]
    for chunk in chunks_of(len(entries)):
        values = values_of(entries[chunk], leaf.dtype)
        ends += float(values.max()), -float(values.min())
    return float(np.max(ends))


def _moved(total: Doubles, error: float, divisor: float, before: Vector | None, leaf: TensorSpec) -> Doubles:
    """The entries of the base after the mean change. Rounding makes none negative, as they may be variances."""
    total /= divisor
    if before is None:
        return total + 0.0  # -0.0 stands for no change, and this is no change of anything
    base = values_of(before, leaf.dtype)
    total += base
    is_just_below = total < 0
    is_just_below &= total >= -error / divisor
    if is_just_below.any():
        total[is_just_below & (base >= 0)] = 0.0
    return total


def _fitting(total: Vector | None, leaf: TensorSpec) -> Vector:
    if total is None:
        raise AggregationAborted(f"the sum of {leaf.name} is too large for its type, {leaf.dtype}; use a wider one")
    return total


def _storable(values: Vector, leaf: TensorSpec) -> Vector:
    entries = stored(values, leaf.dtype)
    return _fitting(entries if np.isfinite(values_of(entries, leaf.dtype)).all() else None, leaf)
