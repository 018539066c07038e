"""Measures the traffic, disk and memory of a node's process."""

import mmap
import shutil
from contextlib import suppress
from pathlib import Path

from p2pfl.host.monitoring.status import MachineStatus
from p2pfl.node.node import Node
from p2pfl.system.capacity import ram_bytes

__all__ = ["machine_status"]

_MEMORY = Path("/proc/self/statm")  # only Linux has it


def machine_status(node: Node, folder: Path | None) -> MachineStatus:
    """The values now. The disk is that of `folder`, or else of the working folder."""
    counts = node.statistics()
    free = memory = total = None
    with suppress(OSError):
        free = shutil.disk_usage(folder or Path()).free
    with suppress(OSError):
        memory = int(_MEMORY.read_bytes().split()[1]) * mmap.PAGESIZE
        total = ram_bytes()
    return MachineStatus(
        sent_bytes=counts.bytes_sent,
        received_bytes=counts.bytes_received,
        disk_free_bytes=free,
        memory_bytes=memory,
        memory_total_bytes=total,
    )
