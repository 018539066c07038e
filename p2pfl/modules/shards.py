"""Reads and writes the part of a tensor that this process has. Of a tensor that is not sharded, that is all of it."""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from torch import Tensor

from p2pfl.errors import ConfigError
from p2pfl.modules.internals import call_internal, internal
from p2pfl.modules.mover import copy_all
from p2pfl.modules.regions import Region, incomplete, region_of, slices_of
from p2pfl.wire.arrays import is_sharded

__all__ = [
    "Region", "TensorPart", "is_sharded", "local_part", "local_shape", "region_of", "sharding_of", "slices_of",
    "whole_of", "write_parts",
]  # fmt: skip


class TensorPart(NamedTuple):
    """A rank's part of a tensor, and its place in the whole."""

    part: Tensor
    region: Region
    shape: tuple[int, ...]
    """That of the whole."""
    name: str

    @classmethod
    def of(cls, name: str, tensor: Tensor | TensorPart) -> TensorPart:
        """Makes no copy. Raises ConfigError."""
        if isinstance(tensor, TensorPart):
            return tensor
        return cls(local_part(tensor), region_of(name, tensor), tuple(tensor.shape), name)

    @property
    def is_whole(self) -> bool:
        return tuple(self.part.shape) == self.shape

    @property
    def refusal(self) -> str:
        """The sentence for a process that needs the whole tensor, but works alone."""
        return incomplete(self.name)


def local_part(tensor: Tensor) -> Tensor:
    """The entries that this process has, without a copy."""
    detached: Any = tensor.detach()
    part: Tensor = detached.to_local() if is_sharded(tensor) else detached
    return part


def local_shape(tensor: Tensor) -> tuple[int, ...]:
    """That of `local_part`."""
    return (local_part(tensor) if is_sharded(tensor) else tensor).shape


def whole_of(name: str, tensor: Tensor) -> Tensor:
    """A tensor for a process that works alone, without a copy. Raises ConfigError if other ranks have parts of it."""
    shard = TensorPart.of(name, tensor)
    if not shard.is_whole:
        raise ConfigError(shard.refusal)
    return shard.part


def sharding_of(tensor: Any) -> Callable[[Tensor], Tensor]:
    """A function that makes a tensor like this sharded one from a rank's part. It needs no other rank.

    The part stays on its device. `DTensor.from_local` would move an offloaded one to the thread's current device, which
    on p2pfl's threads is the first one for every rank.
    """
    spec = internal(tensor, "_spec")
    return lambda part: call_internal("torch.distributed.tensor", "DTensor", part, spec, requires_grad=False)


def write_parts(pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
    """Copy values from any device into each `local_part`. A tensor stays the same object, so optimizers keep it."""
    parts = ((local_part(tensor), values.detach() if values.requires_grad else values) for tensor, values in pairs)
    copy_all(pair for pair in parts if pair[0].numel() or pair[1].numel())  # torch gives empty shards various shapes
