"""Describes a module's state dict to a client that gets only the flat vector. This module does not need torch."""

import base64
import math
import zlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, get_args

import numpy as np
import numpy.typing as npt

from p2pfl.errors import CourseError

__all__ = ["StateDict", "StateEntry", "entries_of"]

Number = Literal["bool", "uint8", "int8", "int16", "int32", "int64", "float16", "float32", "float64"]

_MAX_TEXT = 64 * 1024  # characters of all values; the head of a message is limited
_MAX_BYTES = 2**26  # of all values, unpacked


@dataclass(frozen=True, slots=True)
class StateEntry:
    """One name of a state dict, and where its values come from. With neither source nor values, it is not sent."""

    name: str
    source: str = ""
    """The array of the vector with its values. Tied weights have the same one."""
    dtype: Number = "float32"
    shape: tuple[int, ...] = ()
    values: str = ""
    """A buffer that is not in the vector, such as a mask: its bytes, compressed, in Base64."""


def entries_of(module: Any, vector: Sequence[str]) -> tuple[StateEntry, ...]:
    """The state dict of a torch module whose vector has arrays with these names. Empty if the two are alike."""
    from p2pfl.modules.names import plain_state  # noqa: PLC0415 - it needs torch

    state = plain_state(module)
    sources = {id(state[name]): name for name in vector if name in state}
    buffers = {id(buffer) for buffer in module.buffers()}
    entries, text_left, bytes_left = [], _MAX_TEXT, _MAX_BYTES
    for name, tensor in state.items():
        dtype: Any = str(tensor.dtype).removeprefix("torch.")
        is_widened = dtype == "bfloat16"  # numpy lacks this type
        if is_widened:
            dtype = "float32"
        entry = StateEntry(name)
        if id(tensor) in sources:
            entry = StateEntry(name, sources[id(tensor)], dtype)
        elif id(tensor) in buffers and dtype in get_args(Number) and not tensor.is_sparse:
            array = (tensor.float() if is_widened else tensor).detach().cpu().numpy()
            values = base64.b64encode(zlib.compress(array.tobytes())).decode() if array.nbytes <= bytes_left else ""
            if 0 < len(values) <= text_left:
                entry = StateEntry(name, "", dtype, array.shape, values)
                text_left, bytes_left = text_left - len(values), bytes_left - array.nbytes
        entries.append(entry)
    plain = [StateEntry(name, name) for name in vector]
    return () if entries == plain or len(sources) != len(vector) else tuple(entries)


class StateDict:
    """Converts between the arrays of a vector and a whole state dict, by name."""

    def __init__(self, entries: Sequence[StateEntry], vector: Collection[str]) -> None:
        """`vector`: the names of the vector's arrays. Raises CourseError if a peer's entries do not fit them."""
        self._entries = tuple(entries) or tuple(StateEntry(name, name) for name in vector)
        buffers = [entry for entry in self._entries if entry.values]
        size = sum(abs(math.prod(entry.shape)) * np.dtype(entry.dtype).itemsize for entry in buffers)
        if {entry.source for entry in self._entries} - {""} != set(vector) or size > _MAX_BYTES:
            raise CourseError("the hub's state dict does not fit its model; install the same p2pfl on both hosts")
        self._buffers = {entry.name: _unpacked(entry) for entry in buffers}

    @property
    def names(self) -> list[str]:
        """The names that `of` gives, in order."""
        return [entry.name for entry in self._entries if entry.source or entry.values]

    @property
    def unsent(self) -> list[str]:
        """The names that `of` leaves out, such as those of frozen parameters."""
        return [entry.name for entry in self._entries if not (entry.source or entry.values)]

    def of(self, weights: Mapping[str, npt.NDArray[Any]]) -> dict[str, npt.NDArray[Any]]:
        """The state dict with these arrays of the vector."""
        found = {}
        for entry in self._entries:
            if entry.source:
                array = weights[entry.source]
                array = array if np.dtype(entry.dtype).kind == "f" else np.rint(array)
                found[entry.name] = np.asarray(array, entry.dtype, order="C")
            elif entry.values:
                found[entry.name] = self._buffers[entry.name]
        return found

    def weights(self, state: Mapping[str, npt.NDArray[Any]]) -> dict[str, npt.NDArray[Any]]:
        """The arrays of the vector in a trained state dict. Remembers its other buffers, which stay at this site.

        Raises ValueError, with the name of the array, if one is missing or unknown, or if tied weights differ.
        """
        known = {entry.name for entry in self._entries}
        if (unknown := next((name for name in state if name not in known), None)) is not None:
            raise ValueError(f"it has an array {unknown!r}, which the course's model lacks")
        found: dict[str, npt.NDArray[Any]] = {}
        for entry in (entry for entry in self._entries if entry.source and entry.name in state):
            array = state[entry.name]
            if not np.array_equal(found.setdefault(entry.source, array), array, equal_nan=True):
                raise ValueError(f"{entry.name!r} differs from {entry.source!r}, but the course's model ties them")
        sources = (entry.source for entry in self._entries if entry.source)
        if (missing := next((name for name in sources if name not in found), None)) is not None:
            raise ValueError(f"it lacks the array {missing!r}")
        self._buffers |= {name: state[name] for name in self._buffers if name in state}
        return found


def _unpacked(entry: StateEntry) -> npt.NDArray[Any]:
    try:
        size = math.prod(entry.shape) * np.dtype(entry.dtype).itemsize
        content = zlib.decompressobj().decompress(base64.b64decode(entry.values), size + 1 if size > 0 else 1)
        return np.frombuffer(content, entry.dtype).reshape(entry.shape)
    except (ValueError, zlib.error) as error:
        raise CourseError(
            f"the hub's buffer {entry.name!r} cannot be read; install the same p2pfl on both hosts"
        ) from error
