"""Encodes a course's updates with narrow words for the changes of large tensors; see narrow.py.

All other tensors, the weight and the loss are the *rest*, which is encoded as in encoding.py.

    the narrow words of each tensor | the words of the rest | the clipped share of the narrow entries | zeros

Narrow words have no bits to spare, so only the zeros are sure to show masks that have not cancelled. The ranges are
those of the rest, followed by the totals of the members' weighted norms.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import NamedTuple

import numpy as np

from p2pfl.errors import RemoteProtocolError
from p2pfl.sums.encoding import (
    Doubles,
    Floats,
    Mean,
    Ring,
    ScaledEncoding,
    SumGrid,
    TensorSpan,
    WeightedVector,
    Words,
    WordSource,
    clip_entries,
    fill_dither,
)
from p2pfl.sums.narrow import NarrowGrid, TensorPiece, is_narrow, pieces_of
from p2pfl.wire.memory import allocate

__all__ = ["NarrowEncoding", "NarrowSumGrid", "narrow_spans"]

_MAX_NORMS = 2048  # so many fit into the head of a message beside the other ranges; further tensors share theirs
_ZEROS = 2  # words that are zero by chance in one of 2^64 sums
_SHARE_STEPS = 1 << 20  # of a member's clipped share; those of all members fit into a word
_CLIP_MARGIN = 2.0  # stands in for the blur, on which the grid counts


def narrow_spans(spans: Sequence[TensorSpan], changes: int) -> tuple[int, ...]:
    """The numbers of the tensors that get narrow words. Only the first `changes` entries are changes of a model.

    >>> narrow_spans([TensorSpan.of(shape) for shape in ((64, 64), (4096,), (8, 8), (64, 64))], changes=9000)
    (0,)
    """
    found = []
    for number, stop in enumerate(accumulate(span.size for span in spans)):
        size, is_wide = spans[number]
        if stop <= changes and not is_wide and is_narrow((2, size // 2)):  # a short vector is wide, so ask as a matrix
            found.append(number)
    return tuple(found)


class _NarrowPiece(NamedTuple):
    """Entries that are rotated at once."""

    tensor: slice
    """The places of their tensor in the vector."""
    piece: TensorPiece
    words: slice
    norm: int
    """The place of their tensor's norm among the ranges."""

    def of(self, addend: WeightedVector) -> WeightedVector:
        """A copy of these entries."""
        base = self.taken(addend.base)
        origin = base
        if addend.origin is not addend.base:
            origin = self.taken(addend.origin)
        values = self.taken(addend.vector)
        assert values is not None, "a vector has all tensors"
        return WeightedVector(values, addend.weight, base=base, origin=origin)

    def taken(self, vector: Floats | None) -> Floats | None:
        """A copy of these entries of a vector; None if it does not have them."""
        if vector is None or len(vector) < self.tensor.stop:
            return None
        entries = np.empty(self.piece.size, vector.dtype)
        self.piece.take(vector[self.tensor], entries)
        return entries


def _changes(addend: WeightedVector) -> Floats:
    return addend.entries(slice(0, len(addend.vector)), np.empty_like(addend.vector))


