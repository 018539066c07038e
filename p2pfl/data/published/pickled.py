"""Reads arrays from pickles without unpickling: nothing that a pickle names is ever imported, called or created.

Older data sets are distributed as pickles. This module understands the binary protocols of Python 2 and 3, for numbers,
text, lists, dicts, numpy's arrays and scipy's sparse matrices. Bytes become text with one character for each byte,
because Python 2 did not distinguish them.
"""

import operator
import pickletools
import re
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.limits import MAX_DEPTH, OBJECT_BYTES, SizeLimit
from p2pfl.errors import ConfigError

__all__ = ["as_array", "as_table", "read_pickle"]

Array = npt.NDArray[Any]

_VALUES = {"INT", "BININT", "BININT1", "BININT2", "LONG1", "BINFLOAT", "BINSTRING", "SHORT_BINSTRING"}
_VALUES |= {"BINUNICODE", "SHORT_BINUNICODE", "BINUNICODE8"}
_VALUES |= {"BINBYTES", "SHORT_BINBYTES", "BINBYTES8", "BYTEARRAY8"}
_OF_BYTES = ("_codecs encode", "__builtin__ bytes")  # functions by which Python 3 writes bytes in protocol 2
_NEW: Mapping[str, Callable[[], object]] = {
    "EMPTY_LIST": list,
    "EMPTY_DICT": dict,
    "EMPTY_TUPLE": tuple,
    "NONE": lambda: None,
    "NEWFALSE": lambda: False,
    "NEWTRUE": lambda: True,
}
_TAKES = {
    "TUPLE1": 1,
    "TUPLE2": 2,
    "TUPLE3": 3,
    "REDUCE": 2,
    "NEWOBJ": 2,
    "BUILD": 1,
    "APPEND": 1,
    "SETITEM": 2,
    "STACK_GLOBAL": 2,
}
_TAKE_MARKED = {"TUPLE", "APPENDS", "SETITEMS"}
_MOST = 1 << 31  # numbers in a table
_LONGEST_NAME = 1000  # characters in the name of a module or function
_LARGEST_KEY = 1 << 60  # larger numbers can all have the same hash
_NUMBERS = re.compile(r"[biuf][1248]")


class _Unmade(dict[Any, Any]):
    """Stands for an object that is not created. Holds its arguments, its state and its items."""

    def __init__(self, arguments: tuple[Any, ...]) -> None:
        super().__init__()
        self.arguments = arguments
        self.state: Any = None


def read_pickle(path: Path) -> Any:
    """The content of a pickle; for arrays see `as_array`.

    Raises ConfigError if it is damaged, has other objects, or is too deep or too large.
    """
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error", DeprecationWarning)  # of invalid escapes, which only a damaged file has
            found = _read(path.read_bytes())
        size, _ = _extent(found, 0, {})
        SizeLimit.of(path).require(size, "refers to the same values again and again", "download it again")
        return found
    except (OSError, ValueError, LookupError, TypeError, AttributeError, DeprecationWarning) as error:
        raise ConfigError(f"{path} cannot be read as a pickle of arrays ({error}); download it again") from error


def _extent(value: object, level: int, known: dict[int, tuple[int, int]]) -> tuple[int, int]:
    """The bytes of a value if nothing in it were shared, and its depth. `level`: the number of values around it.

    Raises ValueError if it is nested too deeply, or holds itself. `known` has earlier results, by identity.
    """
    if not isinstance(value, list | tuple | dict):
        return OBJECT_BYTES + (len(value) if isinstance(value, str) else 0), 0
    size, depth = known.get(id(value), (OBJECT_BYTES, 1))
    if level + depth > MAX_DEPTH:
        raise ValueError(f"it is nested more than {MAX_DEPTH} levels deep")
    if id(value) not in known:
        held = (value.arguments, value.state) if isinstance(value, _Unmade) else ()
        for part in (*value, *(value.values() if isinstance(value, dict) else ()), *held):
            more, below = _extent(part, level + 1, known)
            size, depth = size + more, max(depth, below + 1)
        known[id(value)] = size, depth
    return size, depth


