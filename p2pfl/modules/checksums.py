"""Checksums that show whether tensors have changed. Each is computed on its tensor's device.

A tensor's version counter would miss `p.data.lerp_(...)`, and a hash would copy a large base model from its device.
"""

from collections.abc import Mapping
from functools import cache, partial
from itertools import chain, islice

import torch
from torch import Tensor

from p2pfl.modules.mover import is_ordinary, numbers_of
from p2pfl.modules.shards import local_part

__all__ = ["Checksum", "FrozenChecksums", "checksums_of"]

Checksum = tuple[int, ...]  # a sum for each chunk

_WORDS = {
    torch.float16: torch.int16,
    torch.bfloat16: torch.int16,
    torch.float32: torch.int32,
    torch.float64: torch.int32,
    torch.int64: torch.int32,
}
_CHUNK = 1 << 20  # words; torch widens them all before it adds them
_SPREAD = 0x2545F4914F6CDD1D  # the multiplier of xorshift*, which spreads low bits over all 64


class FrozenChecksums:
    """Follows this rank's part of each tensor. Packed weights are left out: their layers rearrange them."""

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self._sums = _checksums(tensors)

    def changed(self, tensors: Mapping[str, Tensor]) -> list[str]:
        """The tensors that differ from their last checksums. A cast to another type does not count."""
        before = self._sums
        self._sums = _checksums(tensors)
        return [key[0] for key, checksum in self._sums.items() if before.get(key, checksum) != checksum]


def _checksums(tensors: Mapping[str, Tensor]) -> dict[tuple[str, torch.dtype], Checksum]:
    parts = {name: local_part(tensor) for name, tensor in tensors.items()}
    plain = {(name, part.dtype): part for name, part in parts.items() if is_ordinary(part) and part.dtype in _WORDS}
    return checksums_of({key: part for key, part in plain.items() if part.numel()}, is_ordered=False)


def checksums_of[KeyT](tensors: Mapping[KeyT, Tensor], *, is_ordered: bool) -> dict[KeyT, Checksum]:
    """The checksums of ordinary dense tensors, with one wait for each device.

    `is_ordered`: whether each word is multiplied by a factor for its place. That takes a further pass, and also shows
    entries that have changed places or signs. It misses a change with a chance of about 2 ** -32 at most.
    """
    chunks = {key: torch.split(_words(tensor), _CHUNK) for key, tensor in tensors.items()}
    longest = max((len(each[0]) for each in chunks.values()), default=0)
    factors = cache(partial(_factors, longest))
    sums = []
    for chunk in chain.from_iterable(chunks.values()):
        terms = chunk * factors(chunk.device)[: len(chunk)] if is_ordered else chunk
        sums.append(terms.sum(dtype=torch.int64))
    numbers = iter(numbers_of(sums))
    return {key: tuple(islice(numbers, len(each))) for key, each in chunks.items()}


def _words(tensor: Tensor) -> Tensor:
    flat = tensor.contiguous().as_strided((tensor.numel(),), (1,))  # `view` may keep the stride of a single entry
    return flat.view(_WORDS.get(tensor.dtype, torch.uint8))


def _factors(count: int, device: torch.device) -> Tensor:
    """Numbers that look random, without a draw from the script's generators. They are odd, so no bit is lost."""
    factors = torch.arange(1, count + 1, device=device)
    for _ in range(2):
        factors *= _SPREAD
        factors ^= factors >> 31
    return factors | 1
