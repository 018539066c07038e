"""Named arrays as raw little-endian memory for any framework. numpy and torch are not needed to send them."""

import math
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta

from p2pfl.errors import MessageError, RemoteProtocolError

__all__ = ["ITEM_BYTES", "DType", "Located", "Schema", "TensorSpec", "Tensors", "describe", "parse", "schema_bytes"]

DType = Literal["bool", "i8", "u8", "i16", "u16", "f16", "bf16", "i32", "u32", "f32", "i64", "u64", "f64"]
ITEM_BYTES: Mapping[DType, int] = {
    "bool": 1, "i8": 1, "u8": 1, "i16": 2, "u16": 2, "f16": 2, "bf16": 2,
    "i32": 4, "u32": 4, "f32": 4, "i64": 8, "u64": 8, "f64": 8,
}  # fmt: skip
_Extent = Annotated[int, Meta(ge=0, lt=1 << 48)]


class TensorSpec(NamedTuple):
    """The name, dtype and shape of a tensor. A peer's tensor may have at most 16 dimensions."""

    name: str
    dtype: DType
    shape: Annotated[tuple[_Extent, ...], Meta(max_length=16)]

    @property
    def nbytes(self) -> int:
        """Bytes of the tensor's memory."""
        return math.prod(self.shape) * ITEM_BYTES[self.dtype]


Schema = tuple[TensorSpec, ...]
"""The tensors of a message, in order. Nodes that have agreed on a schema need not negotiate sizes."""


def schema_bytes(schema: Schema) -> int:
    """Total bytes of all tensors of a schema.

    >>> schema_bytes((TensorSpec("w", "f32", (10, 3)), TensorSpec("steps", "i64", ())))
    128
    """
    return sum(spec.nbytes for spec in schema)


class Tensors(Mapping[str, memoryview]):
    """An ordered mapping from names to read-only bytes, with a dtype and a shape for each.

    The memory is used by reference, never copied. Do not write to an array after you have put it into a message.

    >>> t = Tensors((TensorSpec("w", "f32", (2,)),), (memoryview(bytes(8)),))
    >>> t["w"].nbytes, t.schema[0].shape
    (8, (2,))
    """

    __slots__ = ("buffers", "schema")

    def __init__(self, schema: Iterable[TensorSpec], buffers: Iterable[memoryview]) -> None:
        """Raises MessageError if the buffers do not match the schema."""
        self.schema: Schema = tuple(schema)
        self.buffers: tuple[memoryview, ...] = tuple([_flat(buffer) for buffer in buffers])
        sizes = _sizes(self.schema)
        if len(sizes) != len(self.buffers):
            raise MessageError(f"there are {len(sizes)} tensors in the schema, but {len(self.buffers)} buffers")
        for size, spec, buffer in zip(sizes, self.schema, self.buffers, strict=True):
            if size != buffer.nbytes:
                raise MessageError(
                    f"tensor {spec.name!r}: {spec} needs {size} bytes, but its buffer has {buffer.nbytes}"
                )

    def __getitem__(self, name: str) -> memoryview:
        for spec, buffer in zip(self.schema, self.buffers, strict=True):
            if spec.name == name:
                return buffer
        raise KeyError(name)

    def __iter__(self) -> Iterator[str]:
        return (spec.name for spec in self.schema)

    def __len__(self) -> int:
        return len(self.schema)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Tensors) and self.schema == other.schema and self.buffers == other.buffers

    __hash__ = None  # type: ignore[assignment]  # compared by content, which may have a hundred megabytes

    @property
    def nbytes(self) -> int:
        """Total bytes of all tensors."""
        return sum(buffer.nbytes for buffer in self.buffers)

    def __repr__(self) -> str:
        shown = ", ".join(f"{s.name}: {s.dtype}{list(s.shape)}" for s in self.schema[:3])
        more = f", {len(self.schema) - 3} more" if len(self.schema) > 3 else ""
        return f"<Tensors {shown}{more}>"


@lru_cache(maxsize=1024)
def _sizes(schema: Schema) -> tuple[int, ...]:
    """The bytes of each tensor. The schema is checked here, once for all messages with it."""
    for spec in schema:
        if spec.dtype not in ITEM_BYTES:
            raise MessageError(
                f"tensor {spec.name!r}: dtype is {spec.dtype!r}; it must be one of {', '.join(ITEM_BYTES)}"
            )
    if len({spec.name for spec in schema}) < len(schema):
        raise MessageError("two tensors have the same name")
    return tuple(spec.nbytes for spec in schema)


def _flat(buffer: memoryview) -> memoryview:
    if buffer.readonly and buffer.format == "B" and buffer.ndim == 1 and buffer.c_contiguous:
        return buffer
    if not buffer.nbytes:
        return memoryview(b"")  # a view with a zero in its shape cannot be cast
    if not buffer.c_contiguous:
        raise MessageError("the memory of a tensor is not contiguous; send a contiguous copy")
    return buffer.cast("B").toreadonly()


class Located(msgspec.Struct, forbid_unknown_fields=True):
    """The description of tensors in a head: their schema, and the number of the buffer with the first of them."""

    tensors: Schema
    at: Annotated[int, Meta(ge=0)]


def describe(schema: Schema, at: int) -> dict[str, object]:
    """Describe tensors as JSON values. `at`: the number of their first buffer."""
    return {"tensors": [[name, dtype, list(shape)] for name, dtype, shape in schema], "at": at}


def parse(described: object) -> Located:
    """Parse a description from a peer. Raises RemoteProtocolError if it is invalid. See `describe`."""
    try:
        return msgspec.convert(described, Located, strict=True)
    except msgspec.ValidationError as error:
        raise RemoteProtocolError(f"tensors are not described as {{tensors, at}}: {error}") from error