@dataclass(frozen=True, slots=True)
class NarrowEncoding:
    """All that the members of a sum with narrow words agree on before they know its ranges."""

    whole: ScaledEncoding
    """The tensors and the bounds, as they are without narrow words."""
    narrow: tuple[int, ...]
    """The result of `narrow_spans`."""
    bits: int
    cohort: int
    """The most vectors that a round asks for. The grid leaves room for their rounding."""

    @property
    def rest(self) -> ScaledEncoding:
        """The encoding of all that is not narrow."""
        narrow = set(self.narrow)
        spans = tuple(span for number, span in enumerate(self.whole.spans) if number not in narrow)
        return replace(self.whole, spans=spans)

    @property
    def norms(self) -> range:
        """The places of the norms among the ranges."""
        first = self.rest.range_count
        return range(first, first + min(len(self.narrow), _MAX_NORMS))

    @property
    def range_count(self) -> int:
        """The number of ranges."""
        return self.norms.stop

    @property
    def narrow_words(self) -> int:
        """The words before those of the rest."""
        sizes = (self.whole.spans[number].size for number in self.narrow)
        return sum(piece.words(self.bits) for size in sizes for piece in pieces_of(size))

    def size(self, numel: int) -> int:
        """The words of an encoded vector of `numel` numbers."""
        narrow_entries = sum(self.whole.spans[number].size for number in self.narrow)
        return self.narrow_words + self.rest.size(numel - narrow_entries) + 1 + _ZEROS

    def least(self, listed: int) -> int:
        """The smallest number of vectors in a sum that the encoding needs, for a list of `listed` members."""
        return self.whole.least(listed)

    def ring(self, most_clients: int) -> Ring:
        """The ring of a sum."""
        return Ring(32)

    def extents(self, addend: WeightedVector) -> Doubles:
        """A member's extents of the rest, and its weight times the norm of each narrow tensor."""
        norms = np.zeros(self.range_count)
        for each in self.pieces():
            norm = each.piece.norm(_changes(each.of(addend)))
            norms[each.norm] = np.maximum(norms[each.norm], norm)  # unlike `max`, it keeps NaN
        return np.concatenate([self.rest.extents(self.rest_of(addend)), addend.weight * norms[self.norms.start :]])

    def pieces(self) -> Iterator[_NarrowPiece]:
        """The narrow entries, in the order of their words."""
        tensors = self._tensors()
        norms = self.norms
        start = 0
        for count, number in enumerate(self.narrow):
            for piece in pieces_of(self.whole.spans[number].size):
                stop = start + piece.words(self.bits)
                yield _NarrowPiece(tensors[number], piece, slice(start, stop), norms[count % len(norms)])
                start = stop

    def rest_places(self) -> list[slice]:
        """The places in a vector of the tensors that are not narrow."""
        narrow = set(self.narrow)
        return [places for number, places in enumerate(self._tensors()) if number not in narrow]

    def rest_of(self, addend: WeightedVector) -> WeightedVector:
        """A copy of the entries that are not narrow, with the weight and the loss."""
        places = self.rest_places()

        def joined(vector: Floats) -> Floats:
            return np.concatenate([vector[:0], *(vector[each] for each in places)])

        base = None if addend.base is None else joined(addend.base)
        origin = base
        if addend.origin is not addend.base:
            origin = None if addend.origin is None else joined(addend.origin)
        return WeightedVector(joined(addend.vector), addend.weight, addend.loss, base, origin=origin)

    def _tensors(self) -> list[slice]:
        sizes = [span.size for span in self.whole.spans]
        return [slice(stop - size, stop) for size, stop in zip(sizes, accumulate(sizes), strict=True)]


@dataclass(frozen=True, slots=True)
class _LaterWords:
    """Some consecutive words of a sum; see `WordSource`."""

    total: WordSource
    places: slice

    def __len__(self) -> int:
        return int(self.places.stop - self.places.start)

    def __getitem__(self, places: slice, /) -> Words:
        start, stop, _ = places.indices(len(self))
        return self.total[self.places.start + start : self.places.start + stop]


