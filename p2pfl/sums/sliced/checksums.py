"""Linear checksums of slices: the checksum of a sum is the sum of its senders' checksums.

Masked words are checked exactly. Each has an odd factor, which has an inverse in the ring, so a single wrong word
always shows, whichever of its bits are wrong. A mean of floats is checked up to the largest error that rounding can
make; see N. Higham: "Accuracy and Stability of Numerical Algorithms", 2002, section 3.1.

The factors are public. So this finds a broken adder, and not one that makes its errors cancel on purpose.
"""

import asyncio
import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import accumulate, pairwise

import msgspec
import numpy as np

from p2pfl.sums.sliced.recipe import Addend
from p2pfl.sums.vectors import Vector
from p2pfl.system.cores import spread_over

__all__ = [
    "COLUMNS", "MOST_SLICES", "KeptUpdate", "RunningChecksum", "SignedChecksums", "addends_hash", "adds_up", "checksum",
    "packed_cuts",
]  # fmt: skip

MOST_SLICES = 1024
"""Of one sum. The checksums of all slices of an update travel in one message."""
COLUMNS = 1021  # a prime, so that errors at the strides of memory fall into different columns
_ROWS_AT_ONCE = 128  # they fit into a cache
_FEWEST_LANES = 4
_MOST_LANES = 32  # every adder gets the checksums of all slices
_FLOAT_LANE_BYTES = 16  # a sum, and the sum of the absolute values
_CUT_BYTES = 8
_ENTRIES_IN_A_LANE = 1 << 14  # the fewer, the smaller the tolerance for floats
_BLOCK = 1024  # entries of a kept update with one control sum
_FURTHER_ROUNDINGS = 4  # besides one for each addend: of a weight, a product, the total weight and the quotient


@dataclass(frozen=True, slots=True)
class SignedChecksums:
    """The `checksum` of each slice of an update, with one signature of its sender for all of them."""

    cuts: bytes
    """The bounds of the slices; see `packed_cuts`."""
    sums: bytes
    """The checksums, one after the other."""
    signature: str = ""

    def statement(self, update: str) -> bytes:
        """The bytes that the sender of the update with this hash signs."""
        return b"p2pfl slices v2\0" + msgspec.json.encode((update, self.cuts, self.sums))

    def of(self, start: int, entries: Vector) -> bytes:
        """The checksum of the slice that begins here and is as long as `entries`; empty if there is no such slice."""
        if len(self.cuts) % _CUT_BYTES or len(self.cuts) > _CUT_BYTES * (MOST_SLICES + 1):
            return b""
        lane_bytes = entries.itemsize if entries.dtype.kind == "u" else _FLOAT_LANE_BYTES
        first, end = _lanes_by_slice(self.cuts).get((start, start + len(entries)), (0, 0))
        return self.sums[first * lane_bytes : end * lane_bytes]


def packed_cuts(cuts: Sequence[int]) -> bytes:
    """The bounds of slices, each in eight bytes."""
    return np.array(cuts, "<u8").tobytes()


@lru_cache(maxsize=8)  # the senders of a sum have the same cuts
def _lanes_by_slice(cuts: bytes) -> dict[tuple[int, int], tuple[int, int]]:
    """For the bounds of each slice, the bounds of its lanes among those of all slices."""
    slices = list(pairwise(np.frombuffer(cuts, "<u8").tolist()))
    ends = accumulate((_lanes(stop - start) for start, stop in slices), initial=0)
    return dict(zip(slices, pairwise(ends), strict=True))


