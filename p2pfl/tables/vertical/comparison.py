"""Finds the rows that all parties have, and converts arrays for their messages.

p2pfl/crypto/intersection.py and share_tables.py have the cryptography. The party with the labels leads:

1. The passive parties agree on a secret, which it does not learn: M. Steiner, G. Tsudik, M. Waidner: "Diffie-Hellman
   Key Distribution Extended to Group Communication", CCS 1996, https://doi.org/10.1145/238168.238182.
2. Each returns its encrypted ids in the same secret order, with a table of shares. It can now count the ids that all
   parties have, but cannot tell which they are, nor what any single party has.
3. If they are enough, it asks for the order.
4. It compares only these ids with each passive party, to get their places in that party's list.

If it cheats, or one passive party tells it the secret, it learns for any id that it sends whether a party has it.
"""

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl.crypto.intersection import FIRST_POINT, POINT_BYTES, Blinding
from p2pfl.errors import CourseError, RemoteProtocolError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.node.replies import Replies
from p2pfl.sums.masked.member import signer_of
from p2pfl.tables.vertical.matching import IdsEncrypted, plain_form
from p2pfl.tables.vertical.share_tables import look_up, share_table, shuffled, zero_shares
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import DType, Tensors, TensorSpec

__all__ = [
    "CommonRows", "Compare", "Compared", "ComparingParty", "Integers", "PassiveParties", "array_of", "compare",
    "places_in", "rows_of", "tensor_of",
]  # fmt: skip

Integers = npt.NDArray[np.int64]
_DTYPES: Mapping[str, DType] = {"uint8": "u8", "int64": "i64", "float64": "f64"}
_SEED_BYTES = 16
_STEP = 25_000  # ids between two reports of progress: a few seconds
_FEW = 5000  # ids that take too little time for a report


class KeyParts(Message, reveals=Reveals.NOTHING):
    """The points of AddToKey, multiplied by the sender's new secret number."""

    points: Tensors


class AddToKey(Request[KeyParts], reveals=Reveals.NOTHING):
    """Draw a secret number, and multiply these points by it. They are those of the other passive parties."""

    points: Tensors


class Intersected(Message, reveals=Reveals.IDS):
    """The number of the sender's rows; `yours`, encrypted again and in the secret order; and the `table` of shares."""

    rows: int
    arrays: Tensors


class Intersect(Request[Intersected], reveals=Reveals.IDS):
    """The encrypted ids of all rows of the active party, for the passive party at `place` among `parties`.

    `key` times the party's secret number is the common secret. `plainly`: the ids are in a plain form.
    """

    points: Tensors
    key: bytes
    place: int
    parties: int
    plainly: bool


class Unshuffled(Message, reveals=Reveals.ROWS):
    """For each point of Intersected, its place in the request."""

    order: Tensors


class Unshuffle(Request[Unshuffled], reveals=Reveals.NOTHING):
    """Enough rows are common, so tell the secret order."""


class Compared(Message, reveals=Reveals.IDS):
    """The answer to Compare.

    `yours` are the received points, encrypted by the passive party too, in order; `ours` are the passive party's, in
    any order.
    """

    points: Tensors


class Compare(Request[Compared], reveals=Reveals.IDS):
    """The encrypted ids of the common rows."""

    points: Tensors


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


async def _in_steps(node: Node | None, total: int, step: Callable[[int], list[bytes]], *, own: bool) -> list[bytes]:
    """The points of `total` ids. `step` gives those from a place on, and `node` reports the progress."""
    found: list[bytes] = []
    for start in range(0, total, _STEP):
        found += await asyncio.to_thread(step, start)
        if node is not None and total >= _FEW:
            node.emit(IdsEncrypted(len(found), total, own))
    return found


async def _of_names(node: Node | None, blinding: Blinding, names: Sequence[str]) -> list[bytes]:
    return await _in_steps(node, len(names), lambda start: blinding.names(names[start : start + _STEP]), own=True)


async def _of_points(node: Node | None, blinding: Blinding, points: bytes | memoryview) -> list[bytes]:
    content = bytes(points)

    def step(start: int) -> list[bytes]:
        return blinding.points(content[start * POINT_BYTES : (start + _STEP) * POINT_BYTES])

    return await _in_steps(node, math.ceil(len(content) / POINT_BYTES), step, own=False)


async def compare(blinding: Blinding, names: Sequence[str], *, node: Node | None = None) -> Compare:
    """The request that asks a passive party where it has these ids. `node` reports the progress."""
    return Compare(tensor_of(_points(await _of_names(node, blinding, names)), "ours"))


async def places_in(answer: Compared, blinding: Blinding, rows: int, node: Node | None = None) -> tuple[Integers, int]:
    """The place of each of our `rows` ids in the list of a passive party, or -1 if the passive party lacks it; and the
    list's length.
    """
    yours = array_of(answer.points, np.uint8, "yours", rows)
    theirs = await _of_points(node, blinding, answer.points["ours"])
    known = {point: place for place, point in enumerate(theirs)}
    return np.array([known.get(point.tobytes(), -1) for point in yours], np.int64), len(theirs)