class NarrowSumGrid:
    """An encoding with narrow words, with the ranges of one sum. See `SumGrid`."""

    def __init__(self, encoding: NarrowEncoding, ranges: Doubles, rotation: bytes) -> None:
        """`rotation`: the same for all members, and new for each sum.

        Raises RemoteProtocolError for ranges that no sum can have.
        """
        if ranges.shape != (encoding.range_count,) or not (np.isfinite(ranges) & (ranges >= 0)).all():
            raise RemoteProtocolError("received ranges that do not fit the tensors of the sum")
        self._encoding = encoding
        self._ranges = ranges
        self._rotation = rotation
        self._first_norm = encoding.norms.start
        self.rest = SumGrid(encoding.rest, ranges[: self._first_norm])
        self._numel = sum(span.size for span in encoding.whole.spans)
        self._rest_words = slice(encoding.narrow_words, encoding.size(self._numel) - 1 - _ZEROS)

    def encoding_steps(self, words: Words, addend: WeightedVector, seed: bytes) -> Iterator[int]:
        """Write a member's integers into `words`, in short steps. Each yields the number of final words so far.

        `seed`: secret, for rounding at random and for the noise in the last place.
        """
        rest_seed = hashlib.sha256(b"rest" + seed).digest()
        rest = self.rest.encoding_steps(words[self._rest_words], self._encoding.rest_of(addend), rest_seed)
        return self._encoding_steps(words, addend, np.random.SFC64(int.from_bytes(seed, "little")), rest)

    def _encoding_steps(
        self, words: Words, addend: WeightedVector, random: np.random.SFC64, rest: Iterator[int]
    ) -> Iterator[int]:
        grid = self._narrow_grid()
        clipped = 0
        for each in self._encoding.pieces():
            yield each.words.start
            step = self._step(grid, each)
            if not step or not addend.weight:
                words[each.words] = 0
                continue
            factor = addend.weight / step
            changes, count = self._sent_changes(each.of(addend), factor, random)
            clipped += count
            packed = np.empty(each.piece.words(self._encoding.bits), "<u4")  # additive shares have longer words
            grid.write(packed, each.piece, changes, factor, fill_dither(random, np.empty(len(changes), np.float32)))
            words[each.words] = packed
        for final in rest:
            yield self._rest_words.start + final
        words[self._rest_words.stop] = math.ceil(_SHARE_STEPS * clipped / self._numel)
        words[-_ZEROS:] = 0

    def _sent_changes(self, own: WeightedVector, factor: float, random: np.random.SFC64) -> tuple[Floats, int]:
        """The changes of a piece after clipping and with their noise, and the number of those that were clipped."""
        changes = _changes(own)
        places = slice(0, len(changes))
        widths = None
        if own.widest_noise(places) * factor >= 1:  # else rounding at random covers every last place
            widths = own.noise_widths(places, changes, np.empty((2, len(changes)), np.float32))
        count = 0
        if self.rest.limit < math.inf:
            changes, count = clip_entries(changes, widths, self.rest.limit / own.weight, changes)
        if widths is not None:
            changes += widths * fill_dither(random, np.empty_like(widths))
        return changes, count

    def decoding(self, total: WordSource, members: int, base: Floats) -> tuple[Mean, Iterator[None]]:
        """The weighted mean plus `base`, whose vector is complete after the last step. Raises RemoteProtocolError."""
        share, *zeros = total[self._rest_words.stop : len(total)].astype("<u4").tolist()
        if any(zeros):
            raise RemoteProtocolError("the masks of the sum do not cancel; at least one client sent an invalid update")
        if share > members * _SHARE_STEPS:
            raise RemoteProtocolError("the sum exceeds its range; at least one client sent an invalid update")
        rest, steps = self.rest.decoding(_LaterWords(total, self._rest_words), members)
        clipped = share / _SHARE_STEPS / members + rest.clipped * len(rest.vector) / self._numel
        mean = Mean(np.frombuffer(allocate(4 * self._numel), np.float32), rest.weight, rest.loss, clipped)
        return mean, self._decoding_steps(mean, total, base, rest.vector, steps)

    def _decoding_steps(
        self, mean: Mean, total: WordSource, base: Floats, rest: Floats, rest_steps: Iterator[None]
    ) -> Iterator[None]:
        grid = self._narrow_grid()
        for each in self._encoding.pieces():
            yield
            entries = np.full(each.piece.size, -0.0, np.float32)  # it changes no bit of a number that it is added to
            if step := self._step(grid, each):
                entries[:] = grid.read(total[each.words].astype("<u4", copy=False), each.piece, step / mean.weight)
            if (before := each.taken(base)) is not None:
                entries += before
            each.piece.put(mean.vector[each.tensor], entries)
        yield from rest_steps
        start = 0
        for places in self._encoding.rest_places():
            tensor = mean.vector[places]
            tensor[:] = rest[start : start + len(tensor)]
            tensor[: len(base[places])] += base[places]
            start += len(tensor)

    def _narrow_grid(self) -> NarrowGrid:
        """It has working memory, so each pass makes its own."""
        return NarrowGrid(self._encoding.bits, self._encoding.cohort, self._rotation)

    def _step(self, grid: NarrowGrid, piece: _NarrowPiece) -> float:
        """Norms are taken before clipping, but no clipped total is larger than all limits together."""
        most = _CLIP_MARGIN * self._encoding.cohort * self.rest.limit
        return grid.step(min(float(self._ranges[piece.norm]), most))