def _lanes(entries: int) -> int:
    return min(_MOST_LANES, max(_FEWEST_LANES, entries // _ENTRIES_IN_A_LANE))


def addends_hash(addends: Sequence[Addend]) -> str:
    """A short name for the updates of a sum, with their senders and weights."""
    listed = [(each.seat, each.hash, float(each.weight), each.sender) for each in addends]
    return hashlib.blake2b(msgspec.json.encode(listed), digest_size=8).hexdigest()


def checksum(entries: Vector) -> bytes:
    """A few sums, each over some columns of the entries. For floats, the sums of the absolute values follow."""
    if entries.dtype.kind == "u":
        running = RunningChecksum(entries)
        running.add(entries)
        return running.checksum
    sums = np.zeros((2, COLUMNS), "<f8")
    with np.errstate(invalid="ignore"):  # a wrong slice may have any bits
        for rows in _blocks_of(entries):
            sums[0] += _columns(rows, sums.dtype)
            sums[1] += _columns(np.abs(rows), sums.dtype)
        return np.add.reduceat(sums, _lane_starts(len(entries)), axis=1).tobytes()


class RunningChecksum:
    """The `checksum` of words that come in pieces, in any order. Each piece begins at a multiple of `COLUMNS`."""

    def __init__(self, like: Vector) -> None:
        """`like`: has the length and the type of the whole slice."""
        self._length = len(like)
        self._sums = np.zeros(COLUMNS, like.dtype)

    def add(self, piece: Vector) -> None:
        for columns in spread_over(len(piece), partial(_columns, dtype=piece.dtype), _blocks_of(piece)):
            self._sums += columns

    @property
    def checksum(self) -> bytes:
        dtype = self._sums.dtype
        factors = np.arange(1, 2 * COLUMNS, 2, dtype=dtype)
        return bytes(np.add.reduceat(self._sums * factors, _lane_starts(self._length), dtype=dtype))


def _blocks_of(entries: Vector) -> Iterator[Vector]:
    size = _ROWS_AT_ONCE * COLUMNS
    return (entries[start : start + size] for start in range(0, len(entries), size))


def _lane_starts(entries: int) -> Vector:
    lanes = _lanes(entries)
    return np.arange(lanes) * min(COLUMNS, max(lanes, entries)) // lanes


def _columns(entries: Vector, dtype: np.dtype[np.generic]) -> Vector:
    rest = len(entries) % COLUMNS
    columns: Vector = entries[: len(entries) - rest].reshape(-1, COLUMNS).sum(axis=0, dtype=dtype)
    columns[:rest] += entries[len(entries) - rest :]
    return columns


def adds_up(total: Vector, checksums: Sequence[bytes], weights: Sequence[float]) -> bool:
    """Whether `total` is the sum of words with these checksums, or the weighted mean of such floats."""
    found = checksum(total)
    if not checksums or any(len(each) != len(found) for each in checksums):
        return False
    if total.dtype.kind == "u":
        words = np.frombuffer(b"".join(checksums), total.dtype).reshape(len(checksums), -1)
        return bool(words.sum(axis=0, dtype=total.dtype).tobytes() == found)
    floats = np.frombuffer(b"".join(checksums), "<f8").reshape(len(checksums), 2, -1)
    weight = sum(weights)
    limits = np.finfo(total.dtype)
    with np.errstate(invalid="ignore", over="ignore"):
        expected, magnitude = np.average(floats, axis=0, weights=weights)
        roundings = len(weights) + _FURTHER_ROUNDINGS
        underflow = len(total) * float(limits.tiny) * (1 + 1 / weight)
        tolerance = roundings * (float(limits.eps) * magnitude + underflow)
        may_overflow = magnitude * weight > float(limits.max) / 2  # at an honest adder too
        error = np.abs(np.frombuffer(found, "<f8")[: len(expected)] - expected)
        return bool(np.all((error <= tolerance) | may_overflow))


class KeptUpdate:
    """An update that waits for its adders. Control sums show whether it changes in memory meanwhile."""

    def __init__(self, vector: Vector, digest: str) -> None:
        self.vector = vector
        self.hash = digest
        self.signed: SignedChecksums | None = None
        """The checksums for the cuts that were last asked for."""
        self.signing = asyncio.Lock()
        self._controls = _control_sums(vector)

    def checksums(self, cuts: Sequence[int]) -> bytes:
        """The checksum of each slice between these cuts, one after the other."""
        return b"".join(checksum(self.vector[start:stop]) for start, stop in pairwise(cuts))

    def is_unchanged(self, start: int, stop: int) -> bool:
        """Whether these entries are still those of the update."""
        first = start // _BLOCK
        end = -(-stop // _BLOCK)
        controls = _control_sums(self.vector[first * _BLOCK : end * _BLOCK])
        return np.array_equal(controls, self._controls[first:end])


def _control_sums(entries: Vector) -> Vector:
    bits = entries.view(f"u{entries.itemsize}")
    return np.add.reduceat(bits, np.arange(0, len(bits), _BLOCK), dtype=bits.dtype)
