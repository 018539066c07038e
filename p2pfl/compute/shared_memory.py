"""Shared memory for tensors, which a process shares with its forked children."""

import mmap
import os
import tempfile
import weakref
from collections import defaultdict
from contextlib import suppress
from typing import IO

import psutil
import torch
from torch import Tensor

from p2pfl.learn.memory import shared_by

__all__ = ["SharedMemoryPool", "nameless_file"]

_SMALLEST = 64  # bytes of a cache line
_HUGE = 2**21  # bytes of a huge page
_COLLAPSE = 25  # madvise: create huge pages now, even for shared memory without automatic ones


def nameless_file() -> IO[bytes]:
    """An empty file that is gone when its last user closes it. It is in memory if the system allows that."""
    if hasattr(os, "memfd_create"):  # only on Linux, and not in a Python that was built for an old glibc, as conda's is
        with suppress(OSError):  # a sandbox may forbid it
            return os.fdopen(os.memfd_create("p2pfl"), "w+b")
    return tempfile.TemporaryFile()


class SharedMemoryPool:
    """Allocates tensors in shared memory. Memory is reused when the tensor and all its views are gone.

    Block sizes are powers of two, so that any free block of the right size can be used. Unused blocks need no memory.
    The file has no name, so everything is freed when the last process ends.
    """

    def __init__(self) -> None:
        with nameless_file() as file:
            size = 2 * psutil.virtual_memory().total
            os.ftruncate(file.fileno(), size + _HUGE)
            self._pages = _aligned(file.fileno(), size)
        self._bytes = memoryview(self._pages)[:size]
        self._start = torch.frombuffer(self._bytes, dtype=torch.uint8).data_ptr()
        self._used = 0
        self._free: defaultdict[int, list[int]] = defaultdict(list)  # offsets of free blocks, by size

    def empty(self, numel: int, dtype: torch.dtype = torch.float32) -> Tensor:
        """Allocate a vector with undefined content. Raises MemoryError if there is no memory left."""
        if numel == 0:
            return torch.empty(0, dtype=dtype)
        size = max(_SMALLEST, 1 << (numel * dtype.itemsize - 1).bit_length())
        free = self._free[size]
        if not free:
            at = -(-self._used // _HUGE) * _HUGE if size >= _HUGE else self._used
            if at + size > len(self._bytes):
                raise MemoryError("there is no shared memory left")
            free.append(at)
            self._used = at + size
        at = free.pop()
        place = self._bytes[at : at + size]
        # Attached to the block and not to the tensor, because views and arrays of the tensor keep only the block alive.
        weakref.finalize(place, free.append, at).atexit = False
        return shared_by(self.full, torch.frombuffer(place, dtype=dtype, count=numel))

    def full(self, numel: int, dtype: torch.dtype = torch.float32) -> Tensor:
        """Allocate a vector that will be filled now."""
        vector = self.empty(numel, dtype)
        self.prepare(vector)
        return vector

    def copy(self, vector: Tensor) -> Tensor:
        """Copy a vector into shared memory, unless it is there already."""
        if vector.is_contiguous() and 0 <= self.offset(vector) < self._used:
            return vector
        return self.full(vector.numel(), vector.dtype).copy_(vector)

    def prepare(self, vector: Tensor) -> None:
        """Request huge pages for a vector of this pool that some process will fill now.

        With small pages, 100 MB cause 25,000 page faults in each process that uses them, and later accesses are slower.
        """
        if vector.nbytes >= _HUGE:
            at = self.offset(vector)
            self._bytes[at : at + vector.nbytes : _HUGE] = bytes(-(-vector.nbytes // _HUGE))  # the pages must exist
            with suppress(OSError):  # Linux before 6.1, or fragmented memory: small pages are used
                self._pages.madvise(_COLLAPSE, at, vector.nbytes)

    def offset(self, vector: Tensor) -> int:
        """The position of a vector in this pool, in bytes, for other processes. Undefined for an empty vector."""
        return vector.data_ptr() - self._start

    def view(self, offset: int, numel: int, dtype: torch.dtype = torch.float32) -> Tensor:
        """A vector that another process has put there, without a copy."""
        if numel == 0:
            return torch.empty(0, dtype=dtype)
        return torch.frombuffer(self._bytes, dtype=dtype, count=numel, offset=offset)


def _aligned(file: int, size: int) -> mmap.mmap:
    """Map at least `size` bytes of the file, at an address that is aligned for huge pages."""
    pages = mmap.mmap(file, size)
    over = torch.frombuffer(pages, dtype=torch.uint8).data_ptr() % _HUGE
    pages.close()
    return mmap.mmap(file, size + over)  # Linux maps a longer file at a correspondingly lower address
