"""Adds masks to integers, chunk by chunk. This is the only heavy work of a secure aggregation: run it in a thread."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.masks import CHUNK_ENTRIES, Binding, draw
from p2pfl.offload import unhurried
from p2pfl.sums.encoding import Words

__all__ = ["EncodingPass", "SeededMask", "masking"]

_STEP_BYTES = 1 << 21  # of masks in a step


class SeededMask(NamedTuple):
    """A mask that is generated from 32 secret bytes. It is added, or subtracted."""

    secret: bytes
    added: bool


class EncodingPass(NamedTuple):
    """A vector that is about to be encoded."""

    words: Words
    steps: Iterable[int | None]
    """They write `words`. A step may yield the number of leading words that are final."""

    async def finished(self) -> Words:
        """The words, without masks."""
        await unhurried(self.steps)
        return self.words


def masking(
    words: Words,
    masks: Iterable[SeededMask],
    binding: Binding,
    writing: Iterable[int | None] = (),
    take: Callable[[memoryview], object] = lambda chunk: None,
) -> Iterator[None]:
    """Add masks to `words`, in place and modulo the size of a word, in steps of a millisecond or two.

    `writing`: the steps of an `EncodingPass` that has yet to write the words. `take` gets the masked bytes in order. A
    chunk is written, gets all its masks and is taken at once, so that it stays in the cache.
    """
    masks = tuple(masks)
    space = np.empty(min(len(words), CHUNK_ENTRIES), dtype=words.dtype)
    for number in _final_chunks(len(words), writing):
        if number is None:
            yield
            continue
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
        take(chunk.data.cast("B"))


def _final_chunks(size: int, writing: Iterable[int | None]) -> Iterator[int | None]:
    """The number of each chunk as soon as it is written, and None where a step ends."""
    done = 0
    for final in writing:
        ready = max(done, (final or 0) // CHUNK_ENTRIES)
        yield from range(done, ready)
        done = ready
        yield None
    for number in range(done, -(-size // CHUNK_ENTRIES)):
        if number > done:
            yield None
        yield number
