"""Encodes float vectors as integers that can be added under masks, and decodes their sum as a mean of floats.

An entry x of an update with weight w in [0, 1] becomes floor((clip(x w) + c) (2^b - 1) / 2c + u), with u uniform in [0,
1). On average this is exact. Three numbers come before the entries, on a scale from 0 to 1: the weight, the loss times
the weight, and the share of entries that were clipped. So a sum gives the mean weighted by w, and only the client
itself knows how many examples it has.

The sum of n such integers is at most n (2^b - 1). A larger sum shows that some client encoded its vector in another
way.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from p2pfl.crypto.drg import random_stream
from p2pfl.errors import RemoteProtocolError, require

__all__ = ["MAX_BITS", "SCALARS", "Encoding", "Mean", "PartEncoding", "Ring", "Words"]

Words = npt.NDArray[np.uint32 | np.uint64]
Floats = npt.NDArray[np.float32] | npt.NDArray[np.float64]
_Doubles = npt.NDArray[np.float64]
SCALARS = 3
"""Number of entries before those of the vector."""
_BITS = range(8, 25)
MAX_BITS = _BITS[-1]
"""The largest number of bits of an entry."""
_WIDE_BITS = 24  # further bits of a wide entry: 16 for its range, and 8 for its precision
_WIDE_RANGE = 1 << 16
_CHUNK = 1 << 16  # entries that are encoded at once, so that they stay in the cache
_DITHER_BYTES = 4  # random bytes for the rounding of each entry


@dataclass(frozen=True, slots=True)
class Ring:
    """Integers modulo 2^bits, with 32 or 64 bits, in which sums are computed."""

    bits: int

    @property
    def dtype(self) -> np.dtype[np.uint32 | np.uint64]:
        """The type of arrays of such integers."""
        return np.dtype("<u4") if self.bits == 32 else np.dtype("<u8")

    def array(self, buffer: memoryview) -> Words:
        """The integers in a buffer, in place."""
        words: Words = np.frombuffer(buffer, dtype="<u4") if self.bits == 32 else np.frombuffer(buffer, dtype="<u8")
        return words

    @property
    def word_bytes(self) -> int:
        """Bytes of one integer."""
        return self.bits // 8


@dataclass(frozen=True, slots=True)
class Mean:
    """The result of a sum. `vector` is the weighted mean, in float64."""

    vector: npt.NDArray[np.float64]
    weight: float
    """The sum of the clients' weights."""
    loss: float
    """The clients' weighted mean loss; NaN if unknown."""
    clipped: float
    """The share of entries that were clipped; NaN if unknown."""