class ComparingParty:
    """The part of a passive party that matches rows. `names`: the id of each row; None if its table has no ids."""

    def __init__(self, names: Sequence[str] | None) -> None:
        self._names = names
        self._order: Integers = np.zeros(0, np.int64)  # the order in which rows were listed for the active party
        self._key: Blinding | None = None
        self._shuffled: Integers = np.zeros(0, np.int64)

    def _ids(self, peer: Peer, *, plainly: bool) -> Sequence[str]:
        require_seat(peer, 0)
        if self._names is None:
            raise RemoteProtocolError(
                "data.group is not set on this host; it names the column by which rows are matched"
            )
        return [*map(plain_form, self._names)] if plainly else self._names

    @AddToKey.handler
    async def add_to_key(self, request: AddToKey, peer: Peer) -> KeyParts:
        require_seat(peer, 0)
        self._key = Blinding(signer_of(peer.node).draw)
        points = await asyncio.to_thread(self._key.points, array_of(request.points, np.uint8).tobytes())
        return KeyParts(tensor_of(_points(points)))

    @Intersect.handler
    async def intersect(self, request: Intersect, peer: Peer) -> Intersected:
        names, draw = [*dict.fromkeys(self._ids(peer, plainly=request.plainly))], signer_of(peer.node).draw
        if self._key is None or len(request.key) != POINT_BYTES or not 0 <= request.place < request.parties:
            raise RemoteProtocolError("ids were requested without a key that the passive parties have agreed on")
        (secret,), blinding = self._key.points(request.key), Blinding(draw)
        theirs = await _of_points(peer.node, blinding, array_of(request.points, np.uint8, "ours").tobytes())
        shares = await asyncio.to_thread(zero_shares, secret, names, request.place, request.parties)
        table = await asyncio.to_thread(share_table, await _of_names(peer.node, blinding, names), shares, draw)
        self._shuffled = shuffled(secret, len(theirs))
        yours = _points(theirs)[self._shuffled]
        return Intersected(len(names), _tensors({"yours": yours, "table": table.view(np.int64)}))

    @Unshuffle.handler
    async def unshuffle(self, request: Unshuffle, peer: Peer) -> Unshuffled:
        require_seat(peer, 0)
        return Unshuffled(tensor_of(self._shuffled))

    @Compare.handler
    async def compare(self, request: Compare, peer: Peer) -> Compared:
        names, draw = self._ids(peer, plainly=False), signer_of(peer.node).draw
        order, blinding = shuffled(draw(_SEED_BYTES), len(names)), Blinding(draw)
        theirs = await _of_points(peer.node, blinding, request.points["ours"])
        ours = await _of_names(peer.node, blinding, [names[row] for row in order])
        self._order = order
        return Compared(_tensors({"yours": _points(theirs), "ours": _points(ours)}))


class CommonRows(NamedTuple):
    """The rows of the active party that all parties have."""

    many: int
    rows: Integers  # empty if they are too few
    sizes: dict[int, int]  # by seat: the number of all its rows


@dataclass(frozen=True, slots=True)
class PassiveParties:
    """The passive parties by seat, for steps in which the active party needs all of them."""

    node: Node
    peers: Mapping[int, Peer]
    rejoin_seconds: float

    async def ask[ReplyT: Message](self, requests: Mapping[int, Request[ReplyT]]) -> dict[int, ReplyT]:
        """The answers by seat. Raises CourseError for a missing one."""
        found, asked = {}, {self.peers[seat]: each for seat, each in requests.items()}
        async with Replies(self.node, asked, self.rejoin_seconds) as replies:
            async for peer, reply in replies:
                found[require_seat(peer, *self.peers)] = reply
        for peer, failure in replies.failed.items():
            raise CourseError(f"{peer.label} did not answer, and its columns are needed: {failure}")
        return dict(sorted(found.items()))

    async def common(self, names: Sequence[str], least: float, *, plainly: bool = False) -> CommonRows:
        """Count which of these ids all parties have, and find them if they are at least `least`."""
        blinding = Blinding(signer_of(self.node).draw)
        seats = sorted(self.peers)
        keys = await self._keys(seats)
        ours = (await compare(blinding, [*map(plain_form, names)] if plainly else names, node=self.node)).points
        total = np.zeros(len(names), np.uint64)
        sizes = {}
        asked = {seat: Intersect(ours, keys[at].tobytes(), at, len(seats), plainly) for at, seat in enumerate(seats)}
        for seat, answer in (await self.ask(asked)).items():
            yours, table = array_of(answer.arrays, np.uint8, "yours"), array_of(answer.arrays, np.int64, "table")
            points = await _of_points(self.node, blinding.inverse(), _shaped(yours, len(names)).tobytes())
            total ^= await asyncio.to_thread(look_up, table.ravel().view(np.uint64), points)
            sizes[seat] = answer.rows
        if (many := int((total == 0).sum())) < least:
            return CommonRows(many, np.zeros(0, np.int64), sizes)
        order = array_of((await self.ask({seats[0]: Unshuffle()}))[seats[0]].order, np.int64)
        if not np.array_equal(np.sort(order), np.arange(len(names))):
            raise RemoteProtocolError(f"seat {seats[0]} did not send an order of {len(names)} rows")
        return CommonRows(many, np.sort(order[total == 0]), sizes)

    async def _keys(self, seats: Sequence[int]) -> npt.NDArray[np.uint8]:
        """For each party, a point that was multiplied by the secret numbers of all others."""
        keys = _points([FIRST_POINT] * len(seats)).copy()
        for place, seat in enumerate(seats):
            others = np.arange(len(seats)) != place
            answers = await self.ask({seat: AddToKey(tensor_of(keys[others]))})
            keys[others] = _shaped(array_of(answers[seat].points, np.uint8), len(seats) - 1)
        return keys


def _shaped(points: npt.NDArray[np.uint8], many: int) -> npt.NDArray[np.uint8]:
    if points.shape != (many, POINT_BYTES):
        raise RemoteProtocolError(f"points of the shape {points.shape} arrived; expected {many} points")
    return points
