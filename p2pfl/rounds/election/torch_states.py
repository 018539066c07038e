"""The tensors of a server's state, as a replica handles them."""

from __future__ import annotations

import torch
from torch import Tensor

from p2pfl.errors import RemoteProtocolError
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType

__all__ = ["TorchArrays"]

_TYPES: dict[DType, torch.dtype] = {
    "bool": torch.bool, "u8": torch.uint8, "i8": torch.int8, "i16": torch.int16, "i32": torch.int32, "i64": torch.int64,
    "f16": torch.float16, "bf16": torch.bfloat16, "f32": torch.float32, "f64": torch.float64,
}  # fmt: skip


class TorchArrays:
    """See StateArrays."""

    def dtype(self, array: Tensor) -> DType:
        (name,) = (name for name, kind in _TYPES.items() if kind == array.dtype)
        return name

    def raw(self, array: Tensor) -> Vector:
        return array.detach().contiguous().reshape(-1).view(torch.uint8).numpy()

    def made(self, raw: Vector, dtype: DType, shape: tuple[int, ...]) -> Tensor:
        if dtype not in _TYPES:
            raise RemoteProtocolError(f"the state of a server has no tensors of {dtype}")
        flat = torch.from_numpy(raw).view(_TYPES[dtype]) if raw.size else torch.empty(0, dtype=_TYPES[dtype])
        return flat.reshape(shape)

    def are_close(self, one: Tensor, other: Tensor) -> bool:
        if one.shape != other.shape:
            return False
        return one is other or not (one.double() - other.double()).norm() > 1e-4 * one.double().norm()
