"""Encodes and decodes messages: JSON by orjson, types checked by msgspec, tensors as raw buffers beside the JSON.

An array of torch or numpy travels as `Tensors` with one entry, and a dict of arrays as `Tensors` with its keys. The
wire does not name the library: the receiver's annotation chooses it.

A str or bytes of more than 32 KiB becomes a buffer as well: its field describes a tensor named `str` or `bytes`, and
the fifth element of the head lists the numbers of such buffers. If the JSON is still too large, shorter ones follow.

orjson writes NaN as null and cannot write integers of more than 64 bits, so values are checked before they are written.
Received values are checked against the message type. Unknown fields are ignored at any depth, so that a newer version
of a program can add optional ones. Every other difference is a RemoteProtocolError that names the field.
"""

import base64
import dataclasses
import enum
import functools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec
import orjson

from p2pfl.errors import ImpossibleValue, MessageError, RemoteProtocolError
from p2pfl.wire.arrays import (
    UNNAMED,
    Array,
    UnfitArrayError,
    array_type,
    as_tensors,
    is_array,
    is_numpy_number,
    named_arrays,
)
from p2pfl.wire.fields import WIRE_TYPES, has_arrays, is_fixed, is_recursive
from p2pfl.wire.message import Message, is_own_type, reveals_of, task_in, wire_tag_of
from p2pfl.wire.packet import Body, Incoming, Packet
from p2pfl.wire.tensor import Schema, Tensors, TensorSpec, describe, parse, schema_bytes

__all__ = ["Body", "Incoming", "MismatchError", "announced", "decode", "encode", "pack", "unpack"]

_INT_BOUNDS = (-(1 << 63), (1 << 64) - 1)
_TENSOR_KEYS = {"tensors", "at"}  # a JSON object with exactly these keys describes tensors
_MAX_JSON = 240 * 1024  # bytes; a head of a link takes 256 KiB
_INLINE = 32 * 1024  # a longer str or bytes becomes a buffer ...
_INLINE_LEAST = 256  # ... or one longer than this, if the JSON would be too large otherwise
_DEEPEST = 255  # levels of lists and objects; orjson writes fewer
_LONGEST = 64 << 20  # the longest str or bytes that can be sent


# the buffers of a message that is being encoded; `bytes` items are a long str or bytes
_Buffers = list[memoryview | bytes]


class _MoreBuffers(_Buffers):
    """The buffers of a message whose JSON would be too large. Shorter str and bytes become buffers as well."""


class _Entries(dict[str, Tensors]):
    """Received tensors as a dict, so that msgspec can fill a dict of arrays. Each value has one unnamed tensor."""

    def __init__(self, whole: Tensors) -> None:
        for spec, buffer in zip(whole.schema, whole.buffers, strict=True):
            self[spec.name] = Tensors((spec._replace(name=UNNAMED),), (buffer,))
        self.whole = whole


class MismatchError(RemoteProtocolError):
    """This node cannot use a message that an honest peer may send. The peer's program may have another version."""


def encode(message: Message) -> Body:
    """Encode a message. Raises MessageError, with the field's name, for a value that cannot be sent."""
    if not isinstance(message, Message):
        raise MessageError(f"{message!r:.60} is not a message; send an instance of a subclass of Message")
    buffers: _Buffers = []
    try:
        json = orjson.dumps(_dataclass(message, buffers))
        if len(json) > _MAX_JSON:
            buffers = _MoreBuffers()
            json = orjson.dumps(_dataclass(message, buffers))
    except _UnsendableError as error:
        raise MessageError(f"{message.tag}.{error.where}: {error.why}") from None
    except (TypeError, RecursionError) as error:
        raise MessageError(f"{message.tag} is nested too deeply: {error}") from error
    reveals = reveals_of(type(message))
    task = task_in(type(message))
    long: Sequence[int] = ()
    if bytes in map(type, buffers):
        long = [at for at, buffer in enumerate(buffers) if type(buffer) is bytes]
        buffers = [memoryview(buffer) for buffer in buffers]
    wire_tag = wire_tag_of(type(message))
    body = Body(wire_tag, json, tuple(buffers), long, reveals, task)  # type: ignore[arg-type]  # it has no bytes
    body.is_own = is_own_type(type(message))
    return body


