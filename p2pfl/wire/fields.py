"""Checks the field types of messages, once for each message type, so that a mistake shows before anything is sent."""

import dataclasses
import enum
import functools
import types
import typing
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from p2pfl.errors import MessageError
from p2pfl.wire.arrays import array_type
from p2pfl.wire.tensor import Tensors

__all__ = ["WIRE_TYPES", "check_fields", "fields_of", "has_arrays", "has_tensors", "is_fixed", "is_recursive"]

WIRE_TYPES = (
    "use bool, int, float, str, bytes, None, enums, torch.Tensor, np.ndarray, Tensors, and lists, dicts or dataclasses "
    "of these"
)
_ATOMS = (bool, int, float, str, bytes, type(None), Tensors)


@functools.cache
def fields_of(kind: type) -> Mapping[str, Any]:
    """The names and types of a dataclass's fields.

    Raises MessageError for a type that is not defined at module level.
    """
    try:
        hints = typing.get_type_hints(kind)
    except NameError as error:
        raise MessageError(f"{kind.__name__}: {error}; define message types at the top level of a module") from error
    return {field.name: hints[field.name] for field in dataclasses.fields(kind)}


@functools.cache
def check_fields(kind: type) -> None:
    """Raise MessageError, with the field's name, if a message type has a field that cannot be encoded."""
    odd = next(_odd(kind, kind.__name__, ()), None)
    if odd is not None:
        raise MessageError(f"{odd}, which is not a wire type: {WIRE_TYPES}")
    try:
        msgspec.json.Decoder(kind)  # compiles the type, and rejects types that JSON cannot tell apart
    except TypeError as error:
        raise MessageError(f"{kind.__name__}: {error}") from error


def _odd(wanted: Any, where: str, within: tuple[type, ...]) -> Iterator[str]:
    origin, parts = typing.get_origin(wanted), typing.get_args(wanted)
    if wanted in _ATOMS or wanted in within:
        return
    if (array := array_type(wanted)) is not None:
        if not array.can_travel:
            yield f"{where} is an array of {' | '.join(scalar.__name__ for scalar in array.scalars)}"
    elif isinstance(wanted, type) and dataclasses.is_dataclass(wanted):
        for name, part in fields_of(wanted).items():
            yield from _odd(part, f"{where}.{name}", (*within, wanted))
    elif origin in (typing.Union, types.UnionType, list, tuple) or (origin in (dict, Mapping) and parts[:1] == (str,)):
        for part in parts:
            yield from () if part is Ellipsis else _odd(part, where, within)
    elif origin is not typing.Literal and not _is_enum(wanted):
        yield f"{where} is {wanted}"


@functools.cache
def is_fixed(kind: type) -> bool:
    """Whether messages of this type are immutable: they have no lists, dicts or dataclasses."""
    waiting = list(fields_of(kind).values())
    while waiting:
        wanted = waiting.pop()
        origin = typing.get_origin(wanted)
        if origin in (typing.Union, types.UnionType, tuple):
            waiting.extend(part for part in typing.get_args(wanted) if part is not Ellipsis)
        elif wanted not in _ATOMS and origin is not typing.Literal and not _is_enum(wanted):
            return False
    return True


@functools.cache
def has_tensors(kind: type) -> bool:
    """Whether a message of this type may contain `Tensors` or arrays, at any depth."""
    return has_arrays(kind) or Tensors in _types_in(kind)


@functools.cache
def has_arrays(kind: type) -> bool:
    """Whether a message of this type may contain arrays of torch or numpy, at any depth."""
    return any(array_type(wanted) for wanted in _types_in(kind))


def _types_in(kind: type) -> Iterator[Any]:
    seen, waiting = set[Any](), [kind]
    while waiting:
        wanted = waiting.pop()
        yield wanted
        if isinstance(wanted, type) and dataclasses.is_dataclass(wanted):
            if wanted not in seen:
                seen.add(wanted)
                waiting.extend(fields_of(wanted).values())
        else:
            waiting.extend(part for part in typing.get_args(wanted) if typing.get_origin(wanted) is not typing.Literal)


@functools.cache
def is_recursive(kind: type) -> bool:
    """Whether this type has a dataclass that contains itself, so that the type does not limit a message's depth."""
    return _repeats(kind, ())


def _repeats(wanted: Any, within: tuple[type, ...]) -> bool:
    if isinstance(wanted, type) and dataclasses.is_dataclass(wanted) and wanted is not Tensors:
        return wanted in within or any(_repeats(part, (*within, wanted)) for part in fields_of(wanted).values())
    return any(_repeats(part, within) for part in typing.get_args(wanted))


def _is_enum(wanted: Any) -> bool:
    return isinstance(wanted, type) and issubclass(wanted, enum.Enum)
