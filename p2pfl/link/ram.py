"""The memory size of this host or container."""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from pathlib import Path

__all__ = ["ram_bytes"]

_CONTAINER = Path("/sys/fs/cgroup/memory.max")


@cache
def ram_bytes() -> int:
    """Bytes of memory on this host, or the limit of the container that this process runs in."""
    import psutil  # noqa: PLC0415 - commands without links do not need it

    size: int = psutil.virtual_memory().total
    with suppress(OSError, ValueError):  # no container, or one without a limit, which contains "max"
        size = min(size, int(_CONTAINER.read_text()))
    return size
