"""Finds the rows that two parties have in common, and converts arrays for their messages.

The party with the labels sends its ids encrypted, and learns which of them a passive party has.
p2pfl/crypto/intersection.py has the method.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.crypto.intersection import POINT_BYTES, Blinding
from p2pfl.crypto.paillier import Draw
from p2pfl.errors import RemoteProtocolError
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import DType, Tensors, TensorSpec

__all__ = ["Compare", "Compared", "Integers", "array_of", "compare", "compared", "places_in", "rows_of", "tensor_of"]

Integers = npt.NDArray[np.int64]
_DTYPES: Mapping[str, DType] = {"uint8": "u8", "int64": "i64", "float64": "f64"}
_SEED_BYTES = 16


class Compared(Message, reveals=Reveals.IDS):
    """The answer to Compare.

    `yours` are the received points, encrypted by the passive party too, in order; `ours` are the passive party's, in
    any order.
    """

    points: Tensors


class Compare(Request[Compared], reveals=Reveals.IDS):
    """The encrypted ids of all rows of the active party; see p2pfl/crypto/intersection.py.

    `plainly`: the ids are in a plain form. This is only used to count ids that are written differently.
    """

    points: Tensors
    plainly: bool = False


def tensor_of(array: npt.NDArray[Any], name: str = "values") -> Tensors:
    """Convert an array for sending. The memory is shared, so do not write to the array afterwards."""
    return _tensors({name: array})


def _tensors(arrays: Mapping[str, npt.NDArray[Any]]) -> Tensors:
    specs = (TensorSpec(name, _DTYPES[array.dtype.name], array.shape) for name, array in arrays.items())
    return Tensors(specs, (np.ascontiguousarray(array).reshape(-1).view(np.uint8).data for array in arrays.values()))


def array_of(tensors: Tensors, kind: type[np.generic], name: str = "values", rows: int | None = None) -> Any:
    """Read a received array without copying it.

    Raises RemoteProtocolError for a wrong type or number of rows, and for NaN.
    """
    dtype = np.dtype(kind)
    spec = next((spec for spec in tensors.schema if spec.name == name), None)
    if spec is None or spec.dtype != _DTYPES[dtype.name] or not spec.shape or rows not in (None, spec.shape[0]):
        raise RemoteProtocolError(
            f"received {tensors}; expected {name!r} of type {dtype} with {rows or 'any number of'} rows"
        )
    found = np.frombuffer(tensors[name], dtype).reshape(spec.shape)
    if dtype.kind == "f" and not np.isfinite(found).all():
        raise RemoteProtocolError(f"{name!r} has numbers that are not finite")
    return found


def rows_of(content: bytes, many: int) -> npt.NDArray[np.uint8]:
    """Split bytes into `many` rows of equal size."""
    return np.frombuffer(content, np.uint8).reshape(many, -1)


def _points(points: Sequence[bytes]) -> npt.NDArray[np.uint8]:
    return np.frombuffer(b"".join(points), np.uint8).reshape(-1, POINT_BYTES)


async def compare(blinding: Blinding, names: Sequence[str], *, plainly: bool = False) -> Compare:
    """The request that asks a passive party which of these ids it has."""
    ours = await asyncio.to_thread(blinding.names, names)
    return Compare(tensor_of(_points(ours), "ours"), plainly)


async def compared(request: Compare, names: Sequence[str], draw: Draw) -> tuple[Compared, Integers]:
    """The answer of a passive party with these ids, and the random order in which it lists them."""
    order = np.random.default_rng(list(draw(_SEED_BYTES))).permutation(len(names))
    blinding = Blinding(draw)
    theirs = await asyncio.to_thread(blinding.points, request.points["ours"])
    ours = await asyncio.to_thread(blinding.names, [names[row] for row in order])
    return Compared(_tensors({"yours": _points(theirs), "ours": _points(ours)})), order


async def places_in(answer: Compared, blinding: Blinding, rows: int) -> tuple[Integers, int]:
    """The place of each of our `rows` ids in the list of a passive party, or -1 if the passive party lacks it; and the
    list's length.
    """
    yours = array_of(answer.points, np.uint8, "yours", rows)
    theirs = await asyncio.to_thread(blinding.points, answer.points["ours"])
    known = {point: place for place, point in enumerate(theirs)}
    return np.array([known.get(point.tobytes(), -1) for point in yours], np.int64), len(theirs)
