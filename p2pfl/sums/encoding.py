"""Encodes weighted vectors as integers that can be added under masks, and decodes their sum as the weighted mean.

The scale comes from the data. For each tensor, a member's *extent* is its weight times its largest entry. The total of
the extents is the tensor's *range*: no entry of the weighted sum can exceed it, so nothing is clipped and nothing wraps
around. protocols/ranges.py adds the extents without showing them.

The integers are signed, so zero is exact. An entry of a large tensor takes one word, and is rounded at random, which is
exact on average. An entry of a *wide* tensor takes further words, and is rounded up. So the mean change of a variance
is never rounded below the true one, and the variance cannot become negative.

The words are finer than a model's numbers, so a member covers the entries that it has changed; see last_places.py.

    the first word of each entry | the further words of those that are wide | weight, loss, clipped share | zeros

A sum whose masks have not cancelled must be noticed. In words of 32 bits, two spare bits show it. Words of 16 bits have
none to spare, so they end with a few zeros, which must add up to zero. A short vector could pass by chance, so the
clipped share must also be that of a whole number of entries.

Both ways go piece by piece, so that a piece is still in the cache when its masks go on, or have just come off.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from p2pfl.errors import AggregationAborted, RemoteProtocolError, require
from p2pfl.sums.last_places import NOISE_BYTES, Singles, covered, last_place, last_places, significant_bits
from p2pfl.wire.memory import allocate

__all__ = [
    "MAX_BITS", "MIN_BITS", "Doubles", "Floats", "Mean", "Ring", "ScaledEncoding", "SumEncoding", "SumGrid",
    "TensorSpan", "WeightedVector", "WordSource", "Words", "check_settings", "clip_entries", "fill_dither",
    "has_short_words", "packed_ranges", "unpacked_ranges",
]  # fmt: skip

Words = npt.NDArray[np.uint16 | np.uint32 | np.uint64]
Floats = npt.NDArray[np.float32] | npt.NDArray[np.float64]
Doubles = npt.NDArray[np.float64]
MIN_BITS = 8
"""The smallest value of `course.secagg.bits` without narrow words, and the largest with them."""
MAX_BITS = 24
"""The largest value of `course.secagg.bits`."""
_SUM_BITS = 30  # fits the field of Shamir's shares, and leaves room to notice a sum whose masks have not cancelled
_SHORT_BITS = 16  # of a short word
_MOST_IN_SHORT_WORDS = 64  # members; the error of a mean grows with their number
_WIDE_BITS = 34  # that a wide entry has at least in short words; enough to count examples exactly
_ZEROS = 4  # short words that are zero by chance in one of 2^64 sums
_LONGEST_WIDE = 1 << 16  # entries of a vector that is wide without being asked
_MAX_RANGES = 4096  # so many fit into the head of a message; further tensors share theirs
_WEIGHT, _LOSS, _TENSORS = 0, 1, 2  # places among the extents and ranges
_SCALARS = 3  # the weight, the loss and the clipped share, with two words or more each
_CHUNK = 1 << 16  # entries that are encoded at once, so that they stay in the cache
_DOUBLE_ERROR = 2.0**-48  # relative; covers the few operations that encode and decode a number
_NOT_CANCELLED = "the masks of the sum do not cancel; at least one client sent an invalid update"


@dataclass(frozen=True, slots=True)
class Ring:
    """Integers modulo 2^bits, with 16, 32 or 64 bits, in which sums are computed."""

    bits: int

    @property
    def dtype(self) -> np.dtype[np.uint16 | np.uint32 | np.uint64]:
        """The type of arrays of such integers."""
        return np.dtype(f"<u{self.word_bytes}")

    def array(self, buffer: memoryview) -> Words:
        """The integers in a buffer, in place."""
        words: Words = np.frombuffer(buffer, dtype=self.dtype)
        return words

    def empty(self, size: int) -> Words:
        """So many integers, with undefined values."""
        return self.array(allocate(size * self.word_bytes))

    @property
    def word_bytes(self) -> int:
        """Bytes of one integer."""
        return self.bits // 8


class WordSource(Protocol):
    """The integers of a sum: an array, or a masked sum that loses its masks as it is read."""

    def __len__(self) -> int: ...

    def __getitem__(self, places: slice, /) -> Words:
        """The integers at these consecutive places. Do not write to them."""


class SumEncoding(Protocol):
    """All that a session needs to know of the way in which vectors become integers. It is a frozen dataclass."""

    @property
    def range_count(self) -> int:
        """The number of ranges that the members find before they mask; 0 if the scale is public."""

    def size(self, numel: int) -> int:
        """The words of an encoded vector of `numel` numbers."""

    def least(self, listed: int) -> int:
        """The smallest number of vectors in a sum, for a list of `listed` members."""

    def ring(self, most_clients: int) -> Ring:
        """The ring in which the sum of so many vectors does not wrap around."""


@dataclass(frozen=True, slots=True)
class Mean:
    """The result of a sum. `vector` is the weighted mean."""

    vector: Floats
    weight: float
    """The sum of the members' weights."""
    loss: float
    """The members' weighted mean loss; NaN if unknown."""
    clipped: float
    """The share of entries that were clipped; NaN if unknown."""


