"""The hashes of models that were sent to be trained.

The session, the update's key, the secret seed and a script's stored model each name the model of a round by its hash.
Nobody may write to the buffer of such a message, so one pass serves them all for as long as the buffer lives.
"""

from weakref import ref

import numpy as np

from p2pfl.sums.vectors import Vector

__all__ = ["is_view_of", "known_hash", "remember_hash"]

_known: dict[tuple[int, int], tuple[ref[memoryview], str]] = {}  # by address and bytes


def remember_hash(buffer: memoryview, digest: str) -> None:
    """Note the `vector_hash` of a message's buffer, until that very view is gone."""
    place = _place_of(buffer)

    def forget(holder: ref[memoryview]) -> None:
        if (found := _known.get(place)) is not None and found[0] is holder:
            _known.pop(place, None)

    _known[place] = ref(buffer, forget), digest


def known_hash(vector: Vector) -> str:
    """The hash of a vector that is the whole of a remembered buffer; empty for any other."""
    found = _known.get((vector.ctypes.data, vector.nbytes))
    if found is None or found[0]() is None or not vector.flags.c_contiguous:
        return ""
    return found[1]


def is_view_of(vector: Vector, buffer: memoryview) -> bool:
    """Whether a vector is the whole of a buffer, and not decoded from it."""
    return vector.flags.c_contiguous and (vector.ctypes.data, vector.nbytes) == _place_of(buffer)


def _place_of(buffer: memoryview) -> tuple[int, int]:
    return np.frombuffer(buffer, np.uint8).ctypes.data, buffer.nbytes
