"""A slice with its checksums, as a peer holds it, and the checks that it has to pass."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.signing import Signer
from p2pfl.node.node import Node
from p2pfl.offload import offload, on_thread_if
from p2pfl.sums.sliced.checksums import KeptUpdate, SignedChecksum, addends_hash, adds_up, checksum, checksum_statement
from p2pfl.sums.sliced.packing import empty_vector
from p2pfl.sums.sliced.recipe import Addend, Slice
from p2pfl.sums.vectors import Vector

__all__ = ["CheckedSum", "SlicePart", "id_at", "is_intact", "is_right", "signed_part"]

_LONG = 1 << 20  # entries of a slice whose checksum is made in a thread


class SlicePart(NamedTuple):
    """A slice with the fields of its message, and the seconds that it took to come."""

    entries: Vector
    checksums: list[SignedChecksum]
    addends: list[Addend]
    hash: str
    seconds: float = 0.0


class CheckedSum:
    """All slices of a sum. They are joined only when the sum is used, since that takes their memory once more."""

    def __init__(self, parts: Sequence[SlicePart]) -> None:
        self.updates = {addend.hash for part in parts for addend in part.addends}
        """The hashes of the updates in it."""
        self._slices = [part.entries for part in parts]
        self._proofs = [(part.checksums, part.addends) for part in parts]
        self._vector: Vector | None = None
        self._joining = asyncio.Lock()

    async def joined(self) -> Vector:
        """The same vector for all callers."""
        async with self._joining:
            if self._vector is None:
                self._vector = await offload(sum(map(len, self._slices)), _joined, self._slices)
                self._slices = []
        return self._vector

    async def part(self, number: int, wanted: Slice) -> SlicePart:
        """The slice with this number, as its adder has given it."""
        checksums, addends = self._proofs[number]
        return SlicePart((await self.joined())[wanted.start : wanted.stop], checksums, addends, wanted.hash)


def _joined(slices: list[Vector]) -> Vector:
    return np.concatenate(slices, out=empty_vector(sum(map(len, slices)), slices[0].dtype))


def id_at(node: Node, seat: int) -> str:
    """The id of the node in a seat; empty if that has left, and its update cannot be fetched."""
    if seat == node.seat:
        return node.id
    member = node.members.at(seat)
    return "" if member is None else member.id


async def signed_part(node: Node, update: KeptUpdate, start: int, stop: int) -> SlicePart | None:
    """A slice of this node's update; None if it has changed in memory."""
    sums = await on_thread_if(stop - start >= _LONG, update.checksum, start, stop)
    if sums is None:
        return None
    signature = _signer(node).sign(checksum_statement(update.hash, start, stop, sums))
    return SlicePart(update.vector[start:stop], [(sums, signature)], [], update.hash)


async def is_intact(node: Node, addend: Addend, wanted: Slice, part: SlicePart) -> bool:
    """Whether a slice of an update matches the checksum that its sender has signed."""
    if len(part.checksums) != 1 or not _is_signed(node, addend, wanted, part.checksums[0]):
        return False
    sums, _ = part.checksums[0]
    return await on_thread_if(len(part.entries) >= _LONG, checksum, part.entries) == sums


async def is_right(node: Node, wanted: Slice, part: SlicePart) -> bool:
    """Whether a slice of a sum matches the signed checksums of the updates that the leader names."""
    if addends_hash(part.addends) != wanted.addends or len(part.checksums) != len(part.addends):
        return False
    pairs = zip(part.addends, part.checksums, strict=True)
    if not all(addend.weight > 0 and _is_signed(node, addend, wanted, signed) for addend, signed in pairs):
        return False
    sums = [each for each, _ in part.checksums]
    weights = [each.weight for each in part.addends]
    return await on_thread_if(len(part.entries) >= _LONG, adds_up, part.entries, sums, weights)


def _signer(node: Node) -> Signer:
    assert node.transport.signer is not None, "peers that vote can sign"
    return node.transport.signer


def _is_signed(node: Node, addend: Addend, wanted: Slice, signed: SignedChecksum) -> bool:
    sums, signature = signed
    statement = checksum_statement(addend.hash, wanted.start, wanted.stop, sums)
    return _signer(node).verifies(addend.sender, statement, signature)
