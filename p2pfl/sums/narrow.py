"""Narrow words: the change of a tensor in 4 to 16 bits for each entry, in a form that can be added under masks.

All members flip the same random signs, and apply the same Hadamard rotation. The entries of the total are then nearly
normal, and the total of the members' norms bounds their variance. That gives the grid, to which each member rounds at
random and in secret. A rare total does not fit, and wraps around. K. Bonawitz and others: "Federated Learning with
Autotuned Communication-Efficient Secure Aggregation", 2019, https://arxiv.org/abs/1912.00131.

Several entries are the signed digits of one word of 32 bits, so masks, slices and checksums are those of any other sum.
A digit that wraps around moves its neighbour by one step.

The way back adds small integers, which floats do exactly in any order. So every processor makes the same result.
"""

import hashlib
import math
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from p2pfl.sums.encoding import Singles

__all__ = [
    "NARROW_BITS", "WIDE_BITS", "NarrowGrid", "TensorPiece", "fewest_bits", "is_narrow", "pieces_of", "too_few_bits",
]  # fmt: skip

Array = npt.NDArray[np.generic]
Reals = npt.NDArray[np.floating]
WIDE_BITS = 32
NARROW_BITS = (4, 5, 6, 7, 8, 16)
"""A word holds `32 // bits` entries, so 7 bits travel as 8 do."""
# The standard deviations of a total that fit, by the entries in a word. Wrapping then costs about as much as rounding.
_DEVIATIONS = {8: 3.0, 6: 3.5, 5: 3.9, 4: 4.6, 2: 9.0}
_USUAL_BLUR = 1.35  # nineteen in twenty totals of norms are blurred by more; see `norm_blur`
_MEMBERS_WITH_4_BITS = 8  # more would fill over a fifth of a total's variance with their rounding
_FEWEST_NARROW = 1 << 10  # entries
_LONGEST_WIDE_VECTOR = 1 << 16
_PIECE = 1 << 16  # entries that are worked on at once, so that they stay in the cache
_ROWS = 1 << 8  # a piece takes its entries from so many places of its tensor; also the shortest block
_MOST_PADDING = 1 / 128
_SIDE = 16  # a block is rotated along axes of this length
_BATCHES = 8  # of one matrix product; BLAS would start threads for a larger one
_SAFE_SQUARES = (1e-25, 1e35)  # beyond these, singles may have lost a sum of squares


def is_narrow(shape: Sequence[int]) -> bool:
    """Whether floats of this shape get narrow words. A short vector may be a running statistic, and stays wide.

    >>> [is_narrow(shape) for shape in ((8, 384), (10, 10), (4096,), (100_000,))]
    [True, False, False, True]
    """
    size = math.prod(shape)
    if size == max(shape, default=1):
        return size > _LONGEST_WIDE_VECTOR
    return size >= _FEWEST_NARROW


def fewest_bits(members: int) -> int:
    """Each member's rounding adds to the noise of a total, so four times the members need one more bit.

    >>> [fewest_bits(members) for members in (3, 8, 9, 32, 33, 128, 129, 5000)]
    [4, 4, 5, 5, 6, 6, 7, 16]
    """
    enough = (bits for bits in NARROW_BITS if members <= _MEMBERS_WITH_4_BITS * 4 ** (bits - NARROW_BITS[0]))
    return next(enough, NARROW_BITS[-1])


def too_few_bits(field: str, bits: int, members: int) -> str:
    """The sentence that refuses these bits for so many members; empty if they are enough."""
    if bits >= fewest_bits(members):
        return ""
    return f"{field} is {bits}, which is too few for a sum of {members} sites; use at least {fewest_bits(members)}"


