"""A slice with its checksums, as a peer holds it, and the checks that it has to pass."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.signing import Signer
from p2pfl.node.node import Node
from p2pfl.sums.sliced.checksums import KeptUpdate, SignedChecksums, addends_hash, adds_up, checksum, packed_cuts
from p2pfl.sums.sliced.packing import empty_vector
from p2pfl.sums.sliced.recipe import Addend, Slice
from p2pfl.sums.sliced.space import WordSpace
from p2pfl.sums.vectors import Vector
from p2pfl.system.offload import offload, on_thread_if

__all__ = ["CheckedSum", "SlicePart", "SumProof", "id_at", "is_intact", "is_signed", "signed_part"]

_LONG = 1 << 20  # entries of a slice whose checksum is made in a thread
_CHECKSUMS_IN_A_PAGE = 1 << 17  # bytes, so that a page of a proof fits into a message


class SumProof:
    """The updates of a sum, with the signed checksums of all their slices. It serves for every slice of that sum."""

    def __init__(self, addends: list[Addend], checksums: list[SignedChecksums]) -> None:
        self.addends = addends
        self.checksums = checksums
        self.name = addends_hash(addends)

    def is_signed(self, node: Node, known: SumProof | None) -> bool:
        """Whether each sender has signed its checksums. Those in the `known` proof are not checked again."""
        if len(self.checksums) != len(self.addends) or not all(addend.weight > 0 for addend in self.addends):
            return False
        checked = {} if known is None else dict(zip(known.addends, known.checksums, strict=True))
        pairs = zip(self.addends, self.checksums, strict=True)
        return all(checked.get(addend) == signed or is_signed(node, addend, signed) for addend, signed in pairs)

    async def confirms(self, wanted: Slice, entries: Vector) -> bool:
        """Whether a slice of a sum matches these checksums, and they are of the updates that the leader names."""
        if self.name != wanted.addends:
            return False
        sums = [signed.of(wanted.start, entries) for signed in self.checksums]
        weights = [addend.weight for addend in self.addends]
        return await on_thread_if(len(entries) >= _LONG, adds_up, entries, sums, weights)

    def page(self, first: int) -> list[SignedChecksums]:
        """The checksums of the updates from this one on, as many as fit into a message."""
        page: list[SignedChecksums] = []
        size = 0
        for signed in self.checksums[first:]:
            size += len(signed.cuts) + len(signed.sums)
            if page and size > _CHECKSUMS_IN_A_PAGE:
                break
            page.append(signed)
        return page


class SlicePart(NamedTuple):
    """A slice with the fields of its message, and the seconds that it took to come."""

    entries: Vector
    hash: str
    checksums: SignedChecksums | None = None
    """For a slice of an update."""
    addends: str = ""
    """For a slice of a sum, the `addends_hash` of its updates."""
    proof: SumProof | None = None
    """For a slice of a sum that this peer has added or checked. Its signatures are checked."""
    seconds: float = 0.0
    space: WordSpace | None = None
    """For a slice of a sum that travels in pieces, the memory in which it has its place; see pieces.py."""


class CheckedSum:
    """All slices of a sum. They are joined only when the sum is used, since that takes their memory once more."""

    def __init__(self, parts: Sequence[SlicePart]) -> None:
        self._proofs = [part.proof for part in parts]
        self.updates = {addend.hash for proof in set(self._proofs) if proof for addend in proof.addends}
        """The hashes of the updates in it."""
        self._slices = [part.entries for part in parts]
        self._space = parts[0].space
        self._vector: Vector | None = None if self._space is None else self._space.words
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
        entries = (await self.joined())[wanted.start : wanted.stop]
        return SlicePart(entries, wanted.hash, addends=wanted.addends, proof=self._proofs[number], space=self._space)


def _joined(slices: list[Vector]) -> Vector:
    return np.concatenate(slices, out=empty_vector(sum(map(len, slices)), slices[0].dtype))


def id_at(node: Node, seat: int) -> str:
    """The id of the node in a seat; empty if that has left, and its update cannot be fetched."""
    if seat == node.seat:
        return node.id
    member = node.members.at(seat)
    return "" if member is None else member.id


async def signed_part(node: Node, update: KeptUpdate, wanted: Slice, cuts: Sequence[int]) -> SlicePart | None:
    """A slice of this node's update, with the checksums of all slices between `cuts`; None if it changed in memory."""
    async with update.signing:
        if update.signed is None or update.signed.cuts != packed_cuts(cuts):
            sums = await on_thread_if(len(update.vector) >= _LONG, update.checksums, cuts)
            unsigned = SignedChecksums(packed_cuts(cuts), sums)
            update.signed = replace(unsigned, signature=_signer(node).sign(unsigned.statement(update.hash)))
        signed = update.signed
    is_long = wanted.stop - wanted.start >= _LONG
    if not await on_thread_if(is_long, update.is_unchanged, wanted.start, wanted.stop):  # it covers the checksum too
        return None
    return SlicePart(update.vector[wanted.start : wanted.stop], update.hash, signed)


async def is_intact(node: Node, addend: Addend, wanted: Slice, part: SlicePart) -> bool:
    """Whether a slice of an update matches the checksum that its sender has signed."""
    if part.checksums is None or not is_signed(node, addend, part.checksums):
        return False
    found = await on_thread_if(len(part.entries) >= _LONG, checksum, part.entries)
    return found == part.checksums.of(wanted.start, part.entries)


def _signer(node: Node) -> Signer:
    assert node.transport.signer is not None, "peers that vote can sign"
    return node.transport.signer


def is_signed(node: Node, addend: Addend, signed: SignedChecksums) -> bool:
    """Whether the sender of an update has signed these checksums."""
    return _signer(node).verifies(addend.sender, signed.statement(addend.hash), signed.signature)
