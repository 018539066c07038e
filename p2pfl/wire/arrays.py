"""Converts the arrays of numpy and torch to raw memory and back, without a copy where their layout allows it.

Loading this module loads neither library. A value or an annotation can be of one only if its owner has loaded it.
"""

import sys
import types
import typing
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any, Protocol, TypeGuard, cast

from p2pfl.errors import ImpossibleValue, MessageError
from p2pfl.wire.tensor import DType, Schema, Tensors, TensorSpec

if TYPE_CHECKING:
    import numpy.typing as npt

__all__ = [
    "UNNAMED", "Array", "ArrayType", "UnfitArrayError", "array_type", "as_tensors", "bytes_of", "can_hold", "is_array",
    "is_numpy_number", "is_sharded", "is_torch", "named_arrays", "schema_of", "spec_of", "tensor_over", "to_torch",
]  # fmt: skip

UNNAMED = ""  # the name in the schema of an array that is not in a dict
_DTYPES: Mapping[str, DType] = {
    "bool": "bool", "int8": "i8", "uint8": "u8", "int16": "i16", "uint16": "u16", "int32": "i32", "uint32": "u32",
    "int64": "i64", "uint64": "u64", "float16": "f16", "bfloat16": "bf16", "float32": "f32", "float64": "f64",
}  # fmt: skip
_MOST_DIMENSIONS = 16  # as in TensorSpec
_DLPACK = (1, 0)  # the first version that can export read-only memory


class Array(Protocol):
    """A `torch.Tensor` or an `np.ndarray`."""

    @property
    def dtype(self) -> object: ...

    @property
    def shape(self) -> tuple[int, ...]: ...


class UnfitArrayError(MessageError):
    """An array cannot be sent. `name`: its name in a schema; `problem`: the rest of a sentence about it."""

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(f"{name or 'the array'} {problem}")
        self.name = name
        self.problem = problem


def is_torch(value: object) -> bool:
    """Whether this is a `torch.Tensor`."""
    return isinstance(value, _loaded("torch", "Tensor") or ())


def is_sharded(value: object) -> bool:
    """Whether this is a `DTensor`, as torch's `fully_shard` makes them."""
    return isinstance(value, _loaded("torch.distributed.tensor", "DTensor") or ())


def is_array(value: object) -> TypeGuard[Array]:
    """Whether this is a `torch.Tensor` or an `np.ndarray`."""
    return is_torch(value) or isinstance(value, _loaded("numpy", "ndarray") or ())


def is_numpy_number(value: object) -> bool:
    """Whether this is a scalar of numpy that a bool, an int or a float holds exactly, as `array.sum()` gives."""
    is_scalar = isinstance(value, _loaded("numpy", "generic") or ())
    return is_scalar and cast("Any", value).dtype.kind in "biuf" and cast("Any", value).itemsize <= 8


def can_hold(target: Any, source: Any) -> bool:
    """Whether `target` is a writable `np.ndarray` with the class, shape and dtype of `source`."""
    if type(target) is not type(source) or not isinstance(target, _loaded("numpy", "ndarray") or ()):
        return False
    return bool(target.flags.writeable) and (target.shape, target.dtype) == (source.shape, source.dtype)


def _loaded(module: str, name: str) -> Any:
    """A member of a module; None if nobody has imported that."""
    loaded = sys.modules.get(module)
    return None if loaded is None else getattr(loaded, name, None)


# -- sending -----------------------------------------------------------------------------------------------------------


def named_arrays(value: object) -> Mapping[str, Array] | None:
    """The arrays of a value that travels under one schema: an array, or a dict of nothing else. None for others."""
    if is_array(value):
        return {UNNAMED: value}
    if not isinstance(value, Mapping) or not value:
        return None
    return value if all(type(name) is str and is_array(item) for name, item in value.items()) else None


