"""`==`, `hash` and `repr` for messages with arrays.

Those of a dataclass do not work: `==` of arrays is not a bool, and a model would print as megabytes of numbers.
Messages without arrays behave like any dataclass. They share methods too, since compiling their own slows the start.
"""

import dataclasses
import functools
from collections.abc import Callable, Collection, Mapping
from typing import Any

from p2pfl.errors import MessageError
from p2pfl.wire.arrays import UnfitArrayError, as_tensors, is_array, named_arrays
from p2pfl.wire.fields import has_arrays
from p2pfl.wire.tensor import Tensors

__all__ = ["add_array_methods"]

_SHOWN = 3  # the most arrays of a dict in a repr


def add_array_methods(kind: type, own: Collection[str]) -> None:
    """Make a dataclass treat arrays like `Tensors`. `own`: the methods that its author has written, which stay."""
    methods: dict[str, tuple[Callable[..., object], Callable[..., object]]] = {
        "__eq__": (_equal, _usual_equal),
        "__hash__": (_unhashable, _usual_hash),
        "__repr__": (_repr, _repr),
    }
    for name, (with_arrays, usual) in methods.items():
        if name not in own:
            setattr(kind, name, _either(kind, with_arrays, usual))


def _either(kind: type, with_arrays: Callable[..., object], usual: Callable[..., object]) -> Callable[..., object]:
    """Choose at the first call, because annotations may name classes that are defined after this one."""

    @functools.cache
    def chosen() -> Callable[..., object]:
        try:
            return with_arrays if has_arrays(kind) else usual
        except MessageError:  # its annotations cannot be resolved, which `check_fields` reports
            return usual

    return lambda *operands: chosen()(*operands)


def _usual_equal(message: Any, other: object) -> object:
    names = [field.name for field in dataclasses.fields(message) if field.compare]
    if type(other) is not type(message):
        return NotImplemented
    return [getattr(message, name) for name in names] == [getattr(other, name) for name in names]


def _usual_hash(message: Any) -> int:
    hashed = (field for field in dataclasses.fields(message) if (field.compare if field.hash is None else field.hash))
    return hash(tuple(getattr(message, field.name) for field in hashed))


def _equal(message: object, other: object) -> object:
    return _content(message) == _content(other) if type(other) is type(message) else NotImplemented


def _content(value: Any) -> object:
    """A form of a value in which arrays compare by their dtype, shape and bytes."""
    if is_array(value):
        try:
            return as_tensors({"": value})
        except UnfitArrayError:
            return id(value)
    if dataclasses.is_dataclass(value):
        compared = (field.name for field in dataclasses.fields(value) if field.compare)
        return type(value), [_content(getattr(value, name)) for name in compared]
    if isinstance(value, list | tuple):
        return [_content(item) for item in value]
    if isinstance(value, Mapping) and not isinstance(value, Tensors):
        return {name: _content(item) for name, item in value.items()}
    return value


def _unhashable(message: object) -> int:
    raise TypeError(f"{type(message).__name__} has arrays, so it is not hashable")


def _repr(message: Any) -> str:
    names = (field.name for field in dataclasses.fields(message) if field.repr)
    fields = ", ".join(f"{name}={_brief(getattr(message, name))}" for name in names)
    return f"{type(message).__qualname__}({fields})"


def _brief(value: Any) -> str:
    if is_array(value):
        return f"<{value.dtype}{list(value.shape)}>"
    arrays = named_arrays(value)
    if arrays is None:
        return repr(value)
    entries = [f"{name!r}: {_brief(array)}" for name, array in list(arrays.items())[:_SHOWN]]
    if len(arrays) > _SHOWN:
        entries.append(f"{len(arrays) - _SHOWN} more")
    return f"{{{', '.join(entries)}}}"
