"""Keeps a forked worker from sharing a position in a file, or a connection, with its parent and the other workers.

One rule covers every library, since it looks only at descriptors. A file that can be read is opened anew, for reading
and at the same position. A socket or a pipe is cut. Work that needs more than that fails at once in the worker, and
the parent then does it itself. A file that can only be written, such as a log, stays shared, so that no line is lost.
"""

import os
import stat
import sys
from contextlib import suppress
from pathlib import Path

__all__ = ["InheritedDescriptors"]

_DESCRIPTORS = Path("/proc/self/fd")  # workers are forked only on Linux
_STREAMS = (0, 1, 2)


class InheritedDescriptors:
    """Those that are open now. Make it just before the fork, and before the worker's own pipe."""

    def __init__(self) -> None:
        self._positions: dict[int, int] = {}  # read here, since the parent may move on before the child has begun
        self._connections: list[int] = []
        common = _common_inodes()
        for number in map(int, os.listdir(_DESCRIPTORS)):  # noqa: PTH208 - only the names are needed
            with suppress(OSError):  # that of the listing itself is closed by now
                status = os.fstat(number)
                if (status.st_dev, status.st_ino) in common:
                    continue
                if stat.S_ISSOCK(status.st_mode) or stat.S_ISFIFO(status.st_mode):
                    self._connections.append(number)
                elif stat.S_ISREG(status.st_mode) and _is_readable(number):
                    self._positions[number] = os.lseek(number, 0, os.SEEK_CUR)
        self._inodes = {number: _inode_of(number) for number in (*self._positions, *self._connections)}

    def has_more_than(self, earlier: InheritedDescriptors) -> bool:
        return not self._inodes.items() <= earlier._inodes.items()

    def separate(self) -> None:
        """Call it in the child, before any of the user's code."""
        for number, inode in self._inodes.items():
            if _inode_of(number) != inode:  # it was closed meanwhile, or is a node's, which forks.py has dropped
                continue
            own = self._reopened(number) if number in self._positions else _unusable()
            os.dup2(own, number, inheritable=os.get_inheritable(number))
            os.close(own)

    def _reopened(self, number: int) -> int:
        try:
            own = os.open(_DESCRIPTORS / str(number), os.O_RDONLY)  # this works for a deleted file too
        except OSError:
            return _unusable()
        os.lseek(own, self._positions[number], os.SEEK_SET)
        return own


def _unusable() -> int:
    """A descriptor on which each read and write fails. With /dev/null, a reader would find an empty file."""
    return os.open(os.devnull, os.O_PATH)


def _is_readable(number: int) -> bool:
    """The link to an open file has the permissions with which that was opened."""
    return bool((_DESCRIPTORS / str(number)).lstat().st_mode & stat.S_IRUSR)


def _inode_of(number: int) -> tuple[int, int] | None:
    try:
        status = os.fstat(number)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def _common_inodes() -> set[tuple[int, int] | None]:
    """The files that stay shared: the standard streams, and the pipe by which `multiprocessing` cleans up."""
    tracker = getattr(sys.modules.get("multiprocessing.resource_tracker"), "_resource_tracker", None)
    numbers = [*_STREAMS, getattr(tracker, "_fd", None)]
    return {_inode_of(number) for number in numbers if number is not None}