def decode[MessageT: Message](kind: type[MessageT], incoming: Incoming) -> MessageT:
    """Decode a received message. Fields that `kind` does not have are ignored.

    Raises MismatchError, with the field's name, if a field is missing or has another type. Raises RemoteProtocolError
    for tensors that are not in the buffers.

    A `__post_init__` of the message type may reject values with TypeError or ValueError, which becomes a MismatchError,
    or with ImpossibleValue, which becomes a RemoteProtocolError.
    """
    if type(incoming.decoded) is kind:
        return incoming.decoded
    try:
        splits = has_arrays(kind)  # type: ignore[arg-type]  # a class is hashable
        if splits or incoming.long or is_recursive(kind):  # type: ignore[arg-type]  # a class is hashable
            _check_depth(incoming.fields)
        fields = _restored(incoming.fields, incoming, splits) if splits or incoming.long else incoming.fields
        message = msgspec.convert(fields, kind, strict=True, dec_hook=functools.partial(_filled, incoming))
    except (msgspec.ValidationError, TypeError, ValueError, RecursionError) as error:
        raise _refusal(kind, error) from error
    if is_fixed(kind):  # type: ignore[arg-type]  # a class is hashable
        incoming.decoded = message
    return message


def _filled(incoming: Incoming, wanted: Any, described: object) -> Tensors | Array:
    """The value for an annotation that msgspec does not know. It catches a ValueError, and adds the field's name."""
    tensors = _located(described, incoming)
    if wanted is Tensors:
        return tensors
    array = array_type(wanted)
    if array is None:
        raise TypeError(f"{wanted} is not a wire type")
    if list(tensors) != [UNNAMED]:
        raise ValueError("Expected one array, got a dict of them")
    return array.view(tensors.schema[0], tensors.buffers[0])


def _located(described: object, incoming: Incoming) -> Tensors:
    """The tensors that a value describes. Raises ValueError if it is no description, or ImpossibleValue."""
    if isinstance(described, _Entries):
        return described.whole
    if isinstance(described, Tensors):
        return described
    try:
        located = parse(described)
    except RemoteProtocolError as error:
        raise ValueError(error) from error
    try:
        return Tensors(located.tensors, incoming.buffers[located.at : located.at + len(located.tensors)])
    except MessageError as error:
        raise ImpossibleValue(error) from error


def _check_depth(fields: dict[str, Any]) -> None:
    """Raise ImpossibleValue for deeper nesting than a node can send.

    A RecursionError is no limit: it depends on the version of Python, and on the size of the thread's stack.
    """
    level: list[Any] = [fields]
    for _ in range(_DEEPEST):
        inner = (item for value in level for item in (value.values() if type(value) is dict else value))
        level = [item for item in inner if type(item) in (dict, list) and item]
        if not level:
            return
    raise ImpossibleValue(f"its values are nested more than {_DEEPEST} levels deep")


def _refusal(kind: type[Message], error: Exception) -> RemoteProtocolError:
    """The error for a message that does not match its type. It may quote the peer, and ends with the field's name."""
    reason = str(error)
    if len(reason) > 300:
        reason = f"{reason[:200]} ... {reason[-90:]}"
    wrong = isinstance(error, ImpossibleValue) or isinstance(error.__cause__, ImpossibleValue)
    return (RemoteProtocolError if wrong else MismatchError)(f"{kind.tag}: {reason}")


