"""The memory size of this host or container."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cache
from pathlib import Path

__all__ = ["ram_bytes"]

_CONTAINER = Path("/sys/fs/cgroup/memory.max")


@cache
def ram_bytes() -> int:
    """Bytes of memory on this host, or the limit of the container that this process runs in."""
    if hasattr(os, "sysconf"):
        size = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    else:
        import psutil  # noqa: PLC0415 - slow to import, and only Windows needs it

        size = psutil.virtual_memory().total
    with suppress(OSError, ValueError):  # no container, or one without a limit, which contains "max"
        size = min(size, int(_CONTAINER.read_text()))
    return size
