"""Tells whether a run folder is in use: its node holds the lock of its log."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl.system.atomic import lock_file

__all__ = ["LOG", "reserved"]

LOG = "log.txt"


@contextmanager
def reserved(folder: Path, lock: str = LOG) -> Iterator[bool]:
    """Keep nodes out of a run folder during the block. Gives False if one uses it. Raises OSError."""
    with (folder / lock).open("rb") as log:
        try:
            lock_file(log, "shared")
        except BlockingIOError:
            yield False
        else:
            yield True