def _restored(value: Any, incoming: Incoming, splits: bool) -> Any:
    """Put each long str and bytes back into the JSON values of a message. `splits`: also put tensors, as _Entries."""
    if isinstance(value, list):
        return [_restored(item, incoming, splits) for item in value]
    if not isinstance(value, dict):
        return value
    if value.keys() != _TENSOR_KEYS:
        return {name: _restored(item, incoming, splits) for name, item in value.items()}
    if not value["tensors"] or value["at"] not in incoming.long:
        return _Entries(_located(value, incoming)) if splits else value
    try:
        located = parse(value)
        tensors = Tensors(located.tensors, incoming.buffers[located.at : located.at + 1])
        [(kind, octets)] = tensors.items()
        return str(octets, "utf-8") if kind == "str" else bytes(octets)
    except (MessageError, RemoteProtocolError, UnicodeDecodeError) as error:
        raise ImpossibleValue(f"a long str or bytes differs from its description: {error}") from error


def pack(kind: str, number: int, body: Body | None = None, **fields: object) -> Packet:
    """Create a packet with the session's `kind` and id. Its head is [kind, id, tag, fields]."""
    if body is None:
        return Packet(orjson.dumps([kind, number, "", fields]))
    return body.packet(kind, number)


def unpack(packet: Packet) -> tuple[str, int, Incoming]:
    """Split a packet into its kind, its id and its content. Raises RemoteProtocolError for an invalid head.

    Elements after the fifth are ignored.
    """
    if packet.said is not None:
        kind, number, body = packet.said
        return kind, number, body.content
    try:
        head = orjson.loads(packet.head)
    except orjson.JSONDecodeError as error:
        raise RemoteProtocolError("the message head is not JSON") from error
    if type(head) is list and len(head) >= 4:
        kind, number, tag, fields = head if len(head) == 4 else head[:4]
        long = head[4] if len(head) > 4 and type(head[4]) is list else ()
        if type(kind) is str and type(number) is int and number >= 0 and type(tag) is str and type(fields) is dict:
            return kind, number, Incoming(tag, fields, packet.buffers, long)
    raise RemoteProtocolError("the message head is not [kind, id, tag, fields, ...]")


def announced(head: bytes) -> Iterator[Schema]:
    """The schemas of all tensors that a head announces, to check them before allocating memory.

    Raises RemoteProtocolError.
    """
    waiting: list[object] = list(unpack(Packet(head))[2].fields.values())
    while waiting:
        value = waiting.pop()
        if isinstance(value, dict):
            if value.keys() == _TENSOR_KEYS:
                schema = parse(value).tensors
                if schema_bytes(schema) >= 1 << 48:
                    raise RemoteProtocolError("the announced tensors have more than 2^48 bytes")
                yield schema
            else:
                waiting.extend(value.values())
        elif isinstance(value, list):
            waiting.extend(value)


class _UnsendableError(Exception):
    """A value in a message cannot be sent. `where` is its path, which grows while the recursion returns."""

    def __init__(self, why: str) -> None:
        super().__init__(why)
        self.where = ""
        self.why = why

    def under(self, name: str) -> _UnsendableError:
        self.where = f"{name}.{self.where}" if self.where else name
        return self


def _plain(value: Any, buffers: _Buffers) -> Any:
    """Convert any value of a message to JSON values. Tensors are appended to `buffers`."""
    return _PLAIN.get(type(value), _other)(value, buffers)


def _other(value: Any, buffers: _Buffers) -> Any:
    if isinstance(value, enum.Enum):
        return _plain(value.value, buffers)
    if hasattr(type(value), "__dataclass_fields__"):
        return _dataclass(value, buffers)
    if is_array(value):
        return _arrays({UNNAMED: value}, buffers)
    if isinstance(value, Mapping):
        return _mapping(value, buffers)
    if is_numpy_number(value):
        return _plain(value.item(), buffers)
    raise _UnsendableError(f"{type(value).__name__} is not a wire type: {WIRE_TYPES}")


def _dataclass(value: object, buffers: _Buffers) -> dict[str, Any]:
    names = _field_names(type(value))  # type: ignore[arg-type]  # a class is hashable
    return _named([(name, getattr(value, name)) for name in names], buffers)


