"""What all encodings of a masked sum have in common: the ring of its words, and its ranges.

The scale comes from the data. For each tensor, a member's *extent* is its weight times its largest entry. The total of
the extents is the tensor's *range*: no entry of the weighted sum can exceed it, so nothing is clipped and nothing wraps
around. protocols/ranges.py adds the extents without showing them, and trees/encoding.py turns numbers into words.
"""

import math
from dataclasses import dataclass
from typing import Protocol

import numpy as np
import numpy.typing as npt

from p2pfl.errors import require
from p2pfl.wire.memory import allocate

__all__ = [
    "MAX_BITS", "MIN_BITS", "Doubles", "Floats", "Mean", "Ring", "Singles", "SumEncoding", "WordSource", "Words",
    "check_settings", "packed_ranges", "unpacked_ranges",
]  # fmt: skip

Words = npt.NDArray[np.uint16 | np.uint32 | np.uint64]
Singles = npt.NDArray[np.float32]
Doubles = npt.NDArray[np.float64]
Floats = Singles | Doubles
MIN_BITS = 8
"""The smallest value of `course.secagg.bits` without narrow words, and the largest with them."""
MAX_BITS = 24
"""The largest value of `course.secagg.bits`."""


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
        """The integers at these consecutive places. Do not write to them. Several threads may ask at once."""


class SumEncoding(Protocol):
    """All that a session needs to know of the way in which vectors become integers. It is a frozen dataclass."""

    @property
    def range_count(self) -> int:
        """The number of ranges that the members find before they mask; 0 if the scale is public."""

    def size(self, numel: int, ranges: bytes = b"") -> int:
        """The words of an encoded vector of `numel` numbers; without `ranges`, the most. Raises RemoteProtocolError."""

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


def check_settings(bits: int, clip: float, most_loss: float = 0.0, *, fewest: int = MIN_BITS) -> None:
    """Raise ConfigError unless each of these settings of [course.secagg] is valid, or is 0."""
    is_valid = not bits or fewest <= bits <= MAX_BITS
    require(is_valid, f"course.secagg.bits is {bits}; it must be one of {fewest} to {MAX_BITS}")
    for name, value in (("clip", clip), ("most_loss", most_loss)):
        require(0 <= value < math.inf, f"course.secagg.{name} is {value}; it must be a positive number")


def packed_ranges(ranges: Doubles) -> bytes:
    """Round ranges up to bfloat16.

    >>> unpacked_ranges(packed_ranges(np.array([0.0, 3.0, 1001.0])))
    array([   0.,    3., 1004.])
    """
    fractions, exponents = np.frexp(ranges)
    rounded = np.ldexp(np.ceil(fractions * 256) / 256, exponents).astype("<f4")
    return bytes((rounded.view("<u4") >> 16).astype("<u2"))


def unpacked_ranges(packed: bytes) -> Doubles:
    """The inverse of `packed_ranges`. The encoding checks the result."""
    halves = np.frombuffer(packed, "<u2", len(packed) // 2)
    with np.errstate(invalid="ignore"):  # a peer may send any bits
        return (halves.astype("<u4") << 16).view("<f4").astype(np.float64)