def spec_of(name: str, array: Any) -> TensorSpec:
    """Describe an array. Raises UnfitArrayError."""
    if is_sharded(array):
        raise UnfitArrayError(name, "is sharded over ranks; call its full_tensor() on all of them, and pass that")
    if is_torch(array):
        if array.layout != _loaded("torch", "strided") or array.is_nested or array.is_meta:
            raise UnfitArrayError(name, "is sparse or nested, or has no numbers; pass a dense tensor")
        dtype = _name_of(array.dtype)
    elif isinstance(array, _loaded("numpy.ma", "MaskedArray") or ()):
        raise UnfitArrayError(name, "is a MaskedArray, whose mask would be lost; pass its data and its mask apart")
    else:
        dtype = _name_of(array.dtype)
    if dtype not in _DTYPES:
        raise UnfitArrayError(name, f"has the type {dtype}; convert it to floats or integers of at most 64 bits")
    if array.ndim > _MOST_DIMENSIONS:
        raise UnfitArrayError(name, f"has {array.ndim} dimensions; reshape it to at most {_MOST_DIMENSIONS}")
    return TensorSpec(name, _DTYPES[dtype], tuple(array.shape))


@lru_cache(maxsize=64)  # numpy computes the name in Python, and a model asks for each of its tensors
def _name_of(dtype: Any) -> str:
    return getattr(dtype, "name", None) or str(dtype).removeprefix("torch.")


def schema_of(value: Schema | Array | Mapping[str, Array]) -> Schema:
    """The schema under which an array or a dict of arrays travels. A schema stays as it is. Raises MessageError."""
    if isinstance(value, tuple):
        return value
    arrays = named_arrays(value)
    if arrays is None:
        raise MessageError(f"this {type(value).__name__} has no schema; pass an array, or a dict of arrays by name")
    return tuple(spec_of(name, array) for name, array in arrays.items())


def bytes_of(array: Any) -> npt.NDArray[Any]:
    """The flat, little-endian bytes of an array that `spec_of` accepts. A view, if the array has them on the CPU."""
    import numpy as np  # noqa: PLC0415 - messages without arrays need no numpy

    if not is_torch(array):
        return np.ascontiguousarray(array, array.dtype.newbyteorder("<")).reshape(-1).view(np.uint8)
    torch = sys.modules["torch"]
    is_plain = type(array) in (torch.Tensor, torch.nn.Parameter)
    if is_plain and array.dtype is torch.float32 and array.is_contiguous():  # the usual case, in half the time
        singles: npt.NDArray[Any] = array.numpy(force=True)
        return singles.ravel().view(np.uint8)
    flat = array.detach().cpu().resolve_neg().reshape(-1)
    dense = flat if flat.stride() == (1,) else flat.clone(memory_format=torch.contiguous_format)
    found: npt.NDArray[Any] = dense.view(torch.uint8).numpy()
    return found


def as_tensors(arrays: Mapping[str, Array]) -> Tensors:
    """Raises UnfitArrayError."""
    schema = [spec_of(name, array) for name, array in arrays.items()]
    return Tensors(schema, [bytes_of(array).data for array in arrays.values()])


# -- receiving ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ArrayType:
    """The library, dtypes and dimensions that the annotation of a field allows for its array."""

    is_torch: bool = False
    scalars: tuple[type, ...] = (object,)
    """numpy's classes of the entries, such as `np.float32` or `np.integer`."""
    ndim: int | None = None

    @property
    def can_travel(self) -> bool:
        """Whether any dtype of the wire fits."""
        if self.is_torch:
            return True
        known = filter(None, map(_numpy_scalar, _DTYPES.values()))
        return any(issubclass(scalar, self.scalars) for scalar in known)

    def view(self, spec: TensorSpec, buffer: memoryview) -> Array:
        """An array over received memory. Raises ValueError if it does not fit the annotation."""
        if self.ndim not in (None, len(spec.shape)):
            raise ValueError(f"Expected ndim {self.ndim}, got the shape {list(spec.shape)}")
        if self.is_torch:
            tensor: Array = to_torch(spec, buffer)
            return tensor
        scalar = _numpy_scalar(spec.dtype)
        if scalar is None:
            raise ValueError("numpy has no bfloat16; send float32, or import ml_dtypes on the receiving node")
        if not issubclass(scalar, self.scalars):
            wanted = " | ".join(each.__name__ for each in self.scalars)
            raise ValueError(f"Expected an array of `{wanted}`, got `{scalar.__name__}`")
        array = _to_numpy(spec, buffer, scalar)
        array.flags.writeable = False  # also if it is a copy
        return array


