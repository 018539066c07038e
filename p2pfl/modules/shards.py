"""Reads and writes the part of a tensor that this process has. Of a tensor that is not sharded, that is all of it."""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch import Tensor

from p2pfl.errors import ConfigError

__all__ = ["Region", "is_sharded", "local_part", "region_of", "slices_of", "whole_of", "write_part"]

Region = list[list[int]]
"""The start and the stop of a part in each dimension."""


def is_sharded(tensor: object) -> bool:
    """Whether this is a `DTensor`, as `fully_shard` makes them."""
    return isinstance(tensor, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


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
    part = local_part(tensor)
    if part.shape != tensor.shape:
        raise ConfigError(
            f"{name} is sharded over ranks that are not part of this site; run the same lines on every rank, with the "
            "same peers, listen and folder, and without a node of your own"
        )
    return part


def write_part(tensor: Tensor, values: Tensor) -> None:
    """Copy values from any device into `local_part`. The tensor stays the same object, so optimizers keep it."""
    with torch.no_grad():
        local_part(tensor).copy_(values)
