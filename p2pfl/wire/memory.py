"""Allocates large pieces of memory quickly, and gives unused memory back to the system.

New memory of 100 MB causes 25,000 page faults, which take much longer than writing to it. With huge pages it causes 50,
on kernels that give them on request, as Linux does by default. Memory that was used before costs nothing, so idle
pieces are kept until one of another size is needed. Pieces of gigabytes are returned to the system at once.
"""

from __future__ import annotations

import asyncio
import ctypes
import mmap
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache

__all__ = ["LARGE_BYTES", "allocate", "is_allocated", "release_idle", "trim_regularly"]

LARGE_BYTES = 4 * 2**20  # smaller pieces would waste much of their last huge page
_HUGE_PAGE = 2 * 2**20
_KEPT = 16  # the most pieces that are kept for reuse ...
_KEPT_BYTES = 2**30  # ... and their total size
_TRIM_SECONDS = 30.0

_used: list[mmap.mmap] = []
_lock = threading.Lock()


class _Pages(mmap.mmap):
    """Large memory from `allocate`."""


def is_allocated(buffer: memoryview) -> bool:
    """Whether a buffer is large memory straight from `allocate`, as links deliver it, and not a view of an array."""
    return isinstance(buffer.obj, _Pages)


def allocate(size: int) -> memoryview:
    """Allocate memory to write to. Its old content is undefined, so fill it completely before you pass it on."""
    if size < LARGE_BYTES or not hasattr(mmap, "MADV_HUGEPAGE"):
        return memoryview(bytearray(size))
    whole_pages = -(-size // _HUGE_PAGE) * _HUGE_PAGE  # Linux aligns only such pieces to huge pages
    with _lock:  # until the view exists, which marks the memory as used
        return memoryview(_pages(whole_pages))[:size]


def release_idle() -> None:
    """Return the idle pieces to the system. Call it before work that takes much memory elsewhere, such as training."""
    with _lock:
        _forget_idle()


async def trim_regularly() -> None:
    """Return free memory to the system from time to time, until this is cancelled.

    glibc keeps freed blocks that lie between used ones. With buffers of a megabyte, these add up for hours.
    """
    while True:
        await asyncio.sleep(_TRIM_SECONDS)
        await asyncio.to_thread(_trim)


def _trim() -> None:
    release_idle()
    if (malloc_trim := _malloc_trim()) is not None:
        malloc_trim(ctypes.c_size_t(0))


@cache
def _malloc_trim() -> Callable[[ctypes.c_size_t], int] | None:
    """The function of glibc, which changes no setting of the process. Other C libraries have none."""
    return getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None


def _pages(size: int) -> mmap.mmap:
    for pages in _used:
        if len(pages) == size and _is_idle(pages):
            return pages
    _forget_idle()  # beside the new piece, they would raise the peak
    pages = _Pages(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with suppress(OSError):  # some kernels are built without huge pages
        pages.madvise(mmap.MADV_HUGEPAGE)
    _used.append(pages)
    while len(_used) > _KEPT or sum(map(len, _used)) > _KEPT_BYTES:
        del _used[0]  # existing views keep the memory alive
    return pages


def _forget_idle() -> None:
    _used[:] = [pages for pages in _used if not _is_idle(pages)]


def _is_idle(pages: mmap.mmap) -> bool:
    """Whether no view of this memory is left. Python does not resize memory with views."""
    try:
        pages.resize(len(pages))
    except BufferError:
        return False
    return True