def _same(value: Any, _: _Buffers) -> Any:
    return value


def _text(value: str, buffers: _Buffers) -> str | dict[str, object]:
    if len(value) <= _INLINE_LEAST and value.isascii():
        return value
    try:
        octets = value.encode()
    except UnicodeEncodeError as error:
        raise _UnsendableError(f"a str contains {value[error.start]!r}, which is only half of a character") from None
    return _beside("str", octets, buffers) or value


def _integer(value: int, _: _Buffers) -> int:
    if not _INT_BOUNDS[0] <= value <= _INT_BOUNDS[1]:
        raise _UnsendableError(f"{value} does not fit 64 bits; send it as a str")
    return value


def _real(value: float, _: _Buffers) -> float:
    if not math.isfinite(value):
        raise _UnsendableError(f"{value} does not exist in JSON; send None, or leave the field out")
    return value


def _octets(value: bytes, buffers: _Buffers) -> str | dict[str, object]:
    return _beside("bytes", value, buffers) or base64.b64encode(value).decode()


def _beside(kind: str, octets: bytes, buffers: _Buffers) -> dict[str, object] | None:
    """Move a long str or bytes into a buffer. Gives its description for the JSON, or None if it is short."""
    if len(octets) <= (_INLINE_LEAST if type(buffers) is _MoreBuffers else _INLINE):
        return None
    if len(octets) > _LONGEST:
        raise _UnsendableError(f"{kind} has {len(octets)} bytes, over the limit of {_LONGEST}; send it in parts")
    buffers.append(octets)
    return describe((TensorSpec(kind, "u8", (len(octets),)),), len(buffers) - 1)


def _sequence(value: list[Any], buffers: _Buffers) -> list[Any]:
    if not value:
        return []
    if set(map(type, value)) == {int} and _INT_BOUNDS[0] <= min(value) <= max(value) <= _INT_BOUNDS[1]:
        return value  # fast path for long lists of numbers
    return list(_named(enumerate(value), buffers).values())


def _mapping(value: Mapping[Any, Any], buffers: _Buffers) -> dict[Any, Any]:
    odd = [key for key in value if type(key) is not str]
    if odd:
        raise _UnsendableError(f"the dict key {odd[0]!r} is not a str")
    arrays = None if type(next(iter(value.values()), None)) in _PLAIN else named_arrays(value)
    return _named(value.items(), buffers) if arrays is None else _arrays(arrays, buffers)


def _named(items: Iterable[tuple[Any, Any]], buffers: _Buffers) -> dict[Any, Any]:
    plain = {}
    for name, item in items:
        try:
            plain[name] = _PLAIN.get(type(item), _other)(item, buffers)
        except _UnsendableError as error:
            raise error.under(str(name)) from None
    if plain.keys() == _TENSOR_KEYS:
        raise _UnsendableError(
            "a dict with only the keys 'tensors' and 'at' would be read as Tensors; rename one, or add a third"
        )
    return plain


def _arrays(arrays: Mapping[str, Array], buffers: _Buffers) -> dict[str, object]:
    try:
        return _tensors(as_tensors(arrays), buffers)
    except UnfitArrayError as error:
        raise _UnsendableError(f"the array {error.problem}").under(error.name) from None


def _tensors(value: Tensors, buffers: _Buffers) -> dict[str, object]:
    first = len(buffers)
    buffers.extend(value.buffers)
    return describe(value.schema, first)


_PLAIN: dict[type, Callable[[Any, _Buffers], Any]] = {
    bool: _same, type(None): _same, str: _text, int: _integer, float: _real, bytes: _octets,
    list: _sequence, tuple: _sequence, dict: _mapping, Tensors: _tensors,
}  # fmt: skip


@functools.cache
def _field_names(kind: type) -> tuple[str, ...]:
    return tuple(field.name for field in dataclasses.fields(kind))
