"""The hashes that name vectors, and the tensors in which masked ones travel."""

from collections.abc import Iterable
from typing import Any

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from p2pfl.errors import RemoteProtocolError
from p2pfl.sums.encoding import Ring, Words
from p2pfl.system.cores import threads_for
from p2pfl.system.offload import on_thread_if
from p2pfl.wire.tensor import DType, Schema, Tensors, TensorSpec

__all__ = [
    "Vector", "aligned_bytes", "by_hash", "chunks_hash", "digest", "hash_in", "hash_of", "masked_hash", "masked_hasher",
    "tensors_of", "vector_hash", "words_of", "words_schema",
]  # fmt: skip

Vector = npt.NDArray[Any]
_HASHED_AT_ONCE = 1 << 20  # bytes, which take a millisecond or two
_LONG = 1 << 18  # entries of a vector that is hashed in a thread
_HASH_BYTES = 32
_CACHE_LINE = 64  # bytes
_FEWEST_ALIGNED = 1 << 14  # bytes; for fewer, finding the address takes longer than it saves
_WORD_TYPES: dict[int, DType] = {16: "u16", 32: "u32", 64: "u64"}


def aligned_bytes(size: int) -> Vector:
    """Undefined bytes. Many begin at a cache line, unlike numpy's own, so SIMD loops over them are quicker."""
    if size < _FEWEST_ALIGNED:
        return np.empty(size, np.uint8)
    spare = np.empty(size + _CACHE_LINE, np.uint8)
    start = -spare.ctypes.data % _CACHE_LINE
    return spare[start : start + size]


def vector_hash(flat: Vector) -> str:
    """A digest of a vector's bytes: equal exactly when the models are equal to the last bit."""
    return chunks_hash((flat,), flat.nbytes)


def chunks_hash(chunks: Iterable[Vector], nbytes: int = 0) -> str:
    """The `vector_hash` of a vector that is given piece by piece. With its `nbytes`, long pieces use several cores."""
    hasher = blake3(derive_key_context="p2pfl model", max_threads=threads_for(nbytes // 4))
    for chunk in chunks:
        hasher.update(np.ascontiguousarray(chunk).view(np.uint8).data)
    return hasher.hexdigest(16)


async def hash_of(vector: Vector) -> str:
    """`vector_hash`, without holding up the event loop."""
    return await on_thread_if(vector.size >= _LONG, vector_hash, vector)


async def digest(words: Words) -> bytes:
    """A hash of 32 bytes that identifies a masked update."""
    return await on_thread_if(words.nbytes > _HASHED_AT_ONCE, masked_hash, words.data.cast("B"))


def masked_hash(content: memoryview) -> bytes:
    """The hash of a masked update, as it is sent; see `digest`."""
    return masked_hasher(threads_for(content.nbytes // 4)).update(content).digest()


def masked_hasher(threads: int = 1) -> blake3:
    """Makes `masked_hash` from the parts of a masked update."""
    return blake3(derive_key_context="p2pfl masked update", max_threads=threads)


def by_hash(digest: str) -> Tensors:
    """Tensors that only name others by a hash, because the receiver has them or fetches them in another way."""
    raw = bytes.fromhex(digest)
    return Tensors((TensorSpec("#", "u8", (len(raw),)),), (memoryview(raw),))


def hash_in(tensors: Tensors) -> str:
    """The hash that `by_hash` has put into these tensors; empty for any others.

    >>> hash_in(by_hash("00ff"))
    '00ff'
    """
    return tensors["#"].hex() if list(tensors) == ["#"] and tensors.nbytes <= _HASH_BYTES else ""


def words_schema(ring: Ring, size: int) -> Schema:
    """The schema of `size` masked integers."""
    return (TensorSpec("words", _WORD_TYPES[ring.bits], (size,)),)


def tensors_of(words: Words) -> Tensors:
    """Convert masked integers for sending. The memory is shared, so do not write to them afterwards."""
    ring = Ring(8 * words.itemsize)
    return Tensors(words_schema(ring, len(words)), (words.data.cast("B").toreadonly(),))


def words_of(tensors: Tensors, ring: Ring, size: int) -> Words:
    """Read received masked integers without copying them. Raises RemoteProtocolError for an unexpected shape."""
    agreed = words_schema(ring, size)
    if tensors.schema != agreed:
        raise RemoteProtocolError(f"received {tensors}; the agreed tensors are {', '.join(map(str, agreed))}")
    return ring.array(tensors["words"])
