"""Sends masked integers with only as many bits as their sum needs.

The low bits of a sum depend only on the low bits of its terms, and those of a uniform mask are uniform too. So the high
bits can be dropped after masking: the sum is the same, and the receiver learns less, not more.
"""

import numpy as np
import numpy.typing as npt

from p2pfl.sums.encoding import Ring, Words

__all__ = ["low_bits", "pack", "packed_bytes", "sign_extended", "unpack"]

_CHUNK = 1 << 16  # entries at once; a multiple of 8, so that each chunk fills whole bytes


def packed_bytes(size: int, bits: int) -> int:
    """The length of `size` packed integers."""
    return (size * bits + 7) // 8


def low_bits(words: Words, bits: int) -> Words:
    """The integers modulo 2^bits."""
    low: Words = words & words.dtype.type((1 << bits) - 1)
    return low


def sign_extended(words: Words, bits: int) -> Words:
    """The signed integers whose low bits these words have."""
    spare = 8 * words.itemsize - bits
    signed = (words << words.dtype.type(spare)).view(f"<i{words.itemsize}")
    extended: Words = (signed >> spare).view(words.dtype)
    return extended


def pack(words: Words, bits: int) -> npt.NDArray[np.uint8]:
    """The low bits of each integer, one after the other."""
    rows = words.view(np.uint8).reshape(len(words), -1)
    chunks = (rows[start : start + _CHUNK] for start in range(0, len(rows), _CHUNK))
    spread = (np.unpackbits(chunk, axis=1, count=bits, bitorder="little") for chunk in chunks)
    return np.concatenate([np.packbits(each, bitorder="little") for each in spread])


def unpack(buffer: memoryview, bits: int, size: int, ring: Ring) -> Words:
    """The inverse of `pack`, for a buffer of the right length."""
    packed, rows = np.frombuffer(buffer, np.uint8), np.zeros((size, ring.word_bytes), np.uint8)
    for start in range(0, size, _CHUNK):
        count = min(_CHUNK, size - start)
        spread = np.unpackbits(packed[start * bits // 8 :], count=count * bits, bitorder="little").reshape(count, bits)
        rows[start : start + count, : (bits + 7) // 8] = np.packbits(spread, axis=1, bitorder="little")
    return ring.array(rows.reshape(-1).data)
