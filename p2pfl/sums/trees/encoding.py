"""Encodes a flat tree as integers that can be added under masks, and decodes their sum as a flat tree.

A mean is sent as its difference to the last result, the *base*. Trained weights then take one word for each entry, and
so does any large tensor of floats, also in a sum. All others, and those of a first mean, take three or four; see
leaves.py. With fewer than 32 bits, several entries of a change share a word; see narrow_leaf.py.

    the number of members | the weight | the leaves, each digit by digit

The members first find the ranges of the sum, which fix the scale of each leaf; see protocols/ranges.py.

    the weight | to find outliers, two norms | large and narrow leaves | other leaves | whether they are near the base |
    with narrow leaves, the number of members | whether weights and leaves differ
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from p2pfl.errors import AggregationAborted, RemoteProtocolError
from p2pfl.sums.encoding import Doubles, Ring, Words, WordSource, unpacked_ranges
from p2pfl.sums.narrow import WIDE_BITS, NarrowGrid, fewest_bits, is_narrow
from p2pfl.sums.outliers import NO_NORMS, Norms, coarse
from p2pfl.sums.protocols.ranges import EXACT_RANGES, Measurement, blur, norm_blur
from p2pfl.sums.trees.digits import INTEGER_DIGITS, MOST_MEMBERS, real_total, write_reals
from p2pfl.sums.trees.fragments import TreeFragment
from p2pfl.sums.trees.layout import CHUNK, FLOATS, TreeBytes, TreeLayout, chunks_of
from p2pfl.sums.trees.leaves import (
    AnyLeaf,
    EqualLeaf,
    IntegerLeaf,
    LargeLeaf,
    LeafCode,
    OwnPart,
    SumFacts,
    TruthLeaf,
    UnchangedLeaf,
    WideLeaf,
)
from p2pfl.sums.trees.narrow_leaf import NarrowLeaf, narrow_words, norm_of_change
from p2pfl.sums.trees.rounding import HALVES, ChunkMemory, Dither, half_type_of
from p2pfl.sums.trees.values import TreeAddend, has_infinity, largest, largest_change, unequal_infinity
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import TensorSpec

__all__ = ["TreeEncoding"]

_LONGEST_SHORT = 1 << 16  # entries
_FEWEST_TRAINED = 64  # entries; the range of a shorter leaf with one word would show too much of each
_FLOAT_DIGITS = 3
_DOUBLE_DIGITS = 4
_WEIGHT = slice(1, 1 + _DOUBLE_DIGITS)  # its words
# So many fit into the head of a message; further leaves share theirs.
_MAX_LARGE_RANGES = 2048
_MAX_WIDE_RANGES = 1024
_MAX_COMPARISONS = 4096
_WIDE_BLUR_BITS = 16  # digits have bits to spare, and the range of a single number must not show that number
_NEAR = 0.25  # of the base's largest entry; its units are too coarse for a leaf that all have made smaller
_MOST_COARSE = 16.0  # the ranges' weight, in total weights, at which rounding would spoil short types
_MOST_FINE = 4096.0  # the same for singles and doubles
_KEPT_ENCODINGS = 12  # a program makes a few different calls in turn, one of them in fragments
_LEAST_WORK = 1 << 10  # a leaf takes as long as so many entries, however short it is
_SAMPLE = 1 << 10  # entries that stand for a leaf
_LARGEST_NORM = 2.0**99  # with its weight; the ranges cannot add twice as much
_FEWEST_TIED = 64  # entries; shorter leaves are equal by chance


class _Place(NamedTuple):
    """The words of a leaf, and the numbers of its ranges."""

    start: int
    stop: int
    digits: int
    is_narrow: bool
    range: int | None = None
    """None for truth values, and for integers in a sum."""
    near: int | None = None
    """Only for a leaf with digits that can use the base."""
    comparison: int | None = None
    """Only for a leaf with digits in a mean. It counts from the first comparison, which is that of the weights."""

    def rows(self, signed: Vector, size: int) -> Vector:
        return signed[self.start : self.stop].reshape(self.digits, size)

    def chunks(self, size: int) -> Iterator[slice]:
        """The pieces of a leaf of this size. They end where those of the masks do, which saves a copy of each."""
        ends = [0, *range(-self.start % CHUNK or CHUNK, size, CHUNK), size]
        return (slice(start, stop) for start, stop in pairwise(ends) if stop > start)

    def read(self, total: WordSource, size: int, chunk: slice) -> Vector:
        """The columns of `rows` for some entries of a leaf of this size."""
        starts = range(self.start, self.start + self.digits * size, size)
        rows = [total[start + chunk.start : start + chunk.stop] for start in starts]
        return (rows[0][np.newaxis] if self.digits == 1 else np.array(rows)).view("<i4")


class _Leaf(NamedTuple):
    number: int
    spec: TensorSpec
    place: _Place
    entries: Vector
    before: Vector | None

    @property
    def sample(self) -> Vector:
        """Some entries from all over the leaf. Of a sparse one, these are not zero."""
        sample = self.entries[:: max(1, len(self.entries) // _SAMPLE)]
        if len(sample) == len(self.entries) or np.count_nonzero(sample) >= _FEWEST_TIED:
            return sample
        chunks = (self.entries[chunk] for chunk in chunks_of(len(self.entries)))
        return np.concatenate([sample, *(chunk[chunk != 0][:_FEWEST_TIED] for chunk in chunks)])

    def is_near(self, reach: float) -> bool:
        """Whether the base is a good grid for a leaf with this largest entry, or has entries that it must keep."""
        if self.before is None:
            return False
        return reach >= _NEAR * largest(self.before, self.spec) or bool(self.before[self.entries == self.before].any())

    def seed(self, secret: bytes, use: bytes) -> bytes:
        """A secret of its own. Tied tensors get the same, so that they stay equal."""
        name = self.sample.tobytes() if len(self.entries) >= _FEWEST_TIED else self.number.to_bytes(8, "little")
        return hashlib.blake2b(name, key=secret, person=use, digest_size=32).digest()


class _Slots:
    """Gives out the numbers of ranges of one kind."""

    def __init__(self, first: int, wanted: int, most: int) -> None:
        self.stop = first + min(wanted, most)
        self._numbers = iter([first + number % most for number in range(wanted)])

    def take(self) -> int:
        return next(self._numbers)


@dataclass(frozen=True)
class TreeEncoding:
    """All that the members of a sum of trees agree on before they know its ranges; see SumEncoding."""

    layout: TreeLayout
    is_mean: bool
    has_base: bool
    bits: int = WIDE_BITS
    """Of an entry of a narrow leaf."""
    statistics: tuple[int, ...] = ()
    """The numbers of the leaves that are not trained, and never narrow."""
    fragment: int | None = None
    """The number of the only fragment that is added. The others stay as in the base."""
    finds_outliers: bool = False
    """Whether the ranges have the norms of the members' changes."""
    is_model: bool = False
    """Whether it is the model of a loop, whose floats are trained weights apart from `statistics`."""

    @lru_cache(maxsize=_KEPT_ENCODINGS)  # noqa: B019 - keeping them is its purpose
    def planned(self) -> TreeEncoding:
        """An equal encoding that an earlier step has planned, if there is one."""
        return self

    @cached_property
    def _fragment(self) -> TreeFragment:
        return TreeFragment(self.layout, self.fragment)

    @property
    def _leading_ranges(self) -> int:
        """Those that belong to no leaf."""
        return EXACT_RANGES if self.finds_outliers else 1

    def _is_narrow(self, number: int) -> bool:
        leaf = self.layout.leaves[number]
        may_be = self.has_base and self.bits < WIDE_BITS and number not in self.statistics
        return may_be and leaf.dtype in FLOATS and is_narrow(leaf.shape)

    def _digits(self, number: int) -> int:
        leaf = self.layout.leaves[number]
        if leaf.dtype not in FLOATS - {"f64"}:
            return _DOUBLE_DIGITS if self.is_mean or leaf.dtype == "f64" else INTEGER_DIGITS
        if self.is_mean and not self.has_base:
            return _FLOAT_DIGITS
        size = math.prod(leaf.shape)
        is_trained = self.is_model and number not in self.statistics and size >= _FEWEST_TRAINED
        return 1 if is_trained or size > _LONGEST_SHORT else _FLOAT_DIGITS

    def _is_wide(self, number: int) -> bool:
        dtype = self.layout.leaves[number].dtype
        has_range = dtype in FLOATS or (self.is_mean and dtype != "bool")
        return has_range and self._digits(number) > 1

    def _may_use_base(self, number: int) -> bool:
        """A single number does not, since it would have to tell whether it is near."""
        return self.has_base and self._is_wide(number) and math.prod(self.layout.leaves[number].shape) > 1

    @cached_property
    def _places(self) -> dict[int, _Place]:
        """By the numbers of the leaves that are added."""
        spans = self._fragment.spans
        narrow = set(filter(self._is_narrow, spans))
        others = [number for number in spans if number not in narrow]
        large_count = len(narrow) + sum(self._digits(number) == 1 for number in others)
        large = _Slots(self._leading_ranges, large_count, _MAX_LARGE_RANGES)
        wide = _Slots(large.stop, sum(map(self._is_wide, others)), _MAX_WIDE_RANGES)
        near = _Slots(wide.stop, sum(map(self._may_use_base, others)), _MAX_WIDE_RANGES)
        comparisons = _Slots(1, len(spans), _MAX_COMPARISONS)
        places = {}
        word = _WEIGHT.stop
        for number, span in spans.items():
            size = span.stop - span.start
            if number in narrow:
                place = _Place(word, word + narrow_words(size, self.bits), 1, is_narrow=True)
            else:
                place = _Place(word, word + self._digits(number) * size, self._digits(number), is_narrow=False)
            if place.digits == 1:
                place = place._replace(range=large.take())
            elif self._is_wide(number):
                place = place._replace(range=wide.take())
            if place.digits > 1 and self.is_mean:
                place = place._replace(comparison=comparisons.take())
            if place.digits > 1 and self._may_use_base(number):
                place = place._replace(near=near.take())
            places[number] = place
            word = place.stop
        return places

    @cached_property
    def words(self) -> int:
        """The words of an encoded tree."""
        return max(place.stop for place in self._places.values())

    @cached_property
    def has_narrow_leaves(self) -> bool:
        return any(place.is_narrow for place in self._places.values())

    @cached_property
    def range_count(self) -> int:
        of_leaves = max(max(place.near or 0, place.range or 0) for place in self._places.values())
        return max(self._leading_ranges, 1 + of_leaves) + self.has_narrow_leaves

    @cached_property
    def _comparison_count(self) -> int:
        return 1 + max(place.comparison or 0 for place in self._places.values())

    @cached_property
    def _has_integers(self) -> bool:
        return any(leaf.dtype not in FLOATS and leaf.dtype != "bool" for leaf in self.layout.leaves)

    def size(self, numel: int) -> int:
        return self.words

    def least(self, listed: int) -> int:
        return 1

    def ring(self, most_clients: int) -> Ring:
        return Ring(32)

    def _leaves(self, content: TreeBytes, base: Vector | None) -> Iterator[_Leaf]:
        befores = None if base is None else self.layout.views(base)
        for number, (spec, entries) in enumerate(self.layout.views(content)):
            before = None if befores is None else next(befores)[1]
            if (span := self._fragment.spans.get(number)) is not None:
                yield _Leaf(number, spec, self._places[number], entries[span], _part(before, span))

    # -- the ranges --------------------------------------------------------------------------------------------------

    def measurement(
        self, addend: TreeAddend, base: Vector | None, secret: bytes, lasting: bytes, change: Norms = NO_NORMS
    ) -> Measurement:
        """A member's part in the ranges. Raises InvalidTree. `change`: its norms, if the sum finds outliers.

        `secret` must be new for each value and set of members. `lasting` must change with the members and only then,
        since many blurs of one weight would show it. All ranges get the weight's blur too, or those of many tensors
        would show it.
        """
        extents = np.zeros(self.range_count)
        extents[0] = addend.weight
        factors = blur(secret, self.range_count, _WIDE_BLUR_BITS)
        factors[0] = 1.0
        norms = {place.range for place in self._places.values() if place.is_narrow and place.range is not None}
        for at in range(1, self._leading_ranges):
            extents[at] = min(addend.weight * coarse(change[at - 1]), _LARGEST_NORM)
            factors[at] = norm_blur(secret + b"change %d" % at)
            norms.add(at)
        hashes = [hashlib.blake2b(digest_size=16) for _ in range(self._comparison_count)]
        weight = addend.weight.hex().encode()
        # Only a mean of integers has a use for equal weights. Elsewhere they count as different.
        hashes[0].update(weight if self._has_integers and self.is_mean else secret)
        for leaf in self._leaves(addend.content, base):
            place = leaf.place
            if place.comparison is not None:
                hashes[place.comparison].update(leaf.entries.view(np.uint8).data)
            if place.range is None:
                continue
            reach = self._reach(leaf)
            if reach < math.inf:
                extents[place.range] = max(extents[place.range], addend.weight * reach)
            seed = leaf.seed(secret, b"blur")
            if place.range in norms:
                factors[place.range] = norm_blur(seed)
            else:
                factors[place.range] = blur(seed, 1, 1 if place.digits == 1 else _WIDE_BLUR_BITS)[0]
            if place.near is not None and leaf.is_near(reach):
                extents[place.near] = 1.0
        factors *= blur(lasting + weight, 1)
        if self.has_narrow_leaves:  # the last range counts the members
            extents[-1] = factors[-1] = 1.0
        return Measurement(extents, factors, [each.digest() for each in hashes], sorted(norms))

    def _reach(self, leaf: _Leaf) -> float:
        """The largest number that a leaf sends, or its norm. It is infinite only if it may be equal everywhere."""
        if leaf.place.is_narrow and leaf.before is not None:
            reach = norm_of_change(leaf.entries, leaf.before, leaf.spec)
        elif leaf.place.digits == 1 and leaf.before is not None:
            reach = largest_change(leaf.entries, leaf.before, leaf.spec)
        else:
            reach = largest(leaf.entries, leaf.spec)
        if reach == math.inf and leaf.place.comparison is None:
            raise unequal_infinity(leaf.spec.name)
        return reach

    def ranges(self, packed: bytes) -> Doubles:
        """Unpack the ranges of a sum. Raises RemoteProtocolError if no sum can have them."""
        ranges = unpacked_ranges(packed)
        fits = ranges.shape == (self.range_count + self._comparison_count,)
        if not fits or not (np.isfinite(ranges) & (ranges >= 0)).all() or not ranges[0]:
            raise RemoteProtocolError("received ranges that do not fit the tensors of the sum")
        members = self._measured_members(ranges)
        if self.has_narrow_leaves and not (0 < members <= MOST_MEMBERS and fewest_bits(members) <= self.bits):
            raise RemoteProtocolError("received ranges of more members than the bits of the sum allow")
        return ranges

    def _measured_members(self, ranges: Doubles) -> int:
        return int(ranges[self.range_count - 1])

    def _narrow_grid(self, ranges: Doubles) -> NarrowGrid | None:
        if not self.has_narrow_leaves:
            return None
        return NarrowGrid(self.bits, self._measured_members(ranges), ranges.astype("<f8").tobytes())

    @property
    def _longest_chunk(self) -> int:
        return CHUNK if self.has_narrow_leaves else min(CHUNK, self.layout.numel)

    def check(self, addend: TreeAddend, ranges: Doubles) -> None:
        """Raise InvalidTree if a member has -inf in a leaf that is not equal everywhere."""
        for leaf in self._leaves(addend.content, None):
            differs = leaf.place.comparison is not None and not self._is_equal(leaf.place.comparison, ranges)
            if differs and has_infinity(leaf.entries, leaf.spec):
                raise unequal_infinity(leaf.spec.name)

    def unequal_leaves(self, ranges: Doubles) -> set[int]:
        """The numbers of the leaves of a first mean that differ among the members."""
        return {number for number, place in self._places.items() if not self._is_equal(place.comparison, ranges)}

    def _is_equal(self, comparison: int | None, ranges: Doubles) -> bool:
        return comparison is not None and not ranges[self.range_count + comparison]

    def _code(self, leaf: _Leaf, ranges: Doubles) -> LeafCode:
        spec, place = leaf.spec, leaf.place
        total_weight = float(ranges[0])
        is_equal = self._is_equal(place.comparison, ranges)
        if spec.dtype == "bool" and not is_equal:
            return TruthLeaf(total_weight) if self.is_mean else AnyLeaf()
        if place.range is None or (spec.dtype not in FLOATS and (is_equal or self._is_equal(0, ranges))):
            return IntegerLeaf(spec, leaf.entries.dtype)
        if is_equal:
            return EqualLeaf(spec, leaf.entries.dtype)
        range_ = float(ranges[place.range])
        if place.digits == 1:
            may_share_range = len(self.layout.leaves) > _MAX_LARGE_RANGES
            is_fixed = may_share_range and leaf.before is not None and has_infinity(leaf.before, spec)
            return UnchangedLeaf() if is_fixed or not range_ else LargeLeaf(spec, range_, total_weight)
        largest_before = None
        if leaf.before is not None and place.near is not None and ranges[place.near]:
            largest_before = largest(leaf.before, spec)
        return WideLeaf(spec, range_, total_weight, None if largest_before == math.inf else largest_before)

    # -- the sum -----------------------------------------------------------------------------------------------------

    def encoding_steps(
        self, words: Words, addend: TreeAddend, base: Vector | None, ranges: Doubles, secret: bytes
    ) -> Iterator[int]:
        """Write a member's integers into `words`, in short steps. Each yields the number of leading final words."""
        signed = words.view("<i4")
        signed[0] = 1
        write_reals(signed[_WEIGHT, np.newaxis], np.array([addend.weight]), ranges[0])
        since_pause = 0
        scratch = ChunkMemory(self._longest_chunk)
        grid = self._narrow_grid(ranges)
        for leaf in self._leaves(addend.content, base):
            code = self._code(leaf, ranges)
            copied = half_type_of(leaf.sample, leaf.spec.dtype) if self.is_mean else None
            own = OwnPart(addend.weight, Dither(leaf.seed(secret, b"round")), copied, scratch)
            if leaf.place.is_narrow:
                own_words = signed[leaf.place.start : leaf.place.stop]
                for done in _narrow(leaf, code, grid).writing(own_words, leaf.entries, own):
                    yield leaf.place.start + done
                continue
            rows = leaf.place.rows(signed, len(leaf.entries))
            for chunk in chunks_of(len(leaf.entries)):
                since_pause += max(chunk.stop - chunk.start, _LEAST_WORK)
                if since_pause >= CHUNK:
                    since_pause = 0
                    yield leaf.place.start + chunk.start
                code.write(rows[:, chunk], leaf.entries[chunk], _part(leaf.before, chunk), own)

    def result(
        self,
        total: WordSource,
        base: Vector | None,
        ranges: Doubles,
        note_weight: Callable[[float], None] = lambda weight: None,
    ) -> Vector:
        """The flat tree of the mean or the sum. Every processor makes the same bytes. `note_weight` gets the divisor.

        Raises RemoteProtocolError for a total that valid trees cannot have, SumOverflow if a sum does not fit its type,
        and AggregationAborted if too much weight was lost since the ranges were found.
        """
        facts = self._facts(total, ranges)
        note_weight(facts.divisor)
        grid = self._narrow_grid(ranges)
        content = self._fragment.blank(base)
        for leaf in self._leaves(content, base):
            code = self._code(leaf, ranges)
            if leaf.place.is_narrow:
                _narrow(leaf, code, grid).read(total, leaf.place.start, leaf.entries, facts)
                continue
            for chunk in leaf.place.chunks(len(leaf.entries)):
                rows = leaf.place.read(total, len(leaf.entries), chunk)
                leaf.entries[chunk] = code.read(rows, _part(leaf.before, chunk), facts.at(chunk.start % CHUNK))
        return content

    def _facts(self, total: WordSource, ranges: Doubles) -> SumFacts:
        members = int(total[0:1][0])
        weight = float(real_total(total[_WEIGHT].view("<i4")[:, np.newaxis], ranges[0], np.float64)[0])
        if not 0 < members <= MOST_MEMBERS or not 0 < weight <= ranges[0]:
            raise RemoteProtocolError("the weights of the sum exceed their range; a member has sent an invalid tree")
        is_coarse = self._has_integers or any(leaf.dtype in HALVES for leaf in self.layout.leaves)
        if ranges[0] > weight * (_MOST_COARSE if is_coarse else _MOST_FINE):
            raise AggregationAborted(
                "members with nearly all the weight were lost, so the rest is rounded too coarsely"
            )
        dither = Dither(hashlib.blake2b(ranges.astype("<f8").tobytes(), digest_size=32).digest())  # new by their blur
        count = self._longest_chunk
        doubles, singles = (np.tile(dither.fill(np.empty(count, kind)), 2) for kind in (np.float64, np.float32))
        return SumFacts(members, weight if self.is_mean else 1.0, self.is_mean, doubles, singles, ChunkMemory(count))


def _narrow(leaf: _Leaf, code: LeafCode, grid: NarrowGrid | None) -> NarrowLeaf:
    assert grid is not None and leaf.before is not None, "a sum with narrow leaves has a grid and a base"
    return NarrowLeaf(code if isinstance(code, LargeLeaf) else None, grid, leaf.before)


def _part(entries: Vector | None, chunk: slice) -> Vector | None:
    return None if entries is None else entries[chunk]
