"""Saves a state that changes in every round with one sync, in two files that take turns.

Replacing a file safely takes two syncs: one for the new file, and one for its folder. Writing over a file takes one,
but a crash may tear it. So each state is numbered, and goes over the file that does not have the last synced one.

A reader cannot tell a torn file from a damaged one, and takes the other file. For a promise, that one must never be
older than the last reply. So a promise is *mirrored*: once it is synced, it also goes over the other file. A power
failure may lose that write, so each file has the promise twice.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from p2pfl.errors import JournalError
from p2pfl.journal.disk import Disk, is_unfinished
from p2pfl.journal.state import HUGE_BYTES, State, dumped, nbytes, parse
from p2pfl.system.offload import on_thread_if

__all__ = ["TwinFiles"]


class _Numbered(NamedTuple):
    number: int
    state: State


class TwinFiles:
    """The two files of one state. Only one `keep` may run at a time."""

    def __init__(
        self, disk: Disk, files: tuple[str, str], skipped: Callable[[str, JournalError], None], *, is_mirrored: bool
    ) -> None:
        """`skipped`: told of a damaged file that the other one makes up for."""
        self.files = files
        self._disk = disk
        self._skipped = skipped
        self._is_mirrored = is_mirrored
        self._number: int | None = None  # the highest on the disk; None before the files are read
        self._synced: int | None = None  # the file that this process has synced last

    def read(self) -> State | None:
        """The newest intact state; None if none was saved. Raises JournalError if there are only damaged ones."""
        found: list[_Numbered] = []
        errors: dict[str, JournalError] = {}
        for file in self.files:
            try:
                found += self._read(file)
            except JournalError as error:
                errors[file] = error
        newest = max(found, key=lambda each: each.number, default=None)
        self._number = max(self._number or 0, 0 if newest is None else newest.number)
        if newest is None and errors:
            raise next(iter(errors.values()))
        for file, damage in errors.items():
            self._skipped(file, damage)
        return None if newest is None else newest.state

    def _read(self, file: str) -> list[_Numbered]:
        content = self._disk.read(file)
        if content is None:
            return []
        if not self._is_mirrored:
            return [] if is_unfinished(content) else [_parsed(content)]
        half = len(content) // 2
        found = []
        for part in (content[:half], content[half:]):
            with suppress(JournalError):
                found.append(_parsed(part))
        return found or [_parsed(content)]  # this raises the error for the whole file

    async def keep(self, state: State, *, durable: bool) -> None:
        """Save a state; see Journal.keep."""
        if self._number is None:
            with suppress(JournalError):
                await on_thread_if(nbytes(state) >= HUGE_BYTES, self.read)
        self._number = (self._number or 0) + 1
        content = await dumped(state, {"number": self._number})
        if self._is_mirrored:
            content *= 2
        if self._synced is None:  # an earlier process may have synced neither file, so neither may be torn
            for file in self.files if self._is_mirrored else self.files[:1]:
                await self._disk.write(file, *content)
            self._synced = 0
            return
        spare = 1 - self._synced
        await self._disk.overwrite(self.files[spare], *content, durable=durable)
        if not durable:
            return
        self._synced = spare
        if self._is_mirrored:
            await self._disk.overwrite(self.files[1 - spare], *content, durable=False)

    async def drop(self) -> None:
        """Delete both files."""
        self._synced = None
        for file in self.files:
            await self._disk.delete(file)


def _parsed(content: bytes | memoryview) -> _Numbered:
    state, about = parse(content)
    return _Numbered(0 if about is None else about["number"], state)