@dataclass(frozen=True, slots=True)
class Encoding:
    """The bits of an entry, and the bounds that entries and losses are clipped to. Raises ConfigError.

    >>> Encoding(bits=16, clip=4.0).error < 2e-4
    True
    """

    bits: int = 16
    clip: float = 4.0
    most_loss: float = 16.0

    def __post_init__(self) -> None:
        inside = f"{_BITS[0]} to {_BITS[-1]}"
        require(self.bits in _BITS, f"course.secagg.bits is {self.bits}; it must be one of {inside}")
        for name in ("clip", "most_loss"):
            value = getattr(self, name)
            require(0 < value < math.inf, f"course.secagg.{name} is {value}; it must be a positive number")

    @property
    def top(self) -> int:
        """The largest integer that an entry can have."""
        return (1 << self.bits) - 1

    @property
    def error(self) -> float:
        """The largest change to one client's entry x w that rounding can cause."""
        return 2 * self.clip / self.top

    def spans(self, numel: int) -> Iterator[tuple[str, int, int, float]]:
        """The name, start, end and bound of each part of a vector. Only a part with a bound of its own has a name."""
        yield "", 0, numel, self.clip

    def size(self, numel: int) -> int:
        """Number of entries of an encoded vector of `numel` numbers."""
        return numel + SCALARS

    def least(self, listed: int) -> int:
        """The smallest number of vectors in a sum that the encoding needs, for a list of `listed` clients."""
        return 1

    def ring(self, most_clients: int) -> Ring:
        """The smaller ring in which the sum of `most_clients` does not wrap around."""
        return Ring(32 if self.top.bit_length() + math.ceil(math.log2(max(most_clients, 1))) <= 32 else 64)

    def encode(self, vector: Floats, weight: float, loss: float, ring: Ring, seed: bytes) -> Words:
        """The integers of a finite vector (d,), of shape (d + 3,).

        `weight` is in [0, 1]. `seed` has 32 bytes, and must not be used again. Raises ValueError for an invalid weight
        or entry.
        """
        words: Words = np.empty(len(vector) + SCALARS, dtype=ring.dtype)
        for _ in self.encoding(words, vector, weight, loss, seed):
            pass
        return words

    def encoding(self, words: Words, vector: Floats, weight: float, loss: float, seed: bytes) -> Iterator[None]:
        """Write the result of `encode` into `words`, in steps of a millisecond or two."""
        if not 0 <= weight <= 1 or not np.isfinite(vector).all():
            raise ValueError("only a finite vector with a weight between 0 and 1 can be encoded")
        dither = np.frombuffer(random_stream(seed, _DITHER_BYTES * len(words)), dtype="<u4")
        clipped: int = 0
        for _, first, end, bound in self.spans(len(vector)):
            for start in range(first, end, _CHUNK):
                scaled = vector[start : min(start + _CHUNK, end)].astype(np.float64) * weight
                clipped += int(np.count_nonzero(np.abs(scaled) > bound))
                into = slice(start + SCALARS, start + SCALARS + len(scaled))
                words[into] = self._integers(np.clip(scaled, -bound, bound), bound, dither[into])
                yield
        relative = min(max(loss, 0.0) / self.most_loss, 1.0) if math.isfinite(loss) else 0.0
        share = clipped / len(vector) if len(vector) else 0.0
        scalars = np.array([weight, relative * weight, share])
        words[:SCALARS] = self._round(scalars * self.top, dither[:SCALARS])

    def decode(self, total: Words, clients: int) -> Mean:
        """The mean of `clients` vectors, from the sum (d + 3,) of their integers.

        Raises RemoteProtocolError if the sum is too large for this number of clients, or if all weights are 0.
        """
        self.check(total, clients)
        scalars = total[:SCALARS].astype(np.float64) / self.top
        weight = float(scalars[0])
        if weight <= 0:
            raise RemoteProtocolError("all updates in the sum have the weight 0")
        vector = self._floats(total[SCALARS:], clients)
        vector /= weight
        loss = float(scalars[1]) / weight * self.most_loss or math.nan  # 0: no client has reported one
        return Mean(vector, weight, loss, float(scalars[2]) / clients)

    def check(self, total: Words, clients: int) -> None:
        """Raise RemoteProtocolError if a sum is larger than `clients` valid vectors can make it."""
        most = clients * self.top
        if len(total) and int(total.max()) > most:
            raise RemoteProtocolError(
                f"the sum of {clients} updates has entries above {most}; at least one client sent an invalid update"
            )

    def _integers(self, entries: _Doubles, bound: float, dither: npt.NDArray[np.uint32]) -> _Doubles:
        return self._round((entries + bound) * (self.top / (2 * bound)), dither)

    def _floats(self, total: Words, clients: int) -> _Doubles:
        vector = total.astype(np.float64)
        vector *= 2 * self.clip / self.top
        vector -= self.clip * clients
        return vector

    def _round(self, shifted: npt.NDArray[np.float64], dither: npt.NDArray[np.uint32]) -> npt.NDArray[np.float64]:
        """Round up or down at random, so that the mean is exact. The largest integer is never exceeded."""
        return np.minimum(np.floor(shifted + dither * (1 / 2**32)), self.top)


@dataclass(frozen=True, slots=True)
class PartEncoding(Encoding):
    """An encoding with a bound for each part of a vector. A sum of zeros is exactly zero, so parts may be counts."""

    parts: tuple[tuple[str, int, float], ...] = ()
    """The name, length and own bound of each part; 0 if it has none."""
    is_wide: bool = False
    """Whether entries take words of 64 bits, because the range of a part is not known."""

    @classmethod
    def of(cls, base: Encoding, sizes: Mapping[str, int], bounds: Mapping[str, float]) -> Encoding:
        """The encoding for parts of these sizes, of which the first is the model. A model alone keeps `base`."""
        if len(sizes) == 1 and not bounds:
            return base
        parts = tuple((name, size, float(bounds.get(name, 0))) for name, size in sizes.items())
        is_wide = not all(bound for _, _, bound in parts[1:])
        return cls(base.bits, base.clip * (_WIDE_RANGE if is_wide else 1), base.most_loss, parts, is_wide)

    @property
    def top(self) -> int:
        return (1 << self.bits + _WIDE_BITS * self.is_wide) - 2  # even, so that zero is an integer

    @property
    def error(self) -> float:
        return 2 * (self.parts[0][2] or self.clip) / self.top

    def spans(self, numel: int) -> Iterator[tuple[str, int, int, float]]:
        end = 0
        for name, size, bound in self.parts:
            yield name if bound else "", end, (end := end + size), bound or self.clip

    def _integers(self, entries: _Doubles, bound: float, dither: npt.NDArray[np.uint32]) -> _Doubles:
        zero = self.top // 2
        return np.minimum(self._round(entries / bound * zero, dither), zero) + zero

    def _floats(self, total: Words, clients: int) -> _Doubles:
        vector = (total.astype(np.int64) - self.top // 2 * clients).astype(np.float64)
        for _, start, end, bound in self.spans(len(vector)):
            vector[start:end] *= 2 * bound / self.top
        return vector