def _read(data: bytes) -> Any:
    stack, marks, memo = list[Any](), list[int](), dict[int | None, Any]()
    for opcode, value, _ in pickletools.genops(data):
        name = opcode.name
        if name in _VALUES or name == "GLOBAL":  # the name of a function or class stays a string
            stack.append(value.decode("latin-1") if isinstance(value, bytes | bytearray) else value)
        elif name in _NEW:
            stack.append(_NEW[name]())
        elif name == "MARK":
            marks.append(len(stack))
        elif name.endswith("BINPUT"):
            memo[value] = stack[-1]
        elif name == "MEMOIZE":
            memo[len(memo)] = stack[-1]
        elif name.endswith("GET"):
            stack.append(memo[value])
        elif name in _TAKES or name in _TAKE_MARKED:
            first = marks.pop() if name in _TAKE_MARKED else len(stack) - _TAKES[name]
            taken = stack[first:]
            del stack[first:]
            _join(name, stack, taken)
        elif name not in ("PROTO", "FRAME", "STOP"):
            raise ValueError(f"its operation {name} is unknown, or not needed for data")
    return stack.pop()


def _join(name: str, stack: list[Any], taken: list[Any]) -> None:
    match name:
        case "STACK_GLOBAL":
            if sum(map(len, taken)) > _LONGEST_NAME:  # joining a name to itself doubles it
                raise ValueError("it has a name that is too long")
            stack.append(" ".join(taken))
        case "REDUCE" if taken[0] in _OF_BYTES:
            stack.append(taken[1][0] if taken[1] else "")
        case "REDUCE" | "NEWOBJ":
            stack.append(_Unmade(taken[1]))
        case "BUILD":
            stack[-1].state = taken[0]
        case "APPEND" | "APPENDS":
            stack[-1].extend(taken)
        case "SETITEM" | "SETITEMS":
            stack[-1].update(zip(map(_key, taken[::2]), taken[1::2], strict=True))
        case _:
            stack.append(tuple(taken))


def _key(value: object) -> object:
    """A key that is safe to hash. The hash of a tuple recurses without any limit."""
    if isinstance(value, tuple) or (isinstance(value, int) and abs(value) > _LARGEST_KEY):
        raise ValueError("it has a key that is a tuple or a huge number")
    return value


def as_array(path: Path, found: Any) -> Array:
    """The numbers of an array that `read_pickle` found in `path`. Raises ConfigError if it is not an array."""
    try:
        if found.state is None:  # protocol 5
            data, dtype, shape, order_of_axes = found.arguments
            fortran = order_of_axes == "F"
        else:
            _, shape, dtype, fortran, data = found.state
        kind, order = dtype.arguments[0], dtype.state[1]
        if not _NUMBERS.fullmatch(kind):
            raise ValueError(f"it has elements of type {kind!r}")
        numbers = np.frombuffer(data.encode("latin-1"), np.dtype(kind).newbyteorder(order))
        return numbers.reshape(shape, order="F" if fortran else "C").astype(kind)
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise ConfigError(
            f"{path} should hold an array of numbers, but does not ({error}); download it again"
        ) from error


def as_table(path: Path, found: Any) -> Array:
    """The dense numbers of a sparse CSR matrix that `read_pickle` found in `path`."""
    parts = getattr(found, "state", None)
    if not isinstance(parts, Mapping) or not {"data", "indices", "indptr", "_shape"} <= parts.keys():
        raise ConfigError(f"{path} should hold a sparse matrix, but does not; download it again")
    data, columns, cuts = (as_array(path, parts[name]) for name in ("data", "indices", "indptr"))
    try:
        rows, width = map(operator.index, parts["_shape"])
        if rows != len(cuts) - 1 or rows * width > _MOST:
            raise ValueError(f"{rows} x {width} numbers")
        counts: Array = np.diff(cuts.astype(np.int64, casting="same_kind"))
        if columns.ndim != 1 or counts.sum(dtype=np.float64) != len(columns):  # a sum of integers may overflow
            raise ValueError(f"its rows do not have {columns.size} entries")
        SizeLimit.of(path).require(
            4 * rows * width, f"has a matrix of {rows:,} x {width:,} numbers", "use fewer features"
        )
        table = np.zeros((rows, width), np.float32)
        table[np.repeat(np.arange(rows), counts), columns] = data
    except (ValueError, IndexError, TypeError) as error:
        raise ConfigError(f"{path} holds an invalid sparse matrix ({error}); download it again") from error
    return table