@dataclass(frozen=True, slots=True)
class TensorPiece:
    """Some columns of a tensor, which is seen as a matrix with zeros after its end.

    The entries of a piece are dealt to its blocks in turn. So each block has entries from all over the tensor, and one
    norm serves them all.
    """

    block: int
    """The entries that are rotated together; a power of two."""
    first: int
    stop: int
    columns: int
    """Of the whole matrix."""

    @property
    def size(self) -> int:
        """Its entries, with the zeros."""
        return _ROWS * (self.stop - self.first)

    def words(self, bits: int) -> int:
        return -(-self.size // (32 // bits))

    def take(self, tensor: Array, out: Array) -> None:
        """Copy its entries from a flat tensor into `out`, which has `size` entries."""
        rows, rest = self._parts(tensor)
        out[: rows.size].reshape(rows.shape)[:] = rows
        out[rows.size : rows.size + len(rest)] = rest
        out[rows.size + len(rest) :] = 0

    def put(self, tensor: Array, entries: Array) -> None:
        """The inverse of `take`."""
        rows, rest = self._parts(tensor)
        rows[:] = entries[: rows.size].reshape(rows.shape)
        rest[:] = entries[rows.size : rows.size + len(rest)]

    def _parts(self, tensor: Array) -> tuple[Array, Array]:
        """Its entries in the whole rows, and those in the row after them."""
        whole = len(tensor) - len(tensor) % self.columns
        own = slice(self.first, self.stop)
        return tensor[:whole].reshape(-1, self.columns)[:, own], tensor[whole:][own]

    def norm(self, changes: Reals) -> float:
        """The largest root mean square of a block. That of a tensor is the largest of its pieces."""
        blocks = changes.reshape(self.block, -1)
        with np.errstate(over="ignore", invalid="ignore"):
            squares = float(np.einsum("ij,ij->j", blocks, blocks).max())
            if not _SAFE_SQUARES[0] < squares < _SAFE_SQUARES[1] and changes.any():
                squares = float(np.square(blocks, dtype=np.float64).sum(axis=0).max())
        return math.sqrt(squares / self.block)


@lru_cache(maxsize=256)
def pieces_of(size: int) -> tuple[TensorPiece, ...]:
    """The pieces of a tensor with so many entries. Its blocks are as long as they can be with few zeros.

    >>> [(piece.block, piece.size) for piece in pieces_of(384 * 384)]
    [(16384, 65536), (16384, 65536), (16384, 16384)]
    """
    block = _PIECE
    while block > _ROWS and -size % block > _MOST_PADDING * size:
        block //= 2
    columns = (size + -size % block) // _ROWS
    firsts = range(0, columns, _PIECE // _ROWS)
    return tuple(TensorPiece(block, first, min(first + _PIECE // _ROWS, columns), columns) for first in firsts)


class NarrowGrid(threading.local):
    """The narrow words of one sum. Each thread that uses it has its own memory."""

    def __init__(self, bits: int, members: int, seed: bytes) -> None:
        """`members`: the most in the sum. `seed`: the same for all of them, and new for each sum."""
        self.bits = bits
        self.members = members
        self._lanes = 32 // bits
        self._width = 32 // self._lanes
        fitting = (2 ** (self._width - 1) - 0.5) / _DEVIATIONS[self._lanes]
        self._room = math.sqrt(fitting**2 - members / 6)  # rounding at random has a variance of 1/6
        flips = np.unpackbits(np.frombuffer(hashlib.shake_256(seed).digest(_PIECE // 8), np.uint8))
        self._signs = 1 - 2 * flips.astype(np.float32)
        self._digits = np.empty(_PIECE + self._lanes, np.int32)
        self._singles = np.empty((2, _PIECE), np.float32)
        # A block of digits with more than 8 bits can add up to more than a single holds.
        self._exact: Reals = self._singles if self._width <= 8 else np.empty((2, _PIECE))

    def step(self, norms: float) -> float:
        """The grid of a tensor, from the blurred total of its members' weighted norms."""
        return norms / (_USUAL_BLUR * self._room)

    def write(self, words: Array, piece: TensorPiece, changes: Reals, factor: float, dither: Singles) -> None:
        """Write the words for `changes` times `factor`, which is the member's weight divided by the step.

        `dither`: secret, uniform between -1/2 and 1/2, and one for each entry.
        """
        steps, spare = self._singles[:, : piece.size]
        np.multiply(changes, self._signs[: piece.size], out=steps)
        steps *= factor / math.sqrt(piece.block)
        steps = np.asarray(_rotated(steps, spare, piece.block), np.float32)
        steps += dither
        digits = self._digits[: self._lanes * len(words)]
        digits[: piece.size] = np.rint(steps, out=steps)
        digits[piece.size :] = 0
        packed = words.view("<i4")
        *lower, highest = digits.reshape(self._lanes, -1)
        packed[:] = highest
        for lane in reversed(lower):
            packed <<= self._width
            packed += lane

    def read(self, words: Array, piece: TensorPiece, step: float) -> Reals:
        """The weighted total of the changes, from the total of their words. The next call overwrites it."""
        half = 1 << self._width - 1
        shifts = np.arange(self._lanes, dtype=np.uint32)[:, np.newaxis] * np.uint32(self._width)
        raised = words.view("<u4") + np.uint32(sum(half << int(shift) for shift in shifts.flat))  # no digit borrows
        digits = self._digits[: self._lanes * len(words)]
        np.right_shift(raised, shifts, out=digits.view(np.uint32).reshape(self._lanes, -1))
        digits &= 2 * half - 1
        digits -= half
        total, spare = self._exact[:, : piece.size]
        total[:] = digits[: piece.size]
        total = _rotated_back(total, spare, piece.block)
        total *= self._signs[: piece.size]
        total *= step / math.sqrt(piece.block)
        return total


def _rotated(entries: Reals, spare: Reals, block: int) -> Reals:
    """Multiply each block by a Hadamard matrix. Blocks come in interleaved, and go out one after the other.

    Each product works on the first axis, and makes it the last. Both arrays are overwritten.
    """
    for side, batches in _axes(block):
        rows = entries.reshape(side, batches, -1).transpose(1, 2, 0)
        np.matmul(rows, _hadamard(side, entries.dtype), out=spare.reshape(batches, -1, side))
        entries, spare = spare, entries
    return entries


def _rotated_back(entries: Reals, spare: Reals, block: int) -> Reals:
    """The inverse of `_rotated`, times the length of a block."""
    for side, batches in reversed([*_axes(block)]):
        columns = entries.reshape(batches, -1, side).transpose(0, 2, 1)
        np.matmul(_hadamard(side, entries.dtype), columns, out=spare.reshape(side, batches, -1).transpose(1, 0, 2))
        entries, spare = spare, entries
    return entries


def _axes(block: int) -> Iterator[tuple[int, int]]:
    """The length of each axis of a block, and the batches of its product."""
    left = block
    while left > 1:
        side = min(left, _SIDE)
        yield side, min(_BATCHES, block // side)
        left //= side


@lru_cache
def _hadamard(side: int, dtype: np.dtype[np.floating]) -> Reals:
    return np.array([[(-1) ** (row & column).bit_count() for column in range(side)] for row in range(side)], dtype)
