"""The disk of a simulated node. It loses unsynced writes when the node is killed, and can be slow or full."""

import asyncio
import errno
from collections.abc import Iterable
from random import Random

from p2pfl.errors import JournalError
from p2pfl.journal.disk import UNFINISHED
from p2pfl.journal.held import HELD_FILE

__all__ = ["SimulatedDisk"]


class SimulatedDisk:
    """An in-memory disk that survives its node. A write takes `sync_seconds` of virtual time, and is lost in a crash.

    With `torn`, a crash leaves a truncated new file instead of the old one, like an unreliable file system. A file
    that was overwritten and not yet synced may always be left old, new or torn, as after a power failure.
    """

    def __init__(self, rng: Random, sync_seconds: float = 0.002) -> None:
        self.sync_seconds = sync_seconds
        self.full = False
        self.is_nearly_full = False
        """Whether it has room for small files, such as a vote, but not for the state of a round."""
        self.torn = False
        self._rng = rng
        self._crashes = 0
        self._files: dict[str, bytes] = {}
        self._writing: dict[str, bytes] = {}
        self._unsynced: dict[str, bytes | None] = {}  # overwritten files, with their last synced content

    async def write(self, name: str, *pieces: bytes | memoryview) -> None:
        """See Disk."""
        content = b"".join(pieces)
        self._check_room(name)
        life = self._crashes
        self._writing[name] = content
        if self.sync_seconds:
            await asyncio.sleep(self.sync_seconds)
        if life != self._crashes:
            raise JournalError(f"{name} was not written: the node is dead")
        if self._writing.get(name) is content:
            del self._writing[name]
        self._files[name] = content
        self._unsynced.pop(name, None)

    async def overwrite(self, name: str, *pieces: bytes | memoryview, durable: bool = True) -> None:
        """See Disk."""
        self._check_room(name)
        if durable and name not in self._files:
            await self.write(name, *pieces)
            return
        life = self._crashes
        self._unsynced.setdefault(name, self._files.get(name))
        self._files[name] = b"".join(pieces)
        if not durable:
            return
        if self.sync_seconds:
            await asyncio.sleep(self.sync_seconds)
        if life != self._crashes:
            raise JournalError(f"{name} was not written: the node is dead")
        self._unsynced.pop(name, None)

    def _check_room(self, name: str) -> None:
        if self.full or (self.is_nearly_full and HELD_FILE.fullmatch(name)):
            raise JournalError(f"{name} cannot be written: the disk is full") from OSError(errno.ENOSPC, "full")

    def read(self, name: str) -> bytes | None:
        """See Disk."""
        return self._files.get(name)

    def names(self) -> Iterable[str]:
        """See Disk."""
        return tuple(self._files)

    async def delete(self, name: str) -> None:
        """See Disk."""
        self._files.pop(name, None)
        self._unsynced.pop(name, None)

    def crash(self) -> None:
        """Lose all unsynced writes, because the node was killed."""
        self._crashes += 1
        writing, self._writing = self._writing, {}
        if self.torn:
            for name, content in writing.items():
                self._files[name] = content[: self._rng.randrange(len(content))]
        unsynced, self._unsynced = self._unsynced, {}
        for name, old in unsynced.items():
            new = self._files.pop(name)
            cut = self._rng.randrange(len(new) + 1)
            torn = new[:cut] + (old or b"")[cut:]
            if (left := self._rng.choice((old, new, torn, UNFINISHED + torn[len(UNFINISHED) :]))) is not None:
                self._files[name] = left

    def erase(self) -> None:
        """Lose all files."""
        self._files.clear()
        self._unsynced.clear()

    def rot(self, name: str) -> None:
        """Flip one random bit of a file."""
        content = bytearray(self._files[name])
        content[self._rng.randrange(len(content))] ^= 1 << self._rng.randrange(8)
        self._files[name] = bytes(content)

    def __repr__(self) -> str:
        return f"<SimulatedDisk of {len(self._files)} files>"
