"""Names the bytes of a reply, so that their transfer continues on the next link although the reply is made anew."""

from __future__ import annotations

import numpy as np

from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import Tensors
from p2pfl.wire.transfer import LARGE_PACKET, NamedContent

__all__ = ["named_bytes", "named_tensors"]


class _NamedArray(np.ndarray[tuple[int], np.dtype[np.uint8]], NamedContent):
    """A view that has a name."""


def named_bytes(buffer: memoryview, name: str) -> Vector:
    """The same memory. The caller promises that buffers of one size and one name have the same bytes."""
    owner = np.frombuffer(buffer, np.uint8).view(_NamedArray)
    owner.content_name = name
    return np.frombuffer(owner.data, np.uint8)  # numpy would skip the owner in the chain of bases of a plain view


def named_tensors(tensors: Tensors, name: str) -> Tensors:
    """`named_bytes` for the buffers of a message."""
    if tensors.nbytes < LARGE_PACKET:
        return tensors
    return Tensors(tensors.schema, (named_bytes(buffer, name).data for buffer in tensors.buffers))
