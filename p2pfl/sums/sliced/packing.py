"""The forms in which a slice travels. Floats take a shorter one if that loses no bit."""

import numpy as np

from p2pfl.sums.vectors import Vector
from p2pfl.wire.memory import allocate
from p2pfl.wire.tensor import DType, Schema, Tensors, TensorSpec

__all__ = ["empty_vector", "packed", "schemas_of", "unpacked"]

_NUMPY: dict[DType, str] = {"f32": "<f4", "u16": "<u2", "u32": "<u4", "u64": "<u8"}
_CHUNK = 1 << 16


def empty_vector(size: int, dtype: np.dtype[np.generic]) -> Vector:
    """A vector with arbitrary entries, in memory that is used again."""
    return np.frombuffer(allocate(size * dtype.itemsize), dtype)


def schemas_of(dtype: DType, size: int) -> list[Schema]:
    """The forms of a slice: its entries as they are, and for floats also as bfloat16."""
    dtypes: tuple[DType, ...] = (dtype, "bf16") if dtype == "f32" else (dtype,)
    return [(TensorSpec("entries", each, (size,)),) for each in dtypes]


def packed(entries: Vector, dtype: DType) -> Tensors:
    """A slice in its shortest form."""
    whole, *halved = schemas_of(dtype, len(entries))
    if halved and _fits_bfloat16(entries):
        return Tensors(halved[0], (np.ascontiguousarray(entries.view("<u2")[1::2]).data,))
    return Tensors(whole, (entries.data,))


def unpacked(tensors: Tensors, dtype: DType, size: int) -> Vector | None:
    """The inverse of `packed`; None for tensors that are no slice of this size."""
    whole, *halved = schemas_of(dtype, size)
    if tensors.schema == whole:
        return np.frombuffer(tensors.buffers[0], _NUMPY[dtype])
    if tensors.schema not in halved:
        return None
    bits = empty_vector(size, np.dtype("<u4"))
    np.left_shift(np.frombuffer(tensors.buffers[0], "<u2"), 16, out=bits, dtype=bits.dtype)
    return bits.view("<f4")


def _fits_bfloat16(floats: Vector) -> bool:
    bits = floats.view("<u4")
    chunks = (bits[start : start + _CHUNK] for start in range(0, len(bits), _CHUNK))
    return not any(np.bitwise_or.reduce(chunk) & 0xFFFF for chunk in chunks)