class TensorSpan(NamedTuple):
    """A tensor within a flat vector."""

    size: int
    is_wide: bool

    @classmethod
    def of(cls, shape: Sequence[int], *, is_statistic: bool = False) -> TensorSpan:
        """Running statistics are wide, and so are short vectors, which may be such statistics under another name.

        >>> TensorSpan.of((512,)), TensorSpan.of((512, 256))
        (TensorSpan(size=512, is_wide=True), TensorSpan(size=131072, is_wide=False))
        """
        size = math.prod(shape)
        return cls(size, is_statistic or max(shape, default=1) == size <= _LONGEST_WIDE)


@dataclass(frozen=True, slots=True)
class WeightedVector:
    """The contribution of one member to a sum."""

    vector: Floats
    weight: float
    loss: float = math.nan
    base: Floats | None = None
    """If given, the contribution is `vector` less this one. It may be shorter, and then counts as 0 beyond its end."""
    origin: Floats | None = field(default=None, kw_only=True)
    """The model before training. Entries that differ from it get noise in their last place. It may be shorter."""

    def entries(self, places: slice, space: Floats) -> Floats:
        """The contribution at these places: a view of `vector`, or else of the start of `space`."""
        entries = self.vector[places]
        if self.base is None or places.start >= len(self.base):
            return entries
        before = self.base[places]
        difference = space[: len(entries)]
        np.subtract(entries[: len(before)], before, out=difference[: len(before)])
        difference[len(before) :] = entries[len(before) :]
        return difference

    def noise_widths(self, places: slice, entries: Floats, space: Singles) -> Singles | None:
        """The width of the noise for each of the `entries` at these places; None if they get none.

        It is never more than the change, so an entry that was not changed stays exact. `space` has two rows; the
        result is a view of the first.
        """
        if not (bits := self._covered_bits(places)):
            return None
        assert self.origin is not None, "only entries with an origin are covered"
        values = np.asarray(self.vector[places], np.float32)
        widths, changes = space[:, : len(values)]
        if self.origin is not self.base:
            entries = np.subtract(values, self.origin[places], out=changes)
        np.abs(entries, out=changes)
        units = last_places(values, bits, widths)
        np.minimum(units, changes, out=units)
        return units

    def extent(self, places: slice, space: Floats) -> float:
        """The largest size of the contribution at these places, with its noise. NaN if an entry is."""
        extent = _largest(self.entries(places, space))
        if not 0 < extent < math.inf:
            return extent
        return extent + min(self.widest_noise(places), extent) / 2

    def widest_noise(self, places: slice) -> float:
        """A bound on the `noise_widths` at these places."""
        bits = self._covered_bits(places)
        return last_place(_largest(self.vector[places]), bits) if bits else 0.0

    def _covered_bits(self, places: slice) -> int:
        if self.origin is None or places.stop > len(self.origin):
            return 0
        return significant_bits(np.asarray(self.vector[places], np.float32))

    def chunks(self, start: int = 0, stop: int | None = None) -> Iterator[Floats]:
        """The contribution in chunks that fit into the cache. Each is valid until the next one is asked for."""
        stop = len(self.vector) if stop is None else stop
        space = np.empty(min(_CHUNK, stop - start), self.vector.dtype)
        for at in range(start, stop, _CHUNK):
            yield self.entries(slice(at, min(at + _CHUNK, stop)), space)


