"""Checksums that show whether frozen parameters have changed.

A tensor's version counter would miss `p.data.lerp_(...)`, and a hash would copy a large base model from its device.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from p2pfl.modules.shards import local_part

__all__ = ["FrozenChecksums"]

_WORDS = {
    torch.float16: torch.int16,
    torch.bfloat16: torch.int16,
    torch.float32: torch.int32,
    torch.float64: torch.int32,
    torch.int64: torch.int32,
}
_CHUNK = 1 << 20  # words; torch widens them all before it adds them


class FrozenChecksums:
    """Follows this rank's part of each tensor. Packed weights are left out: their layers rearrange them."""

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self._sums = _checksums(tensors)

    def changed(self, tensors: Mapping[str, Tensor]) -> list[str]:
        """The tensors that differ from their last checksums. A cast to another type does not count."""
        before = self._sums
        self._sums = _checksums(tensors)
        return [key[0] for key, checksum in self._sums.items() if before.get(key, checksum) != checksum]


def _checksums(tensors: Mapping[str, Tensor]) -> dict[tuple[str, torch.dtype], int]:
    parts = {name: local_part(tensor) for name, tensor in tensors.items()}
    plain = {name: part for name, part in parts.items() if type(part) is Tensor and part.dtype in _WORDS}
    return {(name, part.dtype): _checksum(part) for name, part in plain.items() if part.numel()}


def _checksum(part: Tensor) -> int:
    words = part.contiguous().view(-1).view(_WORDS[part.dtype])
    if len(words) <= _CHUNK:
        return int(words.sum(dtype=torch.int64))
    return int(sum(chunk.sum(dtype=torch.int64) for chunk in torch.split(words, _CHUNK)))
