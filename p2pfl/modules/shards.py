"""Reads and writes the part of a tensor that this process has. Of a tensor that is not sharded, that is all of it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from p2pfl.errors import ConfigError
from p2pfl.wire.arrays import is_sharded

__all__ = [
    "Region", "TensorPart", "is_sharded", "local_part", "region_of", "sharding_of", "slices_of", "whole_of",
    "write_part",
]  # fmt: skip

Region = list[list[int]]
"""The start and the stop of a part in each dimension."""


class TensorPart(NamedTuple):
    """A rank's part of a tensor, and its place in the whole."""

    part: Tensor
    region: Region
    shape: tuple[int, ...]
    """That of the whole."""

    @classmethod
    def of(cls, name: str, tensor: Tensor | TensorPart) -> TensorPart:
        """Makes no copy. Raises ConfigError."""
        if isinstance(tensor, TensorPart):
            return tensor
        return cls(local_part(tensor), region_of(name, tensor), tuple(tensor.shape))

    @property
    def is_whole(self) -> bool:
        return tuple(self.part.shape) == self.shape

    @staticmethod
    def refusal(name: str) -> str:
        """The sentence for a process that needs the whole tensor, but works alone."""
        return (
            f"{name} is sharded over ranks that are not part of this site; run the same lines on every rank, with the "
            "same peers, listen and folder, and without a node of your own"
        )


def local_part(tensor: Tensor) -> Tensor:
    """The entries that this process has, without a copy."""
    detached: Any = tensor.detach()
    part: Tensor = detached.to_local() if is_sharded(tensor) else detached
    return part


def region_of(name: str, tensor: Any) -> Region:
    """The place of `local_part` in the whole tensor, as torch's checkpoints record it. Raises ConfigError."""
    if not is_sharded(tensor):
        return [[0, size] for size in tensor.shape]
    if any(placement.is_partial() for placement in tensor.placements):
        raise ConfigError(f"{name} is a sum over ranks that torch has not made yet; pass its full_tensor()")
    (chunk,) = tensor.__create_chunk_list__()
    return [[start, start + size] for start, size in zip(chunk.offsets, chunk.sizes, strict=True)]


def slices_of(region: Region) -> tuple[slice, ...]:
    """The index that takes a region out of the whole tensor."""
    return tuple(slice(start, stop) for start, stop in region)


def whole_of(name: str, tensor: Tensor) -> Tensor:
    """A tensor for a process that works alone, without a copy. Raises ConfigError if other ranks have parts of it."""
    shard = TensorPart.of(name, tensor)
    if not shard.is_whole:
        raise ConfigError(shard.refusal(name))
    return shard.part


def sharding_of(tensor: Any) -> Callable[[Tensor], Tensor]:
    """A function that makes a tensor like this sharded one from a rank's part. It needs no other rank."""
    from torch.distributed.tensor import DTensor  # noqa: PLC0415 - takes a second, unless the caller has loaded it

    mesh, placements = tensor.device_mesh, tensor.placements
    return partial(
        DTensor.from_local, device_mesh=mesh, placements=placements, shape=tensor.shape, stride=tensor.stride()
    )


def write_part(tensor: Tensor, values: Tensor) -> None:
    """Copy values from any device into `local_part`. The tensor stays the same object, so optimizers keep it."""
    with torch.no_grad():
        local_part(tensor).copy_(values)
