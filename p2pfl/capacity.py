"""The memory and the CPUs that this process may use.

On Linux, a container, a service or a job of a cluster may have less than its host. Its control group says how much, and
the limits of all groups above it apply too.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

__all__ = ["available_cpus", "ram_bytes"]

_MEMBERSHIPS = Path("/proc/self/cgroup")
_GROUPS = Path("/sys/fs/cgroup")


@cache
def ram_bytes() -> int:
    """Bytes of memory on this host, or the limit of this process's control group if that is less."""
    if hasattr(os, "sysconf"):
        size = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    else:
        import psutil  # noqa: PLC0415 - slow to import, and only Windows needs it

        size = psutil.virtual_memory().total
    for group in _control_groups("memory"):
        for limit in _numbers(group / "memory.max") or _numbers(group / "memory.limit_in_bytes"):
            size = min(size, limit)
    return size


def available_cpus() -> int:
    """The number of CPUs that this process may use, from its affinity and the quota of its control group."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for group in _control_groups("cpu"):
        match _numbers(group / "cpu.max") or _numbers(group / "cpu.cfs_quota_us", group / "cpu.cfs_period_us"):
            case [quota, period] if quota > 0:  # version 1 writes -1 for no limit
                allowed = min(allowed, max(1, round(quota / period)))
    return allowed


def _control_groups(controller: str) -> Iterator[Path]:
    """The folders of this process's group and of those above it. A container may see only the topmost, as its own."""
    yield _GROUPS
    with suppress(OSError):  # the system has no control groups
        for line in _MEMBERSHIPS.read_text("utf-8", "surrogateescape").splitlines():
            _, controllers, name = line.split(":", 2)
            if not controllers:  # version 2 has one tree for all
                root = _GROUPS
            elif controller in controllers.split(","):
                root = _GROUPS / controller
            else:
                continue
            group = Path(name.lstrip("/"))
            yield from (root / each for each in (group, *group.parents))


def _numbers(*files: Path) -> list[int]:
    """The numbers in files of a control group; none if a file is missing, or says "max" for no limit."""
    try:
        return [int(word) for file in files for word in file.read_text("ascii").split()]
    except (OSError, ValueError):
        return []
