"""Memory for large vectors. It comes from p2pfl.wire.memory, as do the buffers of large messages."""

import logging
import math
import mmap
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import torch
from torch import Tensor

from p2pfl.wire.memory import LARGE_BYTES, allocate

__all__ = ["beside", "duplicate", "empty", "file_backed", "like", "page_out", "shared_by"]

log = logging.getLogger("p2pfl.learn")

_SOURCE = "_p2pfl_source"  # an attribute of the storage, which all tensors over the same memory share
_PAGES = "_p2pfl_pages"  # another one: the mapping of a vector in a file
_MADV_PAGEOUT = 21  # of Linux, which Python does not name


def empty(*shape: int) -> Tensor:
    """A new float32 tensor with arbitrary content."""
    size = 4 * math.prod(shape)
    if size < LARGE_BYTES:
        return torch.empty(shape, dtype=torch.float32)
    return torch.frombuffer(allocate(size), dtype=torch.float32).view(shape)


def beside(vector: Tensor) -> Tensor:
    """A new float32 tensor of this shape, with arbitrary content, shared with the same processes as `vector`."""
    source: Callable[[int], Tensor] = getattr(vector.untyped_storage(), _SOURCE, empty)
    return source(vector.numel()).view(vector.shape)


def shared_by(source: Callable[[int], Tensor], vector: Tensor) -> Tensor:
    """Marks the vector as lying in shared memory. `source(n)` allocates n more numbers there."""
    setattr(vector.untyped_storage(), _SOURCE, source)
    return vector


def like(vector: Tensor) -> Tensor:
    """A new tensor of this shape, type and device, with arbitrary content."""
    if vector.is_cpu and vector.dtype == torch.float32:
        return empty(*vector.shape)
    return torch.empty_like(vector)


def duplicate(vector: Tensor) -> Tensor:
    """A copy of a float32 vector, on the same device."""
    if vector.device.type != "cpu":
        return vector.clone()
    return empty(*vector.shape).copy_(vector)


def file_backed(vector: Tensor, folder: Path) -> Tensor:
    """A copy of a float32 vector in a nameless file. The system loads it when it is read, and may drop it again.

    If `folder` cannot be written, this warns and returns the vector itself.
    """
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(vector.numpy().data)
            file.flush()
            pages = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
    except OSError as error:
        log.warning("%d MB stay in memory, because %s cannot be written: %s", vector.nbytes // 10**6, folder, error)
        return vector
    mapped = torch.frombuffer(pages, dtype=torch.float32)
    setattr(mapped.untyped_storage(), _PAGES, pages)
    return mapped


def page_out(vector: Tensor) -> None:
    """Let the system drop a `file_backed` vector now, since it will hardly be read again. Any other vector stays."""
    pages: mmap.mmap | None = getattr(vector.untyped_storage(), _PAGES, None)
    if pages is not None and sys.platform == "linux":
        with suppress(OSError):  # before Linux 5.4
            pages.madvise(_MADV_PAGEOUT)
