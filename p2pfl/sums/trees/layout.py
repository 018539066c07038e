"""The names, types and shapes of the leaves of a tree, and their places in one flat array of bytes."""

import hashlib
import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import accumulate

import msgspec
import numpy as np

from p2pfl.errors import RemoteProtocolError
from p2pfl.sums.vectors import Vector, chunks_hash, vector_hash
from p2pfl.text import plain
from p2pfl.wire.memory import allocate
from p2pfl.wire.tensor import DType, Schema, TensorSpec, schema_bytes

__all__ = [
    "ALIGNED", "CHUNK", "FLOATS", "TreeBytes", "TreeLayout", "chunks_of", "named_statistics", "stored", "values_of",
]  # fmt: skip

TreeBytes = Vector | Sequence[Vector]
"""A flat array, or the bytes of each leaf."""
CHUNK = 1 << 16
"""Entries that are worked on at once, so that they stay in the cache."""
FLOATS = frozenset({"f16", "bf16", "f32", "f64"})
_STORAGE: dict[DType, str] = {
    "bool": "?", "i8": "i1", "u8": "u1", "i16": "<i2", "u16": "<u2", "i32": "<i4", "u32": "<u4", "i64": "<i8",
    "u64": "<u8", "f16": "<f2", "bf16": "<u2", "f32": "<f4", "f64": "<f8",
}  # fmt: skip
ALIGNED = 8
"""Each leaf begins at a multiple of so many bytes."""
# As Flax, torch, Keras and NNX name them.
_STATISTIC = re.compile(r"(^|[./])(batch_stats\.|(running_(mean|var)|moving_(mean|variance)|(mean|var)\.value)$)")
_KEPT_LAYOUTS = 12  # a program has a few different trees
_MAX_QUOTED = 200  # characters of a name


