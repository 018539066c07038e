"""Rotates sent.jsonl, and reads it together with its earlier files.

    sent.jsonl                   the newest lines
    sent-earlier/000001.jsonl    the oldest ones; nothing here changes or deletes such a file
    sent-earlier/totals.json     the totals of these files up to some number, so that a start need not read them

A rotation is one rename, so each line is in exactly one file at any moment. The totals are written afterwards. If a
crash prevents that, readers take the rest from the files, and the next writer catches up.

Another program, such as logrotate, may rename sent.jsonl too. The next item then begins a new file.
"""

import logging
import os
import re
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain, islice
from pathlib import Path
from typing import BinaryIO

import msgspec

from p2pfl.journal.json_lines import Lines
from p2pfl.journal.owned import make_owned_folder
from p2pfl.journal.sent_items import SentItem, SentTotal, items_in, totals_of
from p2pfl.system.atomic import sync, whole_file

__all__ = ["SENT", "SENT_EARLIER", "SentFile", "newest_sent", "rotate_if_full", "sent_totals", "summarised_sent"]

log = logging.getLogger("p2pfl.journal")

SENT = "sent.jsonl"
SENT_EARLIER = "sent-earlier"
_TOTALS = "totals.json"
_NUMBERED = re.compile(r"([0-9]{6,})\.jsonl")
_FULL_BYTES = 1 << 20  # a rotation adds up the file on the event loop, and a page of the list reads it twice
_RETRY_BYTES = 1 << 16  # between attempts at a rotation that has failed
_MAX_UNWRITTEN = 10_000  # lines; about as many as a full file has


class _EarlierTotals(msgspec.Struct, frozen=True):
    """The content of totals.json."""

    last: int = 0
    """The number of the last file that they include."""
    totals: tuple[SentTotal, ...] = ()


class SentFile:
    """The file sent.jsonl of a folder, opened to add lines."""

    def __init__(self, folder: Path, *, is_shared: bool = False) -> None:
        """`is_shared`: other processes may add lines too, so that none of them can rotate it. Raises OSError."""
        if not is_shared:
            rotate_if_full(folder)  # a shared use, or a rotation that failed, may have left it full
            _update_totals(folder)
        self.closed = False
        self._path = folder / SENT
        self._is_shared = is_shared
        self._lines = Lines(self._path, "a")
        self._room = _FULL_BYTES - self._path.stat().st_size
        self._unwritten: deque[str] = deque()

    def add(self, line: str) -> None:
        """Add a line; see Lines. While no file can be opened after a rotation, the lines wait in memory."""
        self._unwritten.append(line)
        self._write()

    def _write(self) -> None:
        if self._lines.closed:
            try:
                self._lines = Lines(self._path, "a")
            except OSError as error:
                self._wait(error)
                return
        while self._unwritten:
            line = self._unwritten.popleft()
            self._lines.add(line)
            self._room -= len(line) + 1

    def _wait(self, error: OSError) -> None:
        if len(self._unwritten) == 1:
            log.warning("%s cannot be opened, so only its newest lines are kept until it can: %s", self._path, error)
        if len(self._unwritten) > _MAX_UNWRITTEN:
            self._unwritten.popleft()

    def rotate_if_full(self) -> None:
        """Call this before an item, since the lines of one item must stay in one file."""
        if self._has_moved():
            self._lines.close()  # `_write` opens a new one
            self._room = _FULL_BYTES
        if self._room > 0 or self._is_shared or self.closed:
            return
        self._lines.close()  # Windows renames no open file
        has_rotated = rotate_if_full(self._path.parent)
        self._room = _FULL_BYTES if has_rotated else _RETRY_BYTES

    def _has_moved(self) -> bool:
        """Whether another program has taken the open file away. Its further lines could be lost."""
        try:
            return not (self._lines.closed or os.path.samestat(os.fstat(self._lines.fileno()), self._path.stat()))
        except OSError:
            return True

    def close(self) -> None:
        """Close the file."""
        if not self.closed:
            self._write()
        self.closed = True
        self._lines.close()


