"""Adds masks to integers, chunk by chunk. This is the only heavy work of a secure aggregation: run it in a thread."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.masks import CHUNK_ENTRIES, Binding, draw
from p2pfl.sums.encoding import Words

__all__ = ["SeededMask", "masking"]

_STEP_BYTES = 1 << 21  # of masks in a step


class SeededMask(NamedTuple):
    """A mask that is generated from 32 secret bytes. It is added, or subtracted."""

    secret: bytes
    added: bool


def masking(words: Words, masks: Iterable[SeededMask], binding: Binding) -> Iterator[None]:
    """Add masks to `words`, in place, modulo 2^32 or 2^64, in steps of a millisecond or two.

    A chunk gets all its masks at once, so that it stays in the cache.
    """
    masks = tuple(masks)
    space = np.empty(min(len(words), CHUNK_ENTRIES), dtype=words.dtype)
    for number in range(-(-len(words) // CHUNK_ENTRIES)):
        chunk = words[number * CHUNK_ENTRIES : (number + 1) * CHUNK_ENTRIES]
        drawn = space[: len(chunk)]
        for count, mask in enumerate(masks, 1):
            draw(mask.secret, binding, number, drawn.data)
            if mask.added:
                np.add(chunk, drawn, out=chunk)
            else:
                np.subtract(chunk, drawn, out=chunk)
            if count * chunk.nbytes % _STEP_BYTES < chunk.nbytes:
                yield