@dataclass(frozen=True)
class TreeLayout:
    """The leaves of a tree, in an order that does not depend on the order of its dicts."""

    leaves: Schema

    @staticmethod
    @lru_cache(maxsize=_KEPT_LAYOUTS)
    def of(leaves: Schema) -> TreeLayout:
        """The layout of these leaves. Each round asks for the same, which then has its digest and its places."""
        return TreeLayout(leaves)

    @cached_property
    def encoded(self) -> Vector:
        """The layout as bytes; see `parse`."""
        return np.frombuffer(msgspec.json.encode(self.leaves), np.uint8)

    @classmethod
    def parse(cls, encoded: Vector) -> TreeLayout:
        """The layout that a peer has encoded. Raises RemoteProtocolError."""
        try:
            return cls(msgspec.json.decode(encoded.tobytes(), type=Schema))
        except msgspec.DecodeError as error:
            raise RemoteProtocolError(f"received an invalid layout of a pytree: {error}") from error

    @cached_property
    def digest(self) -> str:
        """A hash that is equal only for equal layouts."""
        return hashlib.blake2b(self.encoded.data, digest_size=12).hexdigest()

    @cached_property
    def nbytes(self) -> int:
        """The size of the flat array."""
        return schema_bytes(self.leaves) + sum(-leaf.nbytes % ALIGNED for leaf in self.leaves)

    @cached_property
    def _places(self) -> list[slice]:
        """The bytes of each leaf in the flat array."""
        starts = accumulate((leaf.nbytes + -leaf.nbytes % ALIGNED for leaf in self.leaves), initial=0)
        return [slice(start, start + leaf.nbytes) for start, leaf in zip(starts, self.leaves, strict=False)]

    @cached_property
    def _types(self) -> list[np.dtype[np.generic]]:
        return [np.dtype(_STORAGE[leaf.dtype]) for leaf in self.leaves]

    @cached_property
    def shared_type(self) -> DType | None:
        """The type of all leaves, if they have the same."""
        types = {leaf.dtype for leaf in self.leaves}
        return types.pop() if len(types) == 1 else None

    @cached_property
    def _entry_places(self) -> list[slice]:
        """`_places` in entries of the `shared_type`."""
        size = self._types[0].itemsize
        return [slice(place.start // size, place.stop // size) for place in self._places]

    @cached_property
    def numel(self) -> int:
        """The entries of all leaves."""
        return sum(math.prod(leaf.shape) for leaf in self.leaves)

    def blank(self) -> Vector:
        """A flat array whose leaves have yet to be written. The gaps between them are zero, since they are hashed."""
        content = np.frombuffer(allocate(self.nbytes), np.uint8)
        for place in self._places:
            if gap := -place.stop % ALIGNED:
                content[place.stop : place.stop + gap] = 0
        return content

    def joined(self, content: TreeBytes) -> Vector:
        """The flat array itself, or a new one with these leaves."""
        if isinstance(content, np.ndarray):
            return content
        flat = self.blank()
        for raw, (_, entries) in zip(content, self.views(flat), strict=True):
            entries.view(np.uint8)[:] = raw
        return flat

    def hash(self, content: TreeBytes) -> str:
        """The `vector_hash` of the flat array."""
        if isinstance(content, np.ndarray):
            return vector_hash(content)
        return chunks_hash(self.pieces(content), self.nbytes)

    def pieces(self, content: TreeBytes) -> Iterator[Vector]:
        """The bytes of the flat array in their order, without a copy."""
        if isinstance(content, np.ndarray):
            yield content
            return
        for raw in content:
            yield raw
            yield np.zeros(-len(raw) % ALIGNED, np.uint8)

    def are_equal(self, one: TreeBytes, other: TreeBytes) -> bool:
        """Whether two trees have the same bytes."""
        for (_, ones), (_, others) in zip(self.views(one), self.views(other), strict=True):
            chunks = ((ones[chunk], others[chunk]) for chunk in chunks_of(len(ones)))
            if any(a.tobytes() != b.tobytes() for a, b in chunks):
                return False
        return True

    def views(self, content: TreeBytes) -> Iterator[tuple[TensorSpec, Vector]]:
        """Each leaf with its entries, as they are stored; see `values_of`."""
        if self.shared_type is not None and isinstance(content, np.ndarray):  # one conversion serves all leaves
            entries = content[: self.nbytes].view(self._types[0])
            return zip(self.leaves, (entries[place] for place in self._entry_places), strict=True)
        return ((leaf, self.entries(content, number)) for number, leaf in enumerate(self.leaves))

    def entries(self, content: TreeBytes, number: int) -> Vector:
        """Those of one leaf in `views`."""
        raw = content[self._places[number]] if isinstance(content, np.ndarray) else content[number]
        return raw.view(self._types[number])

    def difference(self, theirs: TreeLayout, where: str = "at the others") -> str:
        """Name the first leaf in which another layout differs; empty if there is none.

        >>> TreeLayout((TensorSpec("w", "f32", (2,)),)).difference(TreeLayout((TensorSpec("w", "f32", (3,)),)))
        'w is f32[2] here, and f32[3] at the others'
        """
        here = {leaf.name: leaf for leaf in self.leaves}
        there = {leaf.name: leaf for leaf in theirs.leaves}
        for name in (*here, *there):
            if here.get(name) != there.get(name):
                quoted = plain(name[:_MAX_QUOTED])
                return f"{quoted} is {_described(here.get(name))} here, and {_described(there.get(name))} {where}"
        return ""


def _described(leaf: TensorSpec | None) -> str:
    return "missing" if leaf is None else f"{leaf.dtype}{list(leaf.shape)}"


def named_statistics(layout: TreeLayout) -> tuple[int, ...]:
    """The numbers of the leaves that have the names of running statistics."""
    return tuple(number for number, leaf in enumerate(layout.leaves) if _STATISTIC.search(leaf.name))


def chunks_of(size: int) -> Iterator[slice]:
    """The pieces of a leaf of this size."""
    return (slice(start, min(start + CHUNK, size)) for start in range(0, size, CHUNK))


def values_of(entries: Vector, dtype: DType) -> Vector:
    """Stored entries as numbers. Only bfloat16 needs a conversion, since numpy lacks it."""
    if dtype != "bf16":
        return entries
    bits = entries.astype("<u4")
    bits <<= 16
    return bits.view("<f4")


def stored(values: Vector, dtype: DType) -> Vector:
    """The nearest entries of this type. A float that is too large for it becomes infinite."""
    if dtype not in FLOATS:
        return np.asarray(np.rint(values) if values.dtype.kind == "f" else values, _STORAGE[dtype])
    if dtype != "bf16" and values.dtype == _STORAGE[dtype]:
        return values
    with np.errstate(over="ignore"):
        if dtype != "bf16":
            return values.astype(_STORAGE[dtype], copy=False)
        bits = values.astype("<f4", copy=False).view("<u4")
    rounded: Vector = bits >> 16
    rounded &= 1  # a tie goes to the even one
    rounded += 0x7FFF
    rounded += bits
    rounded >>= 16
    return rounded.astype("<u2")