def rotate_if_full(folder: Path) -> bool:
    """Move a full sent.jsonl, which must be closed, to the earlier files. Returns whether it has moved.

    If that fails, it stays in place with a warning. So it does on Windows while another program reads it.
    """
    path = folder / SENT
    try:
        if not path.exists() or path.stat().st_size < _FULL_BYTES:
            return False
        make_owned_folder(folder / SENT_EARLIER)
        last = max([_stored_totals(folder).last, *_numbers(folder)])  # a person may have moved files to an archive
        path.rename(_earlier_file(folder, last + 1))
    except OSError as error:
        log.warning("%s cannot be rotated now, and keeps growing: %s", path, error.strerror or error)
        return False
    _update_totals(folder)
    return True


def _update_totals(folder: Path) -> None:
    path = folder / SENT_EARLIER / _TOTALS
    try:
        stored = _stored_totals(folder)
        numbers = [number for number in _numbers(folder) if number > stored.last]
        if not numbers:
            return
        totals = totals_of(chain(stored.totals, _earlier_items(folder, numbers)))
        for moved in (_earlier_file(folder, numbers[-1]), path.parent, folder):
            sync(moved)  # or a power failure could undo the rename, and the lines would count twice
        with whole_file(path) as part:
            part.write_bytes(msgspec.json.encode(_EarlierTotals(numbers[-1], tuple(totals))))
    except OSError as error:
        log.warning("%s cannot be written, so readers add up the files instead: %s", path, error.strerror or error)


# -- reading ---------------------------------------------------------------------------------------------------------


def summarised_sent(folder: Path) -> Iterator[SentItem]:
    """All that has left, oldest first: the stored totals, and then the items that they do not include."""
    stored = _stored_totals(folder)
    with _snapshot(folder) as (numbers, newest):
        yield from stored.totals
        yield from _earlier_items(folder, [number for number in numbers if number > stored.last])
        if newest is not None:
            yield from items_in(newest)


def sent_totals(folder: Path, *more: Path) -> list[SentTotal]:
    """All that has left in a run, as one total for each kind."""
    return totals_of(chain.from_iterable(map(summarised_sent, (folder, *more))))


def newest_sent(folder: Path, count: int, skip: int = 0) -> list[SentItem]:
    """Up to `count` items, newest first, without the newest `skip`. Files before these items are not read."""
    found: list[SentItem] = []
    for file in _files_newest_first(folder):
        size = sum(1 for _ in items_in(file))
        end = max(0, size - skip)
        skip = max(0, skip - size)
        if end:
            file.seek(0)
            start = max(0, end - (count - len(found)))
            found += reversed([*islice(items_in(file), start, end)])
        if len(found) >= count:
            break
    return found


def _files_newest_first(folder: Path) -> Iterator[BinaryIO]:
    with _snapshot(folder) as (numbers, newest):
        if newest is not None:
            yield newest
    yield from _earlier_files(folder, numbers[::-1])


@contextmanager
def _snapshot(folder: Path) -> Iterator[tuple[list[int], BinaryIO | None]]:
    """The numbers of the earlier files and the open sent.jsonl, as they were at one moment."""
    while True:
        with ExitStack() as opened:
            numbers = _numbers(folder)
            newest = None
            with suppress(FileNotFoundError):
                newest = opened.enter_context((folder / SENT).open("rb"))
            if _numbers(folder) == numbers:  # otherwise a rotation came in between
                yield numbers, newest
                return


def _earlier_items(folder: Path, numbers: list[int]) -> Iterator[SentItem]:
    for file in _earlier_files(folder, numbers):
        yield from items_in(file)


def _earlier_files(folder: Path, numbers: list[int]) -> Iterator[BinaryIO]:
    for number in numbers:
        with suppress(FileNotFoundError), _earlier_file(folder, number).open("rb") as file:  # it was just archived
            yield file


def _earlier_file(folder: Path, number: int) -> Path:
    return folder / SENT_EARLIER / f"{number:06d}.jsonl"


def _numbers(folder: Path) -> list[int]:
    try:
        names = os.listdir(folder / SENT_EARLIER)  # noqa: PTH208 - paths are slow
    except FileNotFoundError, NotADirectoryError:
        return []
    return sorted(int(found[1]) for name in names if (found := _NUMBERED.fullmatch(name)))


def _stored_totals(folder: Path) -> _EarlierTotals:
    path = folder / SENT_EARLIER / _TOTALS
    try:
        return msgspec.json.decode(path.read_bytes(), type=_EarlierTotals)
    except FileNotFoundError, NotADirectoryError:
        return _EarlierTotals()
    except msgspec.DecodeError as error:
        log.warning("%s is damaged, so the files beside it are added up again: %s", path, error)
        return _EarlierTotals()