def _largest(entries: Floats) -> float:
    return float(max(entries.max(), -entries.min()))  # both are NaN if an entry is


def check_settings(bits: int, clip: float, most_loss: float = 0.0, *, fewest: int = MIN_BITS) -> None:
    """Raise ConfigError unless each of these settings of [course.secagg] is valid, or is 0."""
    is_valid = not bits or fewest <= bits <= MAX_BITS
    require(is_valid, f"course.secagg.bits is {bits}; it must be one of {fewest} to {MAX_BITS}")
    for name, value in (("clip", clip), ("most_loss", most_loss)):
        require(0 <= value < math.inf, f"course.secagg.{name} is {value}; it must be a positive number")


def has_short_words(bits: int, members: int, *, is_open: bool) -> bool:
    """Whether a masked sum of at most so many members has words of 16 bits, for this `course.secagg.bits`.

    In a large course, they would be much less precise than `bits` asks for, unless the sum fits anyway. The `members`
    of an open course are only a limit, which says nothing about its size.

    >>> [has_short_words(bits, 200, is_open=False) for bits in (0, 8, 16)], has_short_words(16, 32, is_open=False)
    ([False, True, False], True)
    """
    fits = bits + (members - 1).bit_length() <= _SHORT_BITS
    return 0 < bits <= _SHORT_BITS and (fits or is_open or members <= _MOST_IN_SHORT_WORDS)


@dataclass(frozen=True, slots=True)
class ScaledEncoding:
    """All that the members of a sum agree on before they know its ranges."""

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

    @property
    def sum_bits(self) -> int:
        """The low bits of a word that hold an entry of the sum, with its sign."""
        if self.is_short:
            return _SHORT_BITS
        return min(self.bits + (self.members - 1).bit_length(), _SUM_BITS) if self.bits else _SUM_BITS

    @property
    def further_words(self) -> int:
        """The words of a wide entry after its first. Each leaves room for the sum of all members."""
        if not self.is_short:
            return 1
        bits_in_each = _SHORT_BITS - 1 - math.log2(self.members)
        return math.ceil((_WIDE_BITS - (_SHORT_BITS - 1)) / bits_in_each)

    @property
    def zeros(self) -> int:
        """The words at the end that are always zero."""
        return _ZEROS if self.is_short else 0

    @property
    def range_count(self) -> int:
        """The number of ranges: one for the weights, one for the losses, and those of the tensors."""
        return _TENSORS + min(len(self.spans), _MAX_RANGES)

    def size(self, numel: int) -> int:
        """The words of an encoded vector of `numel` numbers."""
        wide = _SCALARS + sum(span.size for span in self.spans if span.is_wide)
        return numel + _SCALARS + self.further_words * wide + self.zeros

    def least(self, listed: int) -> int:
        """The smallest number of vectors in a sum that the encoding needs, for a list of `listed` members."""
        return 1

    def ring(self, most_clients: int) -> Ring:
        """The ring of a sum."""
        return Ring(_SHORT_BITS if self.is_short else 32)

    def extents(self, addend: WeightedVector) -> Doubles:
        """A member's weight, and its weight times its loss and times the largest entry of each tensor."""
        largest = np.zeros(self.range_count)
        largest[_WEIGHT] = 1.0
        largest[_LOSS] = abs(self.counted_loss(addend.loss))
        space = np.empty(min(_CHUNK, len(addend.vector)), addend.vector.dtype)
        start = 0
        for number, span in enumerate(self.spans):
            place = _place(number)
            stop = start + span.size
            for at in range(start, stop, _CHUNK):
                extent = addend.extent(slice(at, min(at + _CHUNK, stop)), space)
                if extent > largest[place] or math.isnan(extent):
                    largest[place] = extent
            start = stop
        return largest * addend.weight

    def counted_loss(self, loss: float) -> float:
        """A loss as it enters the sum. An unknown one counts as 0."""
        return min(loss, self.most_loss or math.inf) if math.isfinite(loss) else 0.0