def array_type(annotation: Any) -> ArrayType | None:
    """None if this is not `torch.Tensor`, `np.ndarray` or `npt.NDArray`, with or without parameters."""
    origin = typing.get_origin(annotation) or annotation
    parameters = typing.get_args(annotation)
    if hasattr(origin, "__value__"):  # an alias by the statement `type`
        return array_type(origin.__value__[parameters] if parameters else origin.__value__)
    if not isinstance(origin, type):
        return None
    if origin is _loaded("torch", "Tensor"):
        return ArrayType(is_torch=True)
    if origin is not _loaded("numpy", "ndarray"):
        return None
    shape, dtype, *_ = (*parameters, Any, Any)
    extents = typing.get_args(shape)
    has_ndim = typing.get_origin(shape) is tuple and Ellipsis not in extents
    return ArrayType(scalars=_scalars(dtype), ndim=len(extents) if has_ndim else None)


def _scalars(annotation: Any) -> tuple[type, ...]:
    """The classes that an annotation such as `np.dtype[np.float32 | np.integer[Any]]` allows."""
    origin = typing.get_origin(annotation) or annotation
    if origin in (typing.Union, types.UnionType, _loaded("numpy", "dtype")):
        return tuple(scalar for part in typing.get_args(annotation) or (Any,) for scalar in _scalars(part))
    return (origin,) if isinstance(origin, type) and origin is not Any else (object,)


def _numpy_scalar(dtype: DType) -> Any:
    """numpy's class of such entries. None for bfloat16, unless this program has imported ml_dtypes."""
    return _loaded("ml_dtypes", "bfloat16") if dtype == "bf16" else _builtin_scalar(dtype)


@cache
def _builtin_scalar(dtype: DType) -> Any:
    import numpy as np  # noqa: PLC0415 - as in bytes_of

    return next(np.dtype(name).type for name, short in _DTYPES.items() if short == dtype)


def _to_numpy(spec: TensorSpec, buffer: memoryview, scalar: type) -> npt.NDArray[Any]:
    import numpy as np  # noqa: PLC0415 - as in bytes_of

    if spec.dtype == "bool" and np.frombuffer(buffer, np.uint8).max(initial=0) > 1:
        raise ImpossibleValue("an array of bool has a byte other than 0 and 1")
    array: npt.NDArray[Any] = np.frombuffer(buffer, scalar).reshape(spec.shape)
    return array if array.flags.aligned else array.copy()  # only a sender in this process has unaligned memory


def to_torch(spec: TensorSpec, buffer: memoryview) -> Any:
    """A `torch.Tensor` over this memory. Raises ValueError for a shape or a bool that no array can have."""
    torch = sys.modules["torch"]
    is_bfloat = spec.dtype == "bf16"
    array = _to_numpy(spec, buffer, _numpy_scalar("i16" if is_bfloat else spec.dtype))
    tensor = tensor_over(array)
    return tensor.view(torch.bfloat16) if is_bfloat else tensor


def tensor_over(array: npt.NDArray[Any]) -> Any:
    """A `torch.Tensor` over an array that may be read-only, about which `from_numpy` would warn. Do not write to it."""
    torch = sys.modules["torch"]
    try:
        return torch.from_dlpack(array.__dlpack__(max_version=_DLPACK))
    except TypeError:  # numpy before 2.1 exports only writable arrays, so describe the same memory as one
        interface = array.__array_interface__ | {"data": (array.ctypes.data, False)}
        writable = types.SimpleNamespace(__array_interface__=interface, keeps_alive=array)
        return torch.from_dlpack(sys.modules["numpy"].asarray(writable).__dlpack__())
