"""Linear checksums of slices: the checksum of a sum is the sum of its senders' checksums.

Masked words are checked exactly. Each has an odd factor, which has an inverse in the ring, so a single wrong word
always shows, whichever of its bits are wrong. A mean of floats is checked up to the largest error that rounding can
make; see N. Higham: "Accuracy and Stability of Numerical Algorithms", 2002, section 3.1.

The factors are public. So this finds a broken adder, and not one that makes its errors cancel on purpose.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import msgspec
import numpy as np

from p2pfl.sums.sliced.recipe import Addend
from p2pfl.sums.vectors import Vector

__all__ = ["KeptUpdate", "SignedChecksum", "addends_hash", "adds_up", "checksum", "checksum_statement"]

_COLUMNS = 1021  # a prime, so that errors at the strides of memory fall into different columns
_ROWS_AT_ONCE = 128  # they fit into a cache
_FEWEST_LANES = 4
_MOST_LANES = 32  # the checksums of all senders travel in one message
_ENTRIES_IN_A_LANE = 1 << 14  # the fewer, the smaller the tolerance for floats
_BLOCK = 1024  # entries of a kept update with one control sum
_FURTHER_ROUNDINGS = 4  # besides one for each addend: of a weight, a product, the total weight and the quotient

SignedChecksum = tuple[bytes, str]
"""The `checksum` of a slice of an update, and its sender's signature of `checksum_statement`."""


def checksum_statement(update: str, start: int, stop: int, sums: bytes) -> bytes:
    """The bytes that the sender of the update with this hash signs."""
    return b"p2pfl slice v1\0" + msgspec.json.encode((update, start, stop, sums))


def addends_hash(addends: Sequence[Addend]) -> str:
    """A short name for the updates of a sum, with their senders and weights."""
    listed = [(each.seat, each.hash, float(each.weight), each.sender) for each in addends]
    return hashlib.blake2b(msgspec.json.encode(listed), digest_size=8).hexdigest()


def checksum(entries: Vector) -> bytes:
    """A few sums, each over some columns of the entries. For floats, the sums of the absolute values follow."""
    lanes = min(_MOST_LANES, max(_FEWEST_LANES, len(entries) // _ENTRIES_IN_A_LANE))
    starts = np.arange(lanes) * min(_COLUMNS, max(lanes, len(entries))) // lanes
    if entries.dtype.kind == "u":
        factors = np.arange(1, 2 * _COLUMNS, 2, dtype=entries.dtype)
        return np.add.reduceat(_columns(entries, entries.dtype) * factors, starts, dtype=entries.dtype).tobytes()
    sums = np.zeros((2, _COLUMNS), "<f8")
    with np.errstate(invalid="ignore"):  # a wrong slice may have any bits
        for start in range(0, len(entries), _ROWS_AT_ONCE * _COLUMNS):
            rows = entries[start : start + _ROWS_AT_ONCE * _COLUMNS]
            sums[0] += _columns(rows, sums.dtype)
            sums[1] += _columns(np.abs(rows), sums.dtype)
        return np.add.reduceat(sums, starts, axis=1).tobytes()


def _columns(entries: Vector, dtype: np.dtype[np.generic]) -> Vector:
    rest = len(entries) % _COLUMNS
    columns: Vector = entries[: len(entries) - rest].reshape(-1, _COLUMNS).sum(axis=0, dtype=dtype)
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
        self._controls = _control_sums(vector)

    def checksum(self, start: int, stop: int) -> bytes | None:
        """The checksum of these entries; None if they are no longer those of the update."""
        sums = checksum(self.vector[start:stop])  # first, so that the control covers what it has read
        first = start // _BLOCK
        end = -(-stop // _BLOCK)
        controls = _control_sums(self.vector[first * _BLOCK : end * _BLOCK])
        return sums if np.array_equal(controls, self._controls[first:end]) else None


def _control_sums(entries: Vector) -> Vector:
    bits = entries.view(f"u{entries.itemsize}")
    return np.add.reduceat(bits, np.arange(0, len(bits), _BLOCK), dtype=bits.dtype)