def _place(tensor: int) -> int:
    """The place of a tensor's range among all ranges."""
    return _TENSORS + tensor % _MAX_RANGES


def packed_ranges(ranges: Doubles) -> bytes:
    """Round ranges up to bfloat16.

    >>> unpacked_ranges(packed_ranges(np.array([0.0, 3.0, 1001.0])))
    array([   0.,    3., 1004.])
    """
    fractions, exponents = np.frexp(ranges)
    rounded = np.ldexp(np.ceil(fractions * 256) / 256, exponents).astype("<f4")
    return bytes((rounded.view("<u4") >> 16).astype("<u2"))


def unpacked_ranges(packed: bytes) -> Doubles:
    """The inverse of `packed_ranges`. A `SumGrid` checks the result."""
    halves = np.frombuffer(packed, "<u2", len(packed) // 2)
    with np.errstate(invalid="ignore"):  # a peer may send any bits
        return (halves.astype("<u4") << 16).view("<f4").astype(np.float64)


class _Piece(NamedTuple):
    """Entries that are encoded at once."""

    entries: slice
    """Their places in the vector."""
    first_words: slice
    further_words: tuple[slice, ...]
    """Empty unless the entries are wide."""
    range: float


class SumGrid:
    """An encoding with the ranges of one sum."""

    def __init__(self, encoding: ScaledEncoding, ranges: Doubles) -> None:
        """Raises RemoteProtocolError for ranges that no sum can have."""
        if ranges.shape != (encoding.range_count,) or not (np.isfinite(ranges) & (ranges >= 0)).all():
            raise RemoteProtocolError("received ranges that do not fit the tensors of the sum")
        self.encoding = encoding
        self.total_weight = float(ranges[_WEIGHT])
        """At least the sum of the members' weights."""
        self.limit = encoding.clip * (encoding.clip_weight or self.total_weight) or math.inf
        """Entries times their weight are cut to this value."""
        self._ranges = ranges.copy()
        self._ranges[_TENSORS:] = np.minimum(ranges[_TENSORS:], encoding.members * self.limit)
        self._numel = sum(span.size for span in encoding.spans)
        self._size = encoding.size(self._numel)
        self._zeros = slice(self._size - encoding.zeros, self._size)
        self._most = (1 << encoding.sum_bits - 1) - 1  # the largest entry of a sum
        # Each member may round up once, and float32 is slightly inexact.
        self._top = self._most - encoding.members - (self._most >> 20)
        self._fine = self._most // encoding.members  # steps of a further word within one step of the word before

    def check(self, extents: Doubles) -> None:
        """Raise AggregationAborted unless a member's extents lie within the ranges."""
        cut = extents.copy()
        cut[_TENSORS:] = np.minimum(extents[_TENSORS:], self.limit)
        if not (cut <= self._ranges).all():
            raise AggregationAborted("the ranges of the sum are too small for this member's own vector")

    def excess(self, extents: Doubles) -> float:
        """A member's largest weighted entry, as a multiple of the value to which it is cut."""
        return float(extents[_TENSORS:].max(initial=0)) / self.limit

    def encoding_steps(self, words: Words, addend: WeightedVector, seed: bytes | None) -> Iterator[int]:
        """Write a member's integers into `words`, in steps of a millisecond or less.

        Each step yields the number of leading words that are final. `seed`: secret, for rounding at random and for
        the noise in the last place. None rounds to the nearest integer, without noise.
        """
        signed = words.view(f"<i{words.itemsize}")
        random = None if seed is None else np.random.SFC64(int.from_bytes(seed, "little"))
        space = np.empty(min(_CHUNK, self._numel), addend.vector.dtype)
        noise_space = np.empty((2, len(space)), np.float32)
        clipped = 0
        for piece in self._pieces():
            if _begins_step(piece):
                yield piece.first_words.start
            entries = addend.entries(piece.entries, space)
            steps = space[: len(entries)]
            widths = None
            if random is not None and not self._is_coarser(piece, addend):
                widths = addend.noise_widths(piece.entries, entries, noise_space)
            if self.limit < math.inf and addend.weight:
                entries, count = clip_entries(entries, widths, self.limit / addend.weight, steps)
                clipped += count
            if piece.further_words:
                if random is not None and widths is not None:
                    entries = entries + widths * (np.random.Generator(random).random(len(widths)) - 0.5)
                self._encode_wide(signed, piece, entries, addend.weight)
                continue
            factor = self._factor(piece, addend.weight)
            np.multiply(entries, factor, out=steps)
            if random is not None:
                noise = fill_dither(random, noise_space[1, : len(steps)])
                if widths is not None:
                    noise *= _whole_steps(widths, factor)
                steps += noise
            signed[piece.first_words] = np.rint(steps, out=steps)
        scalars = np.array([addend.weight, self._weighted_loss(addend, random), clipped / max(self._numel, 1)])
        for piece in self._scalar_pieces():
            self._encode_wide(signed, piece, scalars[piece.entries], 1.0)
        signed[self._zeros] = 0

    def _is_coarser(self, piece: _Piece, addend: WeightedVector) -> bool:
        """Whether a piece has so few bits that rounding at random already covers every last place."""
        if not self.encoding.bits or piece.further_words:
            return False
        return addend.widest_noise(piece.entries) * self._factor(piece, addend.weight) < 1

    def _weighted_loss(self, addend: WeightedVector, random: np.random.SFC64 | None) -> float:
        loss = self.encoding.counted_loss(addend.loss)
        if random is None or addend.origin is None:
            return addend.weight * loss
        return float(covered(loss, addend.weight, np.random.Generator(random).bytes(NOISE_BYTES)))

    def _factor(self, piece: _Piece, weight: float) -> float:
        return weight * self._top / piece.range if piece.range else 0.0

    def _encode_wide(self, signed: npt.NDArray[np.integer], piece: _Piece, entries: Floats, weight: float) -> None:
        rest = entries.astype(np.float64) * self._factor(piece, weight)
        *leading, last = piece.first_words, *piece.further_words
        for places in leading:
            whole = np.trunc(rest)
            signed[places] = whole
            rest -= whole
            rest *= self._fine
        signed[last] = np.ceil(rest)

    def decode(self, total: WordSource, members: int, base: Floats | None = None) -> Mean:
        """The weighted mean of `members` vectors, in float32, from the sum of their integers.

        `base` is added to it; see `WeightedVector`. An entry that is zero everywhere becomes -0.0, which changes no bit
        of a number that it is added to. Raises RemoteProtocolError for a sum that valid vectors cannot have, and if all
        weights are 0.
        """
        mean, steps = self.decoding(total, members, base)
        for _ in steps:
            pass
        return mean

    def decoding(self, total: WordSource, members: int, base: Floats | None = None) -> tuple[Mean, Iterator[None]]:
        """`decode` in short steps. The vector of the mean is complete after the last one."""
        weight, loss, clipped = self._scalars(total)
        if weight <= 0:
            raise RemoteProtocolError("all updates in the sum have the weight 0")
        vector = np.frombuffer(allocate(4 * self._numel), np.float32)
        mean = Mean(vector, weight, loss / weight or math.nan, abs(clipped) / members)  # 0: no member has a loss
        return mean, self._decoding_steps(vector, total, weight, base)

    def _decoding_steps(self, vector: Floats, total: WordSource, weight: float, base: Floats | None) -> Iterator[None]:
        space = np.empty(min(_CHUNK, self._numel))
        for piece in self._pieces():
            if _begins_step(piece):
                yield
            entries = vector[piece.entries]
            entries[:] = self._decode(total, piece, weight, space[: len(entries)])
            if base is not None:
                before = base[piece.entries]
                entries[: len(before)] += before

    def totals(self, total: WordSource) -> Iterator[tuple[Doubles, float]]:
        """The weighted sum in pieces, each with the most that rounding has moved its entries.

        Raises RemoteProtocolError at a piece that valid vectors cannot have.
        """
        self._scalars(total)  # they show masks that have not cancelled, even if there is no other entry
        errors = (error for _, error in self.errors(weight=1.0))
        return zip((self._decode(total, piece, 1.0) for piece in self._pieces()), errors, strict=True)

    def _scalars(self, total: WordSource) -> list[float]:
        if self.encoding.zeros and total[self._zeros].any():
            raise RemoteProtocolError(_NOT_CANCELLED)
        weight, loss, clipped = (float(self._decode(total, piece, 1.0)[0]) for piece in self._scalar_pieces())
        rounding = self.encoding.members**2 / self._top / self._fine**self.encoding.further_words
        if abs(math.remainder(clipped, 1 / max(self._numel, 1))) > rounding + abs(clipped) * _DOUBLE_ERROR:
            raise RemoteProtocolError(_NOT_CANCELLED)
        return [weight, loss, clipped]

    def _checked(self, total: WordSource, places: slice) -> npt.NDArray[np.signedinteger]:
        words = total[places]
        signed = words.view("<i2") if self.encoding.is_short else words.astype("<u4", copy=False).view("<i4")
        if signed.max() > self._most or signed.min() < -self._most:
            raise RemoteProtocolError("the sum exceeds its range; at least one client sent an invalid update")
        return signed

    def _decode(self, total: WordSource, piece: _Piece, weight: float, out: Doubles | None = None) -> Doubles:
        first = self._checked(total, piece.first_words)
        negated = np.empty(len(first)) if out is None else out
        negated[:] = np.negative(first)
        for depth, places in enumerate(piece.further_words, 1):
            negated -= self._checked(total, places) / self._fine**depth
        negated *= -(piece.range / self._top / weight)
        return negated

    def errors(self, weight: float) -> Iterator[tuple[slice, float]]:
        """Places in a mean of this total weight, each with the most that rounding moves its entries."""
        for piece in self._pieces():
            step = piece.range / self._top / self._fine ** len(piece.further_words)
            yield piece.entries, self.encoding.members * step / weight

    def _scalar_pieces(self) -> Iterator[_Piece]:
        ranges = (self._ranges[_WEIGHT], self._ranges[_LOSS], self.encoding.members)
        count = 1 + self.encoding.further_words
        start = self._zeros.start - _SCALARS * count
        for place, range_ in enumerate(ranges):
            first, *further = _rows(start + place * count, count, 1)
            yield _Piece(slice(place, place + 1), first, tuple(further), float(range_))

    def _pieces(self) -> Iterator[_Piece]:
        start = 0
        further = self._numel
        for number, span in enumerate(self.encoding.spans):
            range_ = float(self._ranges[_place(number)])
            count = self.encoding.further_words if span.is_wide else 0
            for size in (min(_CHUNK, span.size - done) for done in range(0, span.size, _CHUNK)):
                entries = slice(start, start + size)
                yield _Piece(entries, entries, _rows(further, count, size), range_)
                start += size
                further += count * size


def _rows(start: int, count: int, size: int) -> tuple[slice, ...]:
    """The places of `count` rows of `size` words, one after the other."""
    return tuple(slice(at, at + size) for at in range(start, start + count * size, size))


def _begins_step(piece: _Piece) -> bool:
    """Whether a piece reaches a multiple of `_CHUNK`. So the first step is short, and a short vector has no other."""
    return bool(piece.entries.start // _CHUNK < piece.entries.stop // _CHUNK)


def clip_entries(entries: Floats, widths: Singles | None, bound: float, space: Floats) -> tuple[Floats, int]:
    """The entries within ±`bound`, and how many were not. Narrows the `widths` of their noise to fit too."""
    count = 0
    if _largest(entries) > bound:
        count = int(np.count_nonzero(np.abs(entries) > bound))
        entries = entries.clip(-bound, bound, out=space)
    if widths is not None:
        np.minimum(widths, 2 * (bound - np.abs(entries)), out=widths)
    return entries, count


def fill_dither(random: np.random.SFC64, out: Singles) -> Singles:
    """Fill `out` with uniform numbers between -1/2 and 1/2, with 16 random bits each."""
    out[:] = np.asarray(random.random_raw(-(-len(out) // 4))).view(np.int16)[: len(out)]
    out += 0.5
    out *= 2.0**-16
    return out


def _whole_steps(widths: Singles, factor: float) -> Singles:
    """Turn widths of noise into whole steps, at least one. Rounding after such noise has no bias."""
    widths *= factor
    np.floor(widths, out=widths)
    widths += 1
    return widths
