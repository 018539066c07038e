"""Converts float32 vectors to bfloat16 and back, in blocks. This module does not need torch.

bfloat16 is the upper half of a float32. Rounding to the nearest would undo every step that changes a weight by less
than 0.2%, in each round again. So a number is rounded up or down at random, and is right in the mean. The seed comes
from the numbers themselves: equal vectors give equal bytes, on every host and after a restart.
"""

import numpy as np

from p2pfl.learn.arrays import Floats
from p2pfl.wire.memory import allocate

__all__ = ["narrow", "round_into", "widen"]

_BLOCK = 1 << 16  # numbers with one seed; changing it changes results
_LARGEST = 255 * 2.0**120  # finite bfloat16
_NAN = 0x7FC0


def narrow(vector: Floats) -> memoryview:
    """The bytes of a vector as bfloat16. Numbers that fit stay as they are, and finite numbers stay finite."""
    found = allocate(2 * len(vector))
    halves = np.frombuffer(found, "<u2")
    for start in range(0, len(vector), _BLOCK):
        block, out = vector[start : start + _BLOCK], halves[start : start + _BLOCK]
        bits = block.view(np.uint32)
        draws = np.random.PCG64(int(bits.sum(dtype=np.uint32))).random_raw(len(block) // 4 + 1)
        out[:] = (bits + draws.view(np.uint16)[: len(block)]) >> 16
        if not (usual := np.abs(block) <= _LARGEST).all():
            out[~usual] = bits[~usual] >> 16
            out[np.isnan(block)] = _NAN
    return found


def widen(halves: memoryview, out: Floats) -> Floats:
    """Write bfloat16 numbers to the float32 vector `out`, and return it. This is exact."""
    np.left_shift(np.frombuffer(halves, "<u2"), 16, out=out.view(np.uint32), dtype=np.uint32)
    return out


def round_into(vector: Floats, out: Floats) -> None:
    """Write the numbers to `out` that the receiver of `narrow(vector)` gets. `out` may be `vector`."""
    for start in range(0, len(vector), _BLOCK):
        widen(narrow(vector[start : start + _BLOCK]), out[start : start + _BLOCK])
