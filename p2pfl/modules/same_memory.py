"""Lets a load end in the tensors and arrays that exist, which a script or a CUDA graph may hold."""

from collections.abc import Callable, Hashable, Iterator, MutableMapping
from contextlib import contextmanager
from typing import Any

from p2pfl.modules.stateful import access_to
from p2pfl.wire.arrays import is_array, is_torch

__all__ = ["arrays_in", "same_memory"]

type ArrayPath = tuple[Hashable, ...]
"""The keys and indexes that lead to a tensor or an array."""


def arrays_in(holder: Any, path: ArrayPath = ()) -> dict[ArrayPath, Any]:
    """The tensors and arrays within dicts, lists and tuples."""
    if is_array(holder):
        return {path: holder}
    found: dict[ArrayPath, Any] = {}
    for key, child in _children(holder):
        found |= arrays_in(child, (*path, key))
    return found


@contextmanager
def same_memory(holder: Any, is_held: Callable[[ArrayPath, Any], bool] = lambda path, array: True) -> Iterator[None]:
    """A block that may replace the arrays in `holder`. At its end they are back, with the values of the new ones.

    `is_held`: whether an array must come back. One that has got another shape, type or device never does.
    """
    held = {path: array for path, array in arrays_in(holder).items() if is_held(path, array)}
    yield
    if held:
        _refilled(holder, (), held, {})


def _children(holder: Any) -> list[tuple[Hashable, Any]]:
    if isinstance(holder, MutableMapping) and access_to(holder) is None:
        return list(holder.items())
    return list(enumerate(holder)) if type(holder) in (list, tuple) else []


def _refilled(value: Any, path: ArrayPath, held: dict[ArrayPath, Any], filled: dict[int, Any]) -> Any:
    """`filled`: the held arrays that have their values already, by their ids."""
    if is_array(value):
        return _filled(held[path], value, filled) if path in held else value
    children = {key: _refilled(child, (*path, key), held, filled) for key, child in _children(value)}
    if type(value) is tuple:
        return tuple(children.values())
    for key, child in children.items():
        value[key] = child
    return value


def _filled(old: Any, new: Any, filled: dict[int, Any]) -> Any:
    if old is new or _form_of(old) != _form_of(new) or getattr(old, "is_sparse", False):
        return new
    # Parameter groups share one tensor for their rate, until a script gives one of them another.
    if id(old) in filled or not _is_writable(old):
        return old if bool((old == new).all()) else new
    filled[id(old)] = old
    if is_torch(old):
        old.detach().copy_(new.detach())
    else:
        old[...] = new
    return old


def _form_of(array: Any) -> tuple[object, ...]:
    return type(array), array.shape, array.dtype, array.device


def _is_writable(array: Any) -> bool:
    if is_torch(array):
        return not array.is_inference() and 0 not in array.stride()  # an expanded one has each entry several times
    return bool(array.flags.writeable)
