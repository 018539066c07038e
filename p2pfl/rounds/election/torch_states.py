"""The tensors of a server's state, as a replica handles them."""

from collections.abc import Callable

import torch
from torch import Tensor

from p2pfl.consensus.replica import HeldState
from p2pfl.errors import RemoteProtocolError
from p2pfl.learn.params import is_finite
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType

__all__ = ["TorchArrays"]

_TYPES: dict[DType, torch.dtype] = {
    "bool": torch.bool, "u8": torch.uint8, "i8": torch.int8, "i16": torch.int16, "i32": torch.int32, "i64": torch.int64,
    "f16": torch.float16, "bf16": torch.bfloat16, "f32": torch.float32, "f64": torch.float64,
}  # fmt: skip
_ROUNDING = 1e-4  # of a tensor's norm: a thousand times that of one operation in float32
_AT_AN_EDGE = 100  # at most one in so many numbers lies so near the middle of two half-precision ones that CPUs differ
_CHUNK = 1 << 16  # entries that are compared at once


class TorchArrays:
    """See StateArrays."""

    def __init__(self, is_sound: Callable[[Tensor], bool] = is_finite) -> None:
        """`is_sound`: whether a model is finite. That of `Model` remembers its answer for the next round."""
        self._is_sound = is_sound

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

    def wrong_in(self, state: HeldState, own: HeldState) -> list[str]:
        wrong = [name for name, array in own.items() if not self.are_close(array, state.get(name))]
        return wrong if "params" in wrong or self._is_sound(state["params"]) else ["params", *wrong]

    def are_close(self, one: Tensor, other: object) -> bool:
        """Whether two tensors are equal, apart from the rounding of different CPUs."""
        if one is other:
            return True
        if not isinstance(other, Tensor) or one.shape != other.shape:
            return False
        pairs = zip(torch.split(one.reshape(-1), _CHUNK), torch.split(other.reshape(-1), _CHUNK), strict=True)
        edges, at_edges, elsewhere, size = torch.stack([_compared(*pair) for pair in pairs]).sum(0).tolist()
        squares = elsewhere if edges <= 1 + one.numel() // _AT_AN_EDGE else elsewhere + at_edges
        return bool(squares <= _ROUNDING**2 * size)


def _compared(one: Tensor, other: Tensor) -> Tensor:
    """The number of neighbours in half precision, and the sums of squares of their gaps, other gaps and `one`."""
    gaps = (one.double() - other.double()).abs_()
    gaps[(one == other) | (one.isnan() & other.isnan())] = 0
    edges = _are_neighbours(one, other, gaps)
    parts = gaps.where(edges, 0), gaps.where(~edges, 0), one.double().nan_to_num(0, 0, 0)
    return torch.stack([edges.sum(dtype=torch.float64), *(part.square().sum() for part in parts)])


def _are_neighbours(one: Tensor, other: Tensor, gaps: Tensor) -> Tensor:
    """The entries that are next to each other in half precision, to which a course may round its model."""
    found = torch.zeros_like(gaps, dtype=torch.bool)
    for half in (torch.float16, torch.bfloat16) if one.dtype == torch.float32 else ():
        limits = torch.finfo(half)
        step = limits.eps * one.abs().clamp_(min=limits.tiny)
        found |= (one.to(half) == one) & (other.to(half) == other) & (gaps > 0) & (gaps <= step) & step.isfinite()
    return found
