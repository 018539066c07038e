"""Writes and reads files with one JSON object per line.

On a full disk, lines are lost with a warning, and the run continues. Readers skip damaged lines.
"""

import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import orjson

from p2pfl.journal.owned import open_owned
from p2pfl.system.atomic import whole_file

__all__ = ["Lines", "RecentLines", "ends_within_a_line", "object_of", "rows_of"]

log = logging.getLogger("p2pfl.app")


class Lines:
    """A file to which lines are added. Each line is written without a buffer, so a killed process loses nothing."""

    def __init__(self, path: Path, mode: Literal["w", "a"]) -> None:
        """Raises OSError."""
        self.path = path
        self._torn = mode == "a" and ends_within_a_line(path)
        self._file = open_owned(path, "wb" if mode == "w" else "ab", buffering=0)
        self._lost = 0

    def add(self, line: str) -> None:
        """Add a line. If the disk is full, log a warning instead."""
        content = (b"\n" if self._torn else b"") + line.encode() + b"\n"
        try:
            written = self._file.write(content)
        except OSError as error:
            self._lose(error.strerror or str(error))
            return
        self._torn = written < len(content)
        if self._torn:
            self._lose("the disk is full")
        elif self._lost:
            log.warning("%s can be written again; %d lines were lost", self.path, self._lost)
            self._lost = 0

    def _lose(self, reason: str) -> None:
        if not self._lost:
            log.warning("lines of %s are lost: %s", self.path, reason)
        self._lost += 1

    @property
    def closed(self) -> bool:
        """Whether the file is closed."""
        return self._file.closed

    def fileno(self) -> int:
        """The file descriptor, for a lock."""
        return self._file.fileno()

    def close(self) -> None:
        """Close the file."""
        self._file.close()


class RecentLines(Lines):
    """A file of lines that drops its older half whenever it has grown to about `most` bytes."""

    def __init__(self, path: Path, mode: Literal["w", "a"], most: int, *, in_place: bool = False) -> None:
        """`in_place`: keep the file itself, because it is locked. A crash may then garble some lines.

        Raises OSError.
        """
        super().__init__(path, mode)
        self._most = most
        self._in_place = in_place
        self._room = most - path.stat().st_size

    def add(self, line: str) -> None:
        super().add(line)
        self._room -= len(line) + 1
        if self._room < 0:
            self._room = self._most // 2
            try:
                self._shorten()
            except OSError as error:
                log.warning("%s cannot be shortened: %s", self.path, error.strerror or error)

    def _shorten(self) -> None:
        content = self.path.read_bytes()
        cut = content.rfind(b"\n", 0, max(0, len(content) - self._most // 2)) + 1
        kept = content[cut:]
        if self._in_place:
            with self.path.open("r+b") as file:
                file.truncate(file.write(kept))
            return
        with whole_file(self.path) as part:
            part.write_bytes(kept)
        before, self._file = self._file, open_owned(self.path, "ab", buffering=0)
        before.close()


def ends_within_a_line(path: Path) -> bool:
    """Whether a crash or a full disk has cut the last line, which would spoil the next one too. Raises OSError."""
    if not path.is_file() or not path.stat().st_size:
        return False
    with path.open("rb") as file:
        file.seek(-1, os.SEEK_END)
        return file.read(1) != b"\n"


def object_of(path: Path) -> dict[str, Any]:
    """Read a JSON object from a file. Returns an empty one if the file is missing or damaged."""
    try:
        found = orjson.loads(path.read_bytes())
    except OSError, orjson.JSONDecodeError:
        return {}
    return found if isinstance(found, dict) else {}


def rows_of(content: bytes) -> list[dict[str, Any]]:
    """Read the objects of a file with one round per line. Skips damaged lines."""
    found = []
    for line in content.splitlines():
        with suppress(orjson.JSONDecodeError):
            row = orjson.loads(line)
            if isinstance(row, dict) and isinstance(row.get("round"), int):
                found.append(row)
    return found
